package cold

import (
	"context"
	"slices"

	"firn.io/firn/cluster/index"
	"firn.io/firn/internal/block"
)

// Part is a range of adjacent frames in one object, which a read fetches with one ranged request.
type Part struct {
	object string
	frames []block.ColdFrame
	blocks []coldBlocks
}

// coldBlocks are adjacent blocks of a frame, and the memory to copy them to.
type coldBlocks struct {
	frame int   // in Part.frames
	skip  uint8 // number of blocks in the frame before these
	crcs  []uint32
	dst   []byte
}

// Parts returns the parts of objects that a read of the given runs needs. dst has room for the
// data of all runs, in their order. It may block, like Lookup.Load.
func Parts(l *index.Lookup, runs []index.Run, dst []byte) (parts []Part, err error) {
	number := uint32(0)
	for _, r := range runs {
		if r.State != block.Data {
			continue
		}
		mine := dst[:len(r.CRCs)*block.Size]
		dst = dst[len(mine):]
		if r.Location.Kind != index.KindCold {
			continue
		}
		f := block.ColdFrame{Offset: r.Location.Offset, Stored: r.Location.Stored, Codec: r.Location.Codec,
			Key: r.Location.Key}
		var p *Part
		if n := len(parts); n > 0 && number == r.Location.Object {
			p = &parts[n-1]
		}
		switch {
		case p != nil && p.frames[len(p.frames)-1] == f:
		case p != nil && p.frames[len(p.frames)-1].Offset+p.frames[len(p.frames)-1].Stored == f.Offset:
			p.frames = append(p.frames, f)
		default:
			name, err := l.Object(r.Location.Object)
			if err != nil {
				return nil, err
			}
			number = r.Location.Object
			parts = append(parts, Part{object: name, frames: []block.ColdFrame{f}})
			p = &parts[len(parts)-1]
		}
		// Clone the checksums: they belong to the look-up, which is released before the data arrive.
		p.blocks = append(p.blocks, coldBlocks{len(p.frames) - 1, r.Location.Skip, slices.Clone(r.CRCs), mine})
	}
	return parts, nil
}

// read reads the frames of a part from the store. It blocks.
func (p *Part) read(ctx context.Context, store Store) ([][]byte, error) {
	if store == nil {
		return nil, block.Errorf(block.Unavailable,
			"%s is in the object store, and this node was started without --tier", p.object)
	}
	ctx, cancel := context.WithTimeout(ctx, coldTimeout)
	defer cancel()
	return store.Read(ctx, p.object, p.frames)
}

// copyFrames checks the blocks of frames and copies them to their destinations. Its errors are of kind
// Corrupt.
func (p *Part) copyFrames(frames [][]byte) error {
	for _, b := range p.blocks {
		data, from := frames[b.frame], int(b.skip)*block.Size
		if len(data) < from+len(b.dst) {
			return block.Errorf(block.Corrupt, "a frame of object %s has %d bytes, %d are needed", p.object, len(data),
				from+len(b.dst))
		}
		copy(b.dst, data[from:])
		if bad := block.FirstBadCRC(b.crcs, b.dst); bad >= 0 {
			return block.Errorf(block.Corrupt, "block %d of a frame of object %s fails its checksum", int(b.skip)+bad,
				p.object)
		}
	}
	return nil
}

// Fetch reads parts from the store and places their blocks. If it fails, it also returns the object
// that it could not read. It blocks.
func Fetch(ctx context.Context, store Store, parts []Part) (object string, err error) {
	for i := range parts {
		p := &parts[i]
		frames, err := p.read(ctx, store)
		if err == nil {
			err = p.copyFrames(frames)
		}
		if err != nil {
			return p.object, err
		}
	}
	return "", nil
}
