package standby

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/tier"
	"firn.io/firn/tier/backup"
)

var errKilled = errors.New("killed")

// world is a bucket with some sites around it.
type world struct {
	*tier.Memory
	t     *testing.T
	store *backup.Store
	// now is in seconds, and pace is added to it whenever a follower reads it.
	now, pace atomic.Int64
	// fuse is how many changes succeed before all fail.
	fuse atomic.Int64
}

const never = 1 << 60

func newWorld(t *testing.T) *world {
	w := &world{t: t, Memory: tier.NewMemory(rand.New(rand.NewPCG(1, 2)))}
	w.now.Store(1_800_000_000)
	w.fuse.Store(never)
	now := func() time.Time { return time.Unix(w.now.Load(), 0) }
	w.SetClock(now)
	w.store = backup.New(w, now, func(context.Context, time.Duration) error { return nil })
	return w
}

func (w *world) Put(ctx context.Context, name string, p []byte) error {
	if w.fuse.Add(-1) < 0 {
		return errKilled
	}
	return w.Memory.Put(ctx, name, p)
}

func (w *world) must(err error) {
	w.t.Helper()
	if err != nil {
		w.t.Fatal(err)
	}
}

func (w *world) refused(err error, text string) {
	w.t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		w.t.Fatalf("got %v, want an error with %q", err, text)
	}
}

// lose deletes the objects whose names contain text.
func (w *world) lose(text string) {
	for _, name := range w.Names() {
		if strings.Contains(name, text) {
			w.must(w.Delete(w.t.Context(), name))
		}
	}
}

// blocks has the byte that fills each block which is not zero.
type blocks map[int64]byte

func (b blocks) ReadAt(_ context.Context, p []byte, off int64) error {
	for at := 0; at < len(p); at += block.Size {
		copy(p[at:], bytes.Repeat([]byte{b[(off+int64(at))/block.Size]}, block.Size))
	}
	return nil
}

func (b blocks) Extents(_ context.Context, dst []block.Extent, off, n int64, _ int) ([]block.Extent, error) {
	for at := off; at < off+n; at += block.Size {
		e := block.Extent{Bytes: block.Size, State: block.Hole}
		if b[at/block.Size] != 0 {
			e.State = block.Data
		}
		dst = append(dst, e)
	}
	return dst, nil
}

func (b blocks) Read(ctx context.Context, p []byte, off int64) error { return b.ReadAt(ctx, p, off) }

func (b blocks) Data(_ context.Context, _, _ int64, each func(from, to int64)) error {
	for _, i := range slices.Sorted(maps.Keys(b)) {
		each(i*block.Size, (i+1)*block.Size)
	}
	return nil
}

func (b blocks) Changes(context.Context, int64, int64, func(int64, int64, bool)) error {
	return block.Errorf(block.NotFound, "unknown")
}

// site is a cluster with one volume.
type site struct {
	*world
	mu            sync.Mutex
	v             meta.VolumeMeta
	data          blocks
	snapshots     []meta.Snapshot
	frozen        map[block.Generation]blocks
	base          backup.Ref
	written, room int64
}

func (w *world) primary() *site {
	return &site{world: w, data: blocks{}, frozen: map[block.Generation]blocks{}, room: never,
		v: meta.VolumeMeta{ID: block.NewUUID(), Name: "db", SizeBytes: 2 * block.ChunkBytes, Generation: 1}}
}

func (w *world) standby() *site {
	_, family, err := Source(w.t.Context(), w.store, "db")
	w.must(err)
	s := w.primary()
	s.v.Site = &meta.SiteMeta{Store: "offsite", Family: family, Standby: true, Primary: meta.Primary{Volume: family}}
	return s
}

type siteVolume struct{ *site }

func (s siteVolume) Record(context.Context) (meta.VolumeMeta, error) { return s.v, nil }
func (s siteVolume) Attach(context.Context) (Disk, error)            { return s.site, nil }

