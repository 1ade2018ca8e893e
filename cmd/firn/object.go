package main

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"firn.io/firn/cmd/firn/cli"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/seal"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
	"firn.io/firn/tier"
)

// objectView is a cold object, as --json shows it.
type objectView struct {
	Cluster block.ClusterID `json:"cluster"`
	Volume  block.VolumeID  `json:"volume"`
	Chunk   block.Chunk     `json:"chunk"`
	// OffsetBytes is the offset of the chunk in its volume.
	OffsetBytes int64 `json:"offset_bytes"`
	// Version names a Raft entry, in the form "ERA.INDEX". So does objectRunView.Written.
	Version string `json:"version"`
	Blocks  int    `json:"blocks"`
	// DataBytes is the size of the blocks, and ObjectBytes the size of the object.
	DataBytes   int64             `json:"data_bytes"`
	ObjectBytes int64             `json:"object_bytes"`
	Runs        []objectRunView   `json:"runs"`
	Frames      []objectFrameView `json:"frames"`
}

type objectRunView struct {
	Block      block.Index      `json:"block"`
	Count      uint8            `json:"count"`
	Generation block.Generation `json:"generation"`
	Written    string           `json:"written"`
	CRC32C     []string         `json:"crc32c"`
}

type objectFrameView struct {
	OffsetBytes uint32 `json:"offset_bytes"`
	StoredBytes uint32 `json:"stored_bytes"`
	Codec       string `json:"codec"`
}

func viewObject(o *tier.Object, bytes int64) objectView {
	v := objectView{
		Cluster:     o.Cluster,
		Volume:      o.Volume,
		Chunk:       o.Chunk,
		OffsetBytes: block.Offset(o.Chunk, 0),
		Version:     o.Version.String(),
		Blocks:      len(o.CRCs),
		DataBytes:   int64(len(o.Data)),
		ObjectBytes: bytes,
	}
	crcs := o.CRCs
	for _, r := range o.Runs {
		run := objectRunView{Block: r.Block, Count: r.Count, Generation: r.Generation, Written: r.Written.String()}
		for _, crc := range crcs[:r.Count] {
			run.CRC32C = append(run.CRC32C, fmt.Sprintf("%08x", crc))
		}
		crcs = crcs[r.Count:]
		v.Runs = append(v.Runs, run)
	}
	for _, f := range o.Frames {
		v.Frames = append(v.Frames, objectFrameView{f.Offset, f.Stored, tier.CodecName(f.Codec)})
	}
	return v
}

func (v objectView) write(w io.Writer) {
	fmt.Fprintf(w, "cluster\t%s\nvolume\t%s\n", v.Cluster, v.Volume)
	fmt.Fprintf(w, "chunk\t%d, which begins at byte %d\nversion\t%s\n", v.Chunk, v.OffsetBytes, v.Version)
	fmt.Fprintf(w, "holds\t%d %s, %s, in %s\nchecked\tevery checksum is right\n\n", v.Blocks,
		textfmt.Plural(v.Blocks, "block"), units.FormatSize(v.DataBytes), units.FormatSize(v.ObjectBytes))
	fmt.Fprintln(w, "BLOCKS\tWRITTEN\tGENERATION")
	// Runs that are split only at the border of a cell are shown as one.
	for i := 0; i < len(v.Runs); {
		first, next := v.Runs[i], int(v.Runs[i].Block)
		for ; i < len(v.Runs); i++ {
			r := v.Runs[i]
			if int(r.Block) != next || r.Written != first.Written || r.Generation != first.Generation {
				break
			}
			next += int(r.Count)
		}
		fmt.Fprintf(w, "%d-%d\t%s\t%d\n", first.Block, next-1, first.Written, first.Generation)
	}
}

func objectCommand(c *console.Console) *cobra.Command {
	cmd := &cobra.Command{Use: "object", Short: "Look at the objects that hold cold data"}
	cmd.AddCommand(&cobra.Command{
		Use: "show URL", Short: "Read a cold object, check it and show what it holds", Args: cobra.ExactArgs(1),
		Long: `Read a cold object, check all of it and show what it holds. No cluster is needed.

URL is the URL of the object store, with the object's path added to the path there.
Keys for S3 come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or from
~/.aws/credentials.`,
		Example: `  firn object show file:///srv/cold/CLUSTER/OBJECT
  firn object show 's3://bucket/prefix/CLUSTER/OBJECT?endpoint=https://s3.example:9000'`,
		RunE: func(cmd *cobra.Command, args []string) error {
			keys, err := seal.ReadFile(cli.StoreKey(cmd))
			if err != nil {
				return err
			}
			var o *tier.Object
			var bytes int64
			err = c.Waiting(cmd.Context(), "reading the object", func(ctx context.Context) (err error) {
				o, bytes, err = tier.ReadObject(ctx, args[0], keys...)
				return err
			})
			if err != nil {
				return err
			}
			v := viewObject(o, bytes)
			return c.Print(v, v.write)
		},
	})
	cli.StoreKeyFlag(cmd.Commands()...)
	return cmd
}
