package backup

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"

	"firn.io/firn/internal/block"
	"firn.io/firn/tier"
)

// Hole is a range of a disk whose content the store cannot give. It reads as zeros.
type Hole struct {
	Offset, Bytes int64
	// Why names the object or table that is at fault.
	Why string
}

// salvageState is the state of a Content that goes past lost objects.
type salvageState struct {
	// lost has the error of each part whose table is lost. The table of such a part is a guess, which has only the
	// objects that the backup itself has stored.
	lost map[int]error

	mu    sync.Mutex
	holes map[int64]Hole // by offset, since a part may be read more than once
}

// isLost reports whether err means that one object cannot be had, although the store works.
func isLost(err error) bool { return isDamage(err) || errors.Is(err, tier.ErrUnreadable) }

// Salvage makes c go past objects and tables that are lost, damaged or archived. What they might have held reads as
// zeros, and never as the older content of the same blocks. Call it before the first read.
func (c *Content) Salvage() {
	c.salvage = &salvageState{lost: map[int]error{}, holes: map[int64]Hole{}}
}

// passes reports whether reading goes on after err.
func (c *Content) passes(err error) bool {
	return c.salvage != nil && (isLost(err) || errors.Is(err, tier.ErrArchived))
}

// Holes returns the holes in what has been read, in ascending order.
func (c *Content) Holes() (out []Hole) {
	if c.salvage == nil {
		return nil
	}
	c.salvage.mu.Lock()
	defer c.salvage.mu.Unlock()
	for _, off := range slices.Sorted(maps.Keys(c.salvage.holes)) {
		h := c.salvage.holes[off]
		if n := len(out) - 1; n >= 0 && out[n].Offset+out[n].Bytes == off && out[n].Why == h.Why {
			out[n].Bytes += h.Bytes
		} else {
			out = append(out, h)
		}
	}
	return out
}

// eachGap calls do for each longest range within 0 to n in which has is false.
func eachGap(n int, has func(int) bool, do func(from, to int)) {
	for from := 0; from < n; from++ {
		to := from
		for to < n && !has(to) {
			to++
		}
		if to > from {
			do(from, to)
		}
		from = to
	}
}

// note records a hole, as far as it is within the disk.
func (c *Content) note(from, to int64, why error) {
	c.salvage.mu.Lock()
	defer c.salvage.mu.Unlock()
	if to = min(to, c.m.SizeBytes); from < to {
		c.salvage.holes[from] = Hole{from, to - from, why.Error()}
	}
}

// trusted returns an error unless the store still has the backup's manifest. Without that check, a store that is
// unmounted during a restore would seem to have lost all the rest.
func (s *Store) trusted(ctx context.Context, m *Manifest) error {
	_, err := s.Manifest(ctx, Entry{Volume: m.Volume, ID: m.ID, Taken: m.Taken})
	if isDamage(err) {
		return block.Errorf(block.Unavailable,
			"the backup has vanished while it was read; see that the store is mounted, and who deletes there: %v", err)
	}
	return err
}

// table returns the table of a part. While salvaging, it replaces a lost one.
func (c *Content) table(ctx context.Context, ref TableRef) (Table, error) {
	t, err := c.s.table(ctx, c.m, ref.Part)
	if !c.passes(err) {
		if err == nil && c.salvage != nil && c.salvage.lost[ref.Part] != nil {
			return c.guess(ctx, ref.Part, c.salvage.lost[ref.Part]) // stay with the holes that are noted
		}
		return t, explainDamage(err)
	}
	if away := c.s.trusted(ctx, c.m); away != nil {
		return nil, away
	}
	if c.salvage.lost[ref.Part] == nil {
		if t, err := c.twin(ctx, ref); t != nil || err != nil {
			return t, err
		}
		c.salvage.lost[ref.Part] = err
	}
	return c.guess(ctx, ref.Part, c.salvage.lost[ref.Part])
}

// twin returns the same table from another backup, in which the part had the same content, or nil.
func (c *Content) twin(ctx context.Context, ref TableRef) (Table, error) {
	all, err := c.s.History(ctx, c.m.Volume)
	if err != nil {
		return nil, err
	}
	for _, e := range all {
		if e.Manifest == nil || e.ID == c.m.ID {
			continue
		}
		if other, _ := e.Manifest.table(ref.Part); other == ref {
			if t, err := c.s.table(ctx, e.Manifest, ref.Part); !c.passes(err) {
				return t, err
			}
		}
	}
	return nil, nil
}

// guess makes a table from the objects that have the backup's id in their names. Each holds blocks as they were in
// the backup's snapshot. Nothing is known about the other blocks, so the chunks without such an object are holes.
func (c *Content) guess(ctx context.Context, part int, why error) (Table, error) {
	found, err := c.s.listTwice(ctx, partOf(c.m.Volume, part))
	if err != nil {
		return nil, err
	}
	t, first := make(Table, chunksOf(c.m.SizeBytes, part)), part*PartChunks
	for name, item := range found {
		number, own := strings.CutSuffix(name, "-"+c.m.ID.String())
		if n, err := strconv.Atoi(number); own && err == nil && n >= first && n-first < len(t) {
			t[n-first] = []Object{{Backup: c.m.ID, Bytes: uint32(min(item.Size, maxStored))}}
		}
	}
	eachGap(len(t), func(i int) bool { return t[i] != nil }, func(from, to int) {
		c.note(int64(first+from)*block.ChunkBytes, int64(first+to)*block.ChunkBytes, why)
	})
	return t, nil
}

// read fills p with a chunk. lostTable is the error of the part's table if the objects are guessed, and else nil.
func (c *Content) read(at block.Chunk, objects []Object, lostTable error, p []byte) error {
	have, err := c.s.overlay(c.ctx, c.m.Volume, at, objects, lostTable != nil, p)
	why := cmp.Or(err, lostTable)
	switch {
	case why == nil, isLost(err) && have.bytes() == block.ChunkBytes: // newer objects cover the lost one
		return nil
	case err != nil && !c.passes(err):
		return explainDamage(err)
	case errors.Is(err, block.NotFound):
		if away := c.s.trusted(c.ctx, c.m); away != nil {
			return away
		}
	}
	eachGap(block.BlocksPerChunk, have.has, func(from, to int) {
		c.note(block.Offset(at, block.Index(from)), block.Offset(at, 0)+int64(to)*block.Size, why)
	})
	return nil
}

// explainDamage adds advice to the error for an object or table that a restore cannot do without.
func explainDamage(err error) error {
	if !isLost(err) {
		return err
	}
	return block.Wrap(block.Corrupt, err,
		"this backup is damaged; `firn backup verify` tells which ones are good, and --salvage restores what is left of it")
}
