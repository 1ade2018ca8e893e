package main

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"firn.io/firn/cmd/firn/cli"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/seal"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
	"firn.io/firn/tier"
)

func writeObject(w io.Writer, v tier.ObjectView) {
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

func objectCommand(c *term.Console) *cobra.Command {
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
			v := o.View(bytes)
			return c.Print(v, func(w io.Writer) { writeObject(w, v) })
		},
	})
	cli.StoreKeyFlag(cmd.Commands()...)
	return cmd
}
