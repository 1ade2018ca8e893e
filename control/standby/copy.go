package standby

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"time"

	"golang.org/x/sync/errgroup"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/tier/backup"
)

const (
	// stepTime is how long a step begins new batches, and how long it looks ahead for room.
	stepTime = 5 * time.Second
	// The batches of a step grow from firstBatch to lastBatch bytes, so that a slow store still gets one done.
	firstBatch = 8 << 20
	lastBatch  = 256 << 20
	// maxWrites bounds the changes in flight. Each has at most block.MaxEntryBytes.
	maxWrites = 32
	// maxExtents is how many extents are asked for at a time.
	maxExtents = 4096
)

// errEnough ends a walk over ranges early.
var errEnough = errors.New("enough ranges")

// batchFunc makes the volume right from an offset on, by writing about that many bytes. It returns how far it came.
type batchFunc func(ctx context.Context, from, bytes int64) (int64, error)

// copySome runs batches for the time of a step, and saves the place after each.
func (f *Follower) copySome(ctx context.Context, d Disk, size int64, batch batchFunc) (done bool, err error) {
	if err := d.Resize(ctx, size); err != nil {
		return false, err
	}
	site, began := siteOf(d.Record()), f.Now()
	for n := int64(firstBatch); ; n = min(2*n, lastBatch) {
		if site.Copy.DoneBytes, err = batch(ctx, site.Copy.DoneBytes, n); err != nil || site.Copy.DoneBytes >= size {
			return err == nil, err
		}
		if err := d.Save(ctx, site); err != nil || f.Now().Sub(began) >= stepTime {
			return false, err
		}
	}
}

// backupCopy writes a backup into a volume.
type backupCopy struct {
	*Follower
	disk Disk
	// old is what the volume held before. If it is nil, the volume was empty, or compare is set.
	old, next *backup.Manifest
	compare   bool
	room      func(from, to int64) error
}

func (f *Follower) newCopy(ctx context.Context, d Disk, to meta.SiteBackup) (c *backupCopy, err error) {
	site := siteOf(d.Record())
	c = &backupCopy{Follower: f, disk: d, compare: site.Copy.Compare}
	if c.next, err = f.manifest(ctx, to); err != nil {
		return nil, err
	}
	if site.Applied.Exists() {
		if c.old, err = f.manifest(ctx, site.Applied); isLost(err) {
			c.old, c.compare = nil, true
		} else if err != nil {
			return nil, err
		}
	}
	c.room, err = d.Room(ctx)
	return c, err
}

// fits fails with NoSpace if the disks lack the room for the changes that it finds in the time of a step (O5).
// Each write is checked, too.
func (c *backupCopy) fits(ctx context.Context) error {
	room, err := c.disk.Room(ctx)
	if err != nil || c.compare {
		return err
	}
	began := c.Now()
	return unlessEnough(c.Store.Diff(ctx, c.old, c.next, 0, c.next.SizeBytes, func(from, to int64, zero bool) error {
		switch {
		case c.Now().Sub(began) >= stepTime:
			return errEnough
		case zero:
			return nil
		}
		return room(from, to)
	}))
}

func unlessEnough(err error) error {
	if errors.Is(err, errEnough) {
		return nil
	}
	return err
}

// plan returns the end of a batch, how much data it has, and the ranges between those that differ.
func (c *backupCopy) plan(ctx context.Context, at, limit int64) (end, data int64, gaps [][2]int64, err error) {
	end = c.next.SizeBytes
	err = c.Store.Diff(ctx, c.old, c.next, at, end, func(from, to int64, zero bool) error {
		if limit <= 0 && block.ChunkAt(from) != block.ChunkAt(at-1) {
			end = from
			return errEnough
		}
		gaps, at = append(gaps, [2]int64{at, from}), to
		if zero {
			limit -= block.Size
		} else {
			limit, data = limit-(to-from), data+to-from
		}
		return nil
	})
	return end, data, append(gaps, [2]int64{at, end}), unlessEnough(err)
}

