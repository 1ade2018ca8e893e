package backup

import (
	"context"
	"errors"
	"slices"

	"firn.io/firn/internal/block"
	"firn.io/firn/tier"
)

// This file reads parts of objects, for a Reader.

// objectRef identifies an object in the whole store: equal ones have the same content.
type objectRef struct {
	volume block.VolumeID
	chunk  block.Chunk
	backup ID
	bytes  uint32
	crc    uint32
}

// refsOf identifies the objects that a table of m lists for a chunk.
func refsOf(m *Manifest, c block.Chunk, objects []Object) []objectRef {
	refs := make([]objectRef, len(objects))
	for i, o := range objects {
		refs[i] = objectRef{o.home(m.Volume), c, o.Backup, o.Bytes, o.CRC}
	}
	return refs
}

func (o objectRef) name() string { return objectName(o.volume, o.chunk, o.backup) }

// objectIndex says which blocks an object holds, and where.
type objectIndex struct {
	ref    objectRef
	footer *tier.Footer
	held   blockBitmap
}

type frameKey struct {
	object objectRef
	frame  int
}

type frameEntry = cacheEntry[frameKey, []byte]

// getRange reads n bytes of an object and passes them to check, rereading them if they seem damaged.
func (r *Reader) getRange(ctx context.Context, o objectRef, off, n int64, check func([]byte) error) (err error) {
	select {
	case r.requests <- struct{}{}:
		defer func() { <-r.requests }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	name := o.name()
	for range reads {
		var p []byte
		p, err = insist(ctx, r.s, func() ([]byte, error) { return r.s.bucket.Get(ctx, name, off, n) })
		r.fetched.Add(int64(len(p)))
		if err == nil && int64(len(p)) != n {
			err = block.Errorf(block.Corrupt, "the object is shorter than the %d bytes that were stored", o.bytes)
		}
		if err == nil {
			err = check(p)
		}
		if err == nil {
			return nil
		}
		if !isDamage(err) {
			break
		}
	}
	return r.s.about(name, err)
}

// index reads the footer of an object.
func (r *Reader) index(ctx context.Context, o objectRef) (*objectIndex, error) {
	return r.indexes.get(ctx, o, func() (*objectIndex, int, error) {
		x, n := &objectIndex{ref: o}, min(int64(o.bytes), tier.MaxFooterBytes)
		err := r.getRange(ctx, o, int64(o.bytes)-n, n, func(p []byte) (err error) {
			x.footer, err = tier.DecodeFooter(p, int(o.bytes))
			if err == nil && (footerCRC(p) != o.crc || x.footer.Volume != o.volume || x.footer.Chunk != o.chunk) {
				err = block.Errorf(block.Corrupt, "this is another object than the backup has stored")
			}
			return err
		})
		if err != nil {
			return nil, 0, err
		}
		for _, run := range x.footer.Runs {
			for i := range int(run.Count) {
				x.held.set(int(run.Block) + i)
			}
		}
		return x, 400 + 16*len(x.footer.Runs) + 4*len(x.footer.CRCs) + 32*len(x.footer.Frames), nil
	})
}

// blockSource is an object, with those of the wanted blocks that come from it.
type blockSource struct {
	*objectIndex
	blocks blockBitmap
}

// locate finds the wanted blocks among the objects of a chunk, and returns the blocks that are left. It stops at the
// first object that it cannot read, since that one may have replaced any block of the older ones.
func (r *Reader) locate(ctx context.Context, objects []objectRef, want blockBitmap) (found []blockSource,
	left blockBitmap, err error) {
	for i, o := range objects {
		if want.empty() {
			break
		}
		// Fetching the next footers too saves round trips. A lost one counts only if its turn comes.
		if next := objects[i:min(i+workers, len(objects))]; len(next) > 1 && !r.indexes.has(o) {
			err := each(ctx, len(next), func(ctx context.Context, i int) error {
				if _, err := r.index(ctx, next[i]); !isBad(err) {
					return err
				}
				return nil
			})
			if err != nil {
				return found, want, err
			}
		}
		x, err := r.index(ctx, o)
		if err != nil {
			return found, want, err
		}
		if rest := want.without(x.held); rest != want {
			found, want = append(found, blockSource{x, want.without(rest)}), rest
		}
	}
	return found, want, nil
}

// deliver calls got for each block of a source. got must not change or keep the data.
func (r *Reader) deliver(ctx context.Context, from blockSource, got func(i int, data []byte)) error {
	var all, claimed []*frameEntry
	for i, cell := range from.footer.Cells {
		if first := cell.Cell * block.MaxExtentBlocks; uint16(from.blocks[first/64]>>(first%64)) != 0 {
			e, mine := r.frames.claim(frameKey{from.ref, i})
			if all = append(all, e); mine {
				claimed = append(claimed, e)
			}
		}
	}
	if err := r.fetchFrames(ctx, from.objectIndex, claimed); err != nil {
		return err
	}
	for _, e := range all {
		data, err := e.wait(ctx)
		if errors.Is(err, errAbandoned) {
			return r.deliver(ctx, from, got)
		}
		if err != nil {
			return err
		}
		for i := from.footer.Cells[e.key.frame].Cell * block.MaxExtentBlocks; len(data) > 0; i++ {
			if from.blocks.has(i) {
				got(i, data[:block.Size])
			}
			if from.held.has(i) {
				data = data[block.Size:]
			}
		}
	}
	return nil
}

// fetchFrames fetches and finishes claimed frames of an object, with one request for those that lie close together.
func (r *Reader) fetchFrames(ctx context.Context, x *objectIndex, claimed []*frameEntry) (err error) {
	frame := func(i int) block.ColdFrame { return x.footer.Frames[claimed[i].key.frame] }
	for len(claimed) > 0 {
		from, to, n := frame(0).Offset, frame(0).Offset, 0
		for ; n < len(claimed) && frame(n).Offset-to <= maxGapBytes; n++ {
			to = frame(n).Offset + frame(n).Stored
		}
		data := make([][]byte, n)
		if err == nil {
			err = r.getRange(ctx, x.ref, int64(from), int64(to-from), func(p []byte) error {
				for i := range data {
					stored := p[frame(i).Offset-from:][:frame(i).Stored]
					decoded, err := x.footer.DecodeFrame(claimed[i].key.frame, stored)
					if err != nil {
						return err
					}
					data[i] = slices.Clone(decoded) // a slice of p would keep all of p in memory
				}
				return nil
			})
		}
		outcome := err
		if isBad(err) { // the frames that others wait for may be good
			outcome = errAbandoned
		}
		for i, e := range claimed[:n] {
			r.frames.finish(ctx, e, data[i], len(data[i]), outcome)
		}
		claimed = claimed[n:]
	}
	return err
}
