package backup

import (
	"context"
	"errors"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
	"firn.io/firn/tier"
)

// This file decides which objects a backup may build on, and which of them it still needs.

// blocksOf returns the blocks that an object holds. It reads only the footer, which also proves that the object has
// the right size, and is the one that the table means.
func (s *Store) blocksOf(ctx context.Context, v block.VolumeID, c block.Chunk, o Object) (held blockBitmap, err error) {
	name, n := o.name(v, c), min(int64(o.Bytes), tier.MaxFooterBytes)
	for range reads {
		var p []byte
		var runs []block.ColdRun
		p, err = insist(ctx, s, func() ([]byte, error) { return s.bucket.Get(ctx, name, int64(o.Bytes)-n, n+1) })
		if err == nil {
			runs, err = tier.DecodeRuns(p, int(o.Bytes))
		}
		if err == nil && (int64(len(p)) != n || footerCRC(p) != o.CRC) {
			err = block.Errorf(block.Corrupt, "this is another object than the backup has stored")
		}
		if err == nil {
			for _, r := range runs {
				held = held.with(blocks(int64(r.Block), int64(r.Block)+int64(r.Count)))
			}
			return held, nil
		}
		if !isDamage(err) {
			break
		}
	}
	return held, s.about(name, err)
}

// partListing holds the items in the folder of a part, by their names in it.
type partListing map[string]tier.Item

func (w *backupWriter) listPart(ctx context.Context, part int) (partListing, error) {
	return w.listFor(ctx, part, w.m, w.base)
}

// usable returns nil if a backup can build on an object (O3). An error for which isBad holds says why it cannot.
func (w *backupWriter) usable(ctx context.Context, there partListing, c block.Chunk, o Object) error {
	name := o.name(w.m.Volume, c)
	item, listed := there[name[strings.LastIndexByte(name, '/')+1:]]
	if listed && item.Archived {
		return tier.ErrArchived
	}
	if listed && item.Size == int64(o.Bytes) {
		return nil
	}
	_, err := w.blocksOf(ctx, w.m.Volume, c, o) // the listing may be stale or wrong
	return err
}

// unusable returns, for each chunk of a part, why one of its objects in the table t is not usable, or nil.
func (w *backupWriter) unusable(ctx context.Context, part int, t Table) ([]error, error) {
	why := make([]error, len(t))
	var stored []int
	for i := range t {
		if len(t[i]) > 0 {
			stored = append(stored, i)
		}
	}
	if len(stored) == 0 {
		return why, nil
	}
	there, err := w.listPart(ctx, part)
	if err != nil {
		return nil, err
	}
	return why, each(ctx, len(stored), func(ctx context.Context, n int) error {
		i := stored[n]
		for _, o := range t[i] {
			err := w.usable(ctx, there, block.Chunk(part*PartChunks+i), o)
			if isBad(err) {
				why[i] = err
				return nil
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
}

// lossCounts counts chunks whose objects are not usable.
type lossCounts struct{ lost, archived int }

func (l *lossCounts) add(why ...error) {
	for _, err := range why {
		if errors.Is(err, tier.ErrArchived) {
			l.archived++
		} else if err != nil {
			l.lost++
		}
	}
}

// heldObject is an object with the blocks that it holds.
type heldObject struct {
	Object
	blocks blockBitmap
}

// counting returns those objects of a chunk that hold a block which is neither in a newer one nor among the hidden
// blocks. No reader needs the others. isBad holds for the error if one of the objects is not usable.
func (w *backupWriter) counting(ctx context.Context, c block.Chunk, objects []Object, hidden blockBitmap) ([]heldObject,
	error) {
	if hidden == blocks(0, block.BlocksPerChunk) {
		return nil, nil
	}
	all := make([]heldObject, len(objects))
	err := each(ctx, len(objects), func(ctx context.Context, i int) (err error) {
		all[i].Object = objects[i]
		all[i].blocks, err = w.blocksOf(ctx, w.m.Volume, c, objects[i])
		return err
	})
	if err != nil {
		return nil, err
	}
	var out []heldObject
	for _, o := range all {
		if !o.blocks.without(hidden).empty() {
			out, hidden = append(out, o), hidden.with(o.blocks)
		}
	}
	return out, nil
}

// blocksIn returns the blocks that any of the objects holds.
func blocksIn(objects []heldObject) (all blockBitmap) {
	for _, o := range objects {
		all = all.with(o.blocks)
	}
	return all
}

// merge makes room for another object of a chunk, which is to hold the blocks in need. It returns the blocks that this
// object must hold instead, and the objects that remain. The newest object is always merged. An older object is merged
// only if all newer data together are at least as large as that object, so that a small change seldom causes the whole
// chunk to be stored.
func merge(need blockBitmap, old []heldObject) (blockBitmap, []heldObject) {
	n, newer := 1, need.bytes()+int64(old[0].Bytes)
	for ; n < len(old) && int64(old[n].Bytes) <= newer; n++ {
		newer += int64(old[n].Bytes)
	}
	return need.with(blocksIn(old[:n])), slices.Clip(old[n:])
}