// follower returns one that remembers nothing, as after a restart.
func (s *site) follower() *Follower {
	return &Follower{Cluster: block.ClusterID(s.v.ID), Volume: siteVolume{s}, Store: s.store,
		Now: func() time.Time { return time.Unix(s.now.Add(s.pace.Load()), 0) }}
}

func (s *site) change(do func()) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.fuse.Add(-1) < 0 {
		return errKilled
	}
	do()
	return nil
}

func (s *site) content() blocks {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.data)
}

func (s *site) Record() meta.VolumeMeta                       { return s.v }
func (s *site) Close()                                        {}
func (s *site) Guard(context.Context, *backup.Manifest) error { return nil }

func (s *site) ReadAt(ctx context.Context, p []byte, off int64) error {
	return s.content().ReadAt(ctx, p, off)
}

func (s *site) Extents(ctx context.Context, dst []block.Extent, off, n int64, most int) ([]block.Extent, error) {
	return s.content().Extents(ctx, dst, off, n, most)
}

func (s *site) WriteAt(_ context.Context, p []byte, off int64, _ block.Flags) error {
	return s.change(func() {
		if !s.v.IsStandby() || !s.v.Site.Copy.To.Exists() || off+int64(len(p)) > s.v.SizeBytes {
			s.t.Errorf("a write at %d to %+v", off, s.v)
		}
		for at := 0; at < len(p); at += block.Size {
			s.data[(off+int64(at))/block.Size] = p[at]
			s.written++
		}
	})
}

func (s *site) zero(from, to int64) {
	maps.DeleteFunc(s.data, func(i int64, _ byte) bool { return i*block.Size >= from && i*block.Size < to })
}

func (s *site) WriteZeroes(_ context.Context, off, n int64, _ block.Flags) error {
	return s.change(func() { s.zero(off, off+n) })
}

func (s *site) Save(_ context.Context, state meta.SiteMeta) error {
	return s.change(func() { s.v.Site = &state })
}

func (s *site) Resize(_ context.Context, n int64) error {
	return s.change(func() { s.v.SizeBytes = n; s.zero(n, never) })
}

func (s *site) Room(context.Context) (func(from, to int64) error, error) {
	var used atomic.Int64
	return func(from, to int64) error {
		if used.Add(to-from) > s.room {
			return block.Errorf(block.NoSpace, "no room")
		}
		return nil
	}, nil
}

func (s *site) Snapshots(context.Context) ([]meta.Snapshot, error) {
	return slices.Clone(s.snapshots), nil
}

func (s *site) Take(_ context.Context, name string) (meta.Snapshot, error) {
	one := meta.Snapshot{ID: block.NewUUID(), Name: name, Generation: s.v.Generation}
	if s.snapshot(name) != nil {
		return one, block.Exists
	}
	return one, s.change(func() {
		s.snapshots, s.frozen[one.Generation] = append(s.snapshots, one), maps.Clone(s.data)
		s.v.Generation++
	})
}

func (s *site) snapshot(name string) blocks {
	for _, one := range s.snapshots {
		if one.Name == name {
			return s.frozen[one.Generation]
		}
	}
	return nil
}

func (s *site) Remove(_ context.Context, one meta.Snapshot) error {
	return s.change(func() {
		s.snapshots = slices.DeleteFunc(s.snapshots, func(other meta.Snapshot) bool { return other == one })
		delete(s.frozen, one.Generation)
	})
}

func (s *site) Open(_ context.Context, one meta.Snapshot) (Content, Mapper, error) {
	was, changes := s.frozen[one.Generation], s.content()
	for i, b := range was {
		changes[i] ^= b
	}
	return was, changes, nil
}

func (s *site) BeginAs(_ context.Context, b meta.SiteBackup, _ meta.Snapshot) error {
	return s.change(func() { s.base = backup.Ref{Volume: b.Volume, ID: backup.ID(b.ID)} })
}

