package tier

import (
	"fmt"

	"firn.io/firn/internal/block"
)

// ObjectView is a cold object, as --json shows it.
type ObjectView struct {
	Cluster block.ClusterID `json:"cluster"`
	Volume  block.VolumeID  `json:"volume"`
	Chunk   block.Chunk     `json:"chunk"`
	// OffsetBytes is the offset of the chunk in its volume.
	OffsetBytes int64 `json:"offset_bytes"`
	// Version names a Raft entry, in the form "ERA.INDEX". So does RunView.Written.
	Version string `json:"version"`
	Blocks  int    `json:"blocks"`
	// DataBytes is the size of the blocks, and ObjectBytes the size of the object.
	DataBytes   int64       `json:"data_bytes"`
	ObjectBytes int64       `json:"object_bytes"`
	Runs        []RunView   `json:"runs"`
	Frames      []FrameView `json:"frames"`
}

// RunView is a run of blocks in an ObjectView.
type RunView struct {
	Block      block.Index      `json:"block"`
	Count      uint8            `json:"count"`
	Generation block.Generation `json:"generation"`
	Written    string           `json:"written"`
	CRC32C     []string         `json:"crc32c"`
}

// FrameView is a frame in an ObjectView.
type FrameView struct {
	OffsetBytes uint32 `json:"offset_bytes"`
	StoredBytes uint32 `json:"stored_bytes"`
	Codec       string `json:"codec"`
}

// View describes an object that takes so many bytes in its store.
func (o *Object) View(bytes int64) ObjectView {
	v := ObjectView{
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
		run := RunView{Block: r.Block, Count: r.Count, Generation: r.Generation, Written: r.Written.String()}
		for _, crc := range crcs[:r.Count] {
			run.CRC32C = append(run.CRC32C, fmt.Sprintf("%08x", crc))
		}
		crcs = crcs[r.Count:]
		v.Runs = append(v.Runs, run)
	}
	for _, f := range o.Frames {
		v.Frames = append(v.Frames, FrameView{f.Offset, f.Stored, CodecName(f.Codec)})
	}
	return v
}
