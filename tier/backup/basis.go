package backup

import (
	"cmp"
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

// heldObject is an object with the blocks that it holds. Its source has those that no newer object hides.
type heldObject struct {
	Object
	held   blockBitmap
	source blockSource
}

// counting returns those objects of a chunk from which a reader gets any of the given blocks. isBad holds for the error
// if one of the objects is not usable.
func (w *backupWriter) counting(ctx context.Context, c block.Chunk, objects []Object,
	want blockBitmap) (out []heldObject, err error) {
	refs := refsOf(w.m, c, objects)
	found, _, err := w.stored.locate(ctx, refs, want)
	for _, from := range found {
		out = append(out, heldObject{objects[slices.Index(refs, from.ref)], from.held, from})
	}
	return out, err
}

// blocksIn returns the blocks that any of the objects holds.
func blocksIn(objects []heldObject) (all blockBitmap) {
	for _, o := range objects {
		all = all.with(o.held)
	}
	return all
}

// mostObjects returns how many objects a chunk of the backup may have.
func (w *backupWriter) mostObjects() int {
	if w.m.Narrow {
		return narrowObjects
	}
	return MaxObjects
}

// merge makes room for another object of a chunk, which is to hold the blocks in need. It returns the blocks that this
// object must hold instead, and the fewer than most objects that remain. It takes those with the fewest blocks that
// count, and goes on while the next has no more than the new one. So a block that is stored again usually moves to an
// object of twice the size, which happens only a few times.
func merge(need blockBitmap, old []heldObject, most int) (blockBitmap, []heldObject) {
	if len(old) < most {
		return need, old
	}
	bySize := slices.SortedStableFunc(slices.Values(old), func(a, b heldObject) int {
		return cmp.Compare(a.source.blocks.bytes(), b.source.blocks.bytes())
	})
	for i, o := range bySize {
		if len(old)-i < most && o.source.blocks.bytes() > need.bytes() {
			break
		}
		need = need.with(o.source.blocks)
	}
	return need, slices.DeleteFunc(old, func(o heldObject) bool { return o.source.blocks.without(need).empty() })
}