func (c *backupCopy) batch(ctx context.Context, from, limit int64) (int64, error) {
	end, data, gaps, err := c.plan(ctx, from, limit)
	if err == nil {
		err = c.Store.PaceDownload(ctx, int(data))
	}
	if err != nil {
		return from, err
	}
	writes, ctx := errgroup.WithContext(ctx)
	writes.SetLimit(maxWrites)
	for _, gap := range gaps {
		if c.compare && gap[0] < gap[1] {
			writes.Go(func() error { return c.clear(ctx, gap[0], gap[1]) })
		}
	}
	r := c.Store.NewReader(c.next, 0)
	defer r.Close()
	err = r.ReadChanges(ctx, c.old, from, end, func(_ context.Context, from, to int64, data []byte) error {
		if data == nil {
			writes.Go(func() error { return c.disk.WriteZeroes(ctx, from, to-from, 0) })
		}
		for at := 0; at < len(data); at += block.MaxEntryBytes {
			p := bytes.Clone(data[at:min(len(data), at+block.MaxEntryBytes)])
			writes.Go(func() error { return c.write(ctx, p, from+int64(at)) })
		}
		return ctx.Err()
	})
	return end, cmp.Or(writes.Wait(), err)
}

// clear zeroes what data the volume has in a range.
func (c *backupCopy) clear(ctx context.Context, from, to int64) error {
	return eachExtent(ctx, c.disk, from, to, func(from, to int64, state block.ExtentState) error {
		if state != block.Data {
			return nil
		}
		return c.disk.WriteZeroes(ctx, from, to-from, 0)
	})
}

func (c *backupCopy) write(ctx context.Context, p []byte, off int64) error {
	var old []byte
	if c.compare {
		old = make([]byte, len(p))
		if err := c.disk.ReadAt(ctx, old, off); err != nil {
			return err
		}
	}
	return writeBlocks(ctx, c.disk, p, old, off, c.room)
}

// writeBlocks writes the blocks of p that differ from old, or all if that is nil. Zeros take no room.
func writeBlocks(ctx context.Context, d Disk, p, old []byte, off int64, room func(from, to int64) error) (err error) {
	var zeros [block.Size]byte
	stateAt := func(at int) block.ExtentState {
		switch end := min(len(p), at+block.Size); {
		case old != nil && bytes.Equal(p[at:end], old[at:end]):
			return block.Hole
		case bytes.Equal(p[at:end], zeros[:end-at]):
			return block.Zero
		}
		return block.Data
	}
	for at, end := 0, 0; at < len(p) && err == nil; at = end {
		state := stateAt(at)
		for end < len(p) && stateAt(end) == state {
			end = min(len(p), end+block.Size)
		}
		switch from, to := off+int64(at), off+int64(end); state {
		case block.Zero:
			err = d.WriteZeroes(ctx, from, to-from, 0)
		case block.Data:
			if err = room(from, to); err == nil {
				err = d.WriteAt(ctx, p[at:end], from, 0)
			}
		}
	}
	return err
}

// eachExtent calls do for each extent in a range that is no hole, until it fails.
func eachExtent(ctx context.Context, m Mapper, from, to int64,
	do func(from, to int64, state block.ExtentState) error) error {
	for from < to {
		extents, err := m.Extents(ctx, nil, from, to-from, maxExtents)
		if err != nil {
			return err
		}
		for _, e := range extents {
			if e.State != block.Hole {
				if err := do(from, min(to, from+e.Bytes), e.State); err != nil {
					return err
				}
			}
			from += e.Bytes
		}
	}
	return nil
}

// undo writes some more of the applied backup back from its snapshot. It mostly overwrites what no snapshot keeps,
// so it asks for no room.
func (f *Follower) undo(ctx context.Context, d Disk) error {
	site := siteOf(d.Record())
	size := site.Applied.SizeBytes
	snapshot, err := appliedSnapshot(ctx, d)
	if err != nil {
		return err
	}
	done, err := f.copySome(ctx, d, size, func(ctx context.Context, from, limit int64) (int64, error) {
		source, changes, err := d.Open(ctx, snapshot)
		if err != nil {
			return from, err
		}
		writes, ctx := errgroup.WithContext(ctx)
		writes.SetLimit(maxWrites)
		end := size
		err = eachExtent(ctx, changes, from, size, func(from, to int64, _ block.ExtentState) error {
			for at := from; at < to; at += block.MaxEntryBytes {
				if limit <= 0 {
					end = at
					return errEnough
				}
				p := make([]byte, min(to-at, block.MaxEntryBytes))
				limit -= int64(len(p))
				writes.Go(func() error {
					if err := source.ReadAt(ctx, p, at); err != nil {
						return err
					}
					return writeBlocks(ctx, d, p, nil, at, func(int64, int64) error { return nil })
				})
			}
			return nil
		})
		return end, cmp.Or(writes.Wait(), unlessEnough(err))
	})
	if !done {
		return err
	}
	site.Copy = meta.SiteCopy{}
	return d.Save(ctx, site)
}