// backUp writes some blocks, and makes a backup.
func (s *site) backUp(changes blocks) *backup.Manifest {
	s.t.Helper()
	ctx := s.t.Context()
	maps.Copy(s.data, changes)
	maps.DeleteFunc(s.data, func(_ int64, b byte) bool { return b == 0 })
	m := &backup.Manifest{ID: block.NewUUID(), Volume: s.v.ID, Name: "db", SizeBytes: s.v.SizeBytes,
		Taken: time.Unix(s.now.Add(60), 0).UTC()}
	one, err := s.Take(ctx, meta.BackupSnapshotPrefix+m.ID.String())
	s.must(err)
	s.snapshots[len(s.snapshots)-1].Store = "file:///offsite"
	m.Snapshot, m.Sequence = one.ID, siteOf(s.v).Stale
	base, _ := s.store.Lookup(ctx, s.base)
	s.must(s.store.Begin(ctx, m.Volume, m.ID, base))
	s.must(s.store.Write(ctx, m, base, s.data, func(_, _ int64) {}))
	s.base = m.Ref()
	return m
}

func repeat(step func() (bool, error)) error {
	for range 100 {
		if done, err := step(); done || err != nil {
			return err
		}
	}
	return errors.New("it never ends")
}

func (s *site) catchUp() error {
	f := s.follower()
	return repeat(func() (bool, error) { return f.Step(s.t.Context()) })
}

func (s *site) promote(c Consent) error {
	return repeat(func() (bool, error) { return s.follower().Promote(s.t.Context(), c) })
}

func (s *site) demote() error {
	done, err := s.follower().Demote(s.t.Context(), "offsite")
	if err == nil && !done {
		return errors.New("it needs a backup")
	}
	return err
}

func (s *site) rejoin(force bool) error {
	_, err := s.follower().Rejoin(s.t.Context(), "offsite", 0, force)
	return err
}

func (s *site) watch() meta.SiteReport {
	r, err := s.follower().Watch(s.t.Context())
	s.must(err)
	return r
}

// holds checks that clients see one of these contents.
func (s *site) holds(want ...blocks) {
	s.t.Helper()
	got := s.data
	if s.v.IsStandby() {
		got = s.frozen[s.v.Site.Generation]
	}
	if !slices.ContainsFunc(want, func(b blocks) bool { return maps.Equal(b, got) }) {
		s.t.Fatalf("it holds %v, want one of %v", got, want)
	}
}

// keeps checks that a snapshot which no standby removes has that content.
func (s *site) keeps(want blocks) {
	s.t.Helper()
	if !slices.ContainsFunc(s.snapshots, func(one meta.Snapshot) bool {
		return strings.HasPrefix(one.Name, "before-follow-") && maps.Equal(s.frozen[one.Generation], want)
	}) {
		s.t.Fatalf("no snapshot has %v", want)
	}
}

// pair returns a primary, and a standby that has caught up.
func pair(t *testing.T) (w *world, a, b *site) {
	w = newWorld(t)
	a = w.primary()
	a.backUp(blocks{0: 1, 1: 2, 7: 3, 1500: 4})
	b = w.standby()
	w.must(b.catchUp())
	b.holds(a.data)
	return w, a, b
}

// atEachKill runs a scenario again and again. The calls that it passes to killed die one change later each time.
func atEachKill(t *testing.T, scenario func(w *world, a, b *site, killed func(...func() error))) {
	for n, survived := int64(0), false; !survived; n++ {
		w, a, b := pair(t)
		scenario(w, a, b, func(calls ...func() error) {
			w.fuse.Store(n)
			for _, call := range calls {
				if err := call(); w.fuse.Load() < 0 {
					break
				} else {
					w.must(err)
				}
			}
			survived = w.fuse.Swap(never) >= 0
		})
	}
}
