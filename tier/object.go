package tier

import (
	"encoding/binary"
	"runtime"
	"slices"

	"firn.io/firn/internal/block"
)

// The object format is described in docs/internals/format/object.md. Numbers are little-endian.
const (
	objectVersion = 1
	objectMagic   = 0x4f4e5246 // "FRNO", at the start
	footerMagic   = 0x454e5246 // "FRNE", in the tail

	headBytes      = 8  // the head of an object, before the first frame
	runBytes       = 16 // per run, in the footer
	frameInfoBytes = 16 // per frame, in the footer
	tailBytes      = 72 // the fixed end of the footer

	cellsPerChunk = block.BlocksPerChunk / block.MaxExtentBlocks
	// maxObjectBytes is the size of the largest object: a whole chunk that does not compress, with each
	// block written by a different command.
	maxObjectBytes = headBytes + cellsPerChunk*maxFrameBytes + block.BlocksPerChunk*(runBytes+4) +
		cellsPerChunk*frameInfoBytes + tailBytes
)

// Object is a decoded cold object.
type Object struct {
	block.ColdChunk
	Frames []block.ColdFrame
}

// Encode returns the object that holds c, and the positions of its frames. An object may become the
// only copy of its blocks, so Encode checks c first. Kinds of errors: Corrupt if a block does not
// match its checksum, Invalid if the runs are not as ColdChunk requires.
func Encode(c *block.ColdChunk) ([]byte, []block.ColdFrame, error) {
	parts, blocks, err := block.ColdCells(c.Runs)
	if err != nil {
		return nil, nil, err
	}
	if len(c.Data) != blocks*block.Size || len(c.CRCs) != blocks {
		return nil, nil, block.Errorf(block.Invalid, "the runs have %d blocks, beside %d checksums and %d bytes",
			blocks, len(c.CRCs), len(c.Data))
	}
	if bad := block.FirstBadCRC(c.CRCs, c.Data); bad >= 0 {
		return nil, nil, block.Errorf(block.Corrupt, "block %d of the %d to store is not what its checksum says",
			bad, blocks)
	}
	le := binary.LittleEndian
	p := make([]byte, 0, headBytes+len(parts)*maxFrameBytes+len(c.Runs)*runBytes+blocks*4+len(parts)*frameInfoBytes+
		tailBytes)
	p = le.AppendUint32(p, objectMagic)
	p = le.AppendUint16(p, objectVersion)
	p = le.AppendUint16(p, 0)
	frames := make([]block.ColdFrame, len(parts))
	data := c.Data
	for i, part := range parts {
		n := part.Count * block.Size
		offset := len(p)
		var codec uint8
		p, codec = appendFrame(p, part, data[:n])
		frames[i] = block.ColdFrame{Offset: uint32(offset), Stored: uint32(len(p) - offset), Codec: codec}
		data = data[n:]
		runtime.Gosched() // yield, so that requests for hot data do not wait for the whole chunk
	}

	footer := len(p)
	for _, r := range c.Runs {
		p = le.AppendUint16(p, uint16(r.Block))
		p = append(p, r.Count, 0)
		p = le.AppendUint32(p, uint32(r.Generation))
		p = le.AppendUint64(p, uint64(r.Written))
	}
	for _, crc := range c.CRCs {
		p = le.AppendUint32(p, crc)
	}
	for i, f := range frames {
		p = le.AppendUint32(p, f.Offset)
		p = le.AppendUint32(p, f.Stored)
		p = le.AppendUint32(p, uint32(f.Key))
		p = append(p, f.Codec, uint8(parts[i].Cell), uint8(parts[i].Count), 0)
	}
	p = append(p, c.Cluster[:]...)
	p = append(p, c.Volume[:]...)
	p = le.AppendUint64(p, uint64(c.Version))
	p = le.AppendUint32(p, uint32(c.Chunk))
	p = le.AppendUint32(p, uint32(len(c.Runs)))
	p = le.AppendUint32(p, uint32(blocks))
	p = le.AppendUint32(p, uint32(len(frames)))
	p = le.AppendUint32(p, uint32(len(p)+16)) // size of the object
	p = le.AppendUint32(p, footerMagic)
	p = le.AppendUint16(p, objectVersion)
	p = le.AppendUint16(p, 0)
	return le.AppendUint32(p, block.CRC(p[footer:])), frames, nil
}

