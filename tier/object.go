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
func Encode(c *block.ColdChunk) ([]byte, []block.ColdFrame, error) { return EncodeInto(nil, c) }

// EncodeInto is like Encode, and overwrites buffer with the object if it has the capacity.
func EncodeInto(buffer []byte, c *block.ColdChunk) ([]byte, []block.ColdFrame, error) {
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
	p := slices.Grow(buffer[:0],
		headBytes+len(parts)*(maxFrameBytes+frameInfoBytes)+len(c.Runs)*runBytes+blocks*4+tailBytes)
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
	o, frames, err := DecodeFrames(p)
	if err == nil {
		o.Data = slices.Concat(frames...)
	}
	return o, err
}

// DecodeFrames is like Decode, but returns the blocks of each frame in place of Data. They may be slices of p.
func DecodeFrames(p []byte) (*Object, [][]byte, error) {
	le := binary.LittleEndian
	if len(p) < headBytes+tailBytes || len(p) > maxObjectBytes || le.Uint32(p) != objectMagic {
		return nil, nil, corruptObject("it has %d bytes and does not begin as one", len(p))
	}
	if v := le.Uint16(p[4:]); v > objectVersion {
		return nil, nil, block.Errorf(block.Unsupported,
			"the object has format %d, this build of Firn knows %d: use a newer one", v, objectVersion)
	}
	f, err := DecodeFooter(p, len(p))
	if err != nil {
		return nil, nil, err
	}
	if !zeros(p[6:8]) || le.Uint16(p[4:]) != objectVersion {
		return nil, nil, corruptObject("its format version is wrong")
	}
	frames := make([][]byte, len(f.Frames))
	for i, frame := range f.Frames {
		if frames[i], err = f.DecodeFrame(i, p[frame.Offset:][:frame.Stored]); err != nil {
			return nil, nil, err
		}
	}
	return &f.Object, frames, nil
}

func zeros(p []byte) bool { return !slices.ContainsFunc(p, func(b byte) bool { return b != 0 }) }