func corruptObject(format string, args ...any) error {
	return block.Errorf(block.Corrupt, "this is no whole cold object: "+format, args...)
}

// Decode decodes an object and checks all of it, including the checksum of each block. Kinds of
// errors: Corrupt, and Unsupported for an object of a newer format.
func Decode(p []byte) (*Object, error) {
	le := binary.LittleEndian
	if len(p) < headBytes+tailBytes || len(p) > maxObjectBytes || le.Uint32(p) != objectMagic {
		return nil, corruptObject("it has %d bytes and does not begin as one", len(p))
	}
	if v := le.Uint16(p[4:]); v > objectVersion {
		return nil, block.Errorf(block.Unsupported,
			"the object has format %d, this build of Firn knows %d: use a newer one", v, objectVersion)
	}
	footer, err := footerOf(p, len(p))
	if err != nil {
		return nil, err
	}
	size, tail := len(footer), p[len(p)-tailBytes:]
	runs, blocks, frames := le.Uint32(tail[44:]), le.Uint32(tail[48:]), le.Uint32(tail[52:])
	if !zeros(p[6:8]) || le.Uint16(p[4:]) != objectVersion ||
		le.Uint16(tail[64:]) != objectVersion || !zeros(tail[66:68]) {
		return nil, corruptObject("its format version is wrong")
	}

	o := &Object{ColdChunk: block.ColdChunk{
		Cluster: block.ClusterID(tail[:16]), Volume: block.VolumeID(tail[16:32]),
		Version: block.Version(le.Uint64(tail[32:])), Chunk: block.Chunk(le.Uint32(tail[40:])),
		Runs: make([]block.ColdRun, runs), CRCs: make([]uint32, blocks),
	}, Frames: make([]block.ColdFrame, frames)}
	for i := range o.Runs {
		o.Runs[i] = block.ColdRun{Block: block.Index(le.Uint16(footer)), Count: footer[2],
			Generation: block.Generation(le.Uint32(footer[4:])), Written: block.Version(le.Uint64(footer[8:]))}
		if footer[3] != 0 {
			return nil, corruptObject("run %d has a flag that nobody knows", i)
		}
		footer = footer[runBytes:]
	}
	parts, have, err := block.ColdCells(o.Runs)
	if err != nil {
		return nil, block.Wrap(block.Corrupt, err, "this is no whole cold object")
	}
	if have != int(blocks) || len(parts) != int(frames) {
		return nil, corruptObject("its runs have %d blocks in %d cells, its footer says %d in %d",
			have, len(parts), blocks, frames)
	}
	for i := range o.CRCs {
		o.CRCs[i] = le.Uint32(footer)
		footer = footer[4:]
	}
	o.Data = make([]byte, 0, have*block.Size)
	at := uint32(headBytes)
	for i, part := range parts {
		f := block.ColdFrame{Offset: le.Uint32(footer), Stored: le.Uint32(footer[4:]),
			Key: block.KeyID(le.Uint32(footer[8:])), Codec: footer[12]}
		if f.Offset != at || f.Stored > uint32(len(p)-size)-at ||
			!slices.Equal(footer[13:16], []byte{uint8(part.Cell), uint8(part.Count), 0}) {
			return nil, corruptObject("frame %d is not where the one before it ends, or of another cell", i)
		}
		data, err := decodeFrame(f, p[at:at+f.Stored])
		if err != nil {
			return nil, err
		}
		if got := cellOf(p[at:]); got != part {
			return nil, corruptObject("frame %d holds %d blocks of cell %d, its footer says %d of %d",
				i, got.Count, got.Cell, part.Count, part.Cell)
		}
		o.Data = append(o.Data, data...)
		o.Frames[i] = f
		at += f.Stored
		footer = footer[frameInfoBytes:]
	}
	if int(at) != len(p)-size {
		return nil, corruptObject("%d bytes between its frames and its footer are nobody's", len(p)-size-int(at))
	}
	if bad := block.FirstBadCRC(o.CRCs, o.Data); bad >= 0 {
		return nil, corruptObject("block %d of %d is not what its checksum says", bad, blocks)
	}
	return o, nil
}

func zeros(p []byte) bool { return !slices.ContainsFunc(p, func(b byte) bool { return b != 0 }) }
