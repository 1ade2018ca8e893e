package backup

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/tier"
)

// series is a volume of two chunks with daily backups, and what each of them holds.
type series struct {
	*bench
	disk *disk
	made []*Manifest
	was  map[ID][]byte
}

func newSeries(t *testing.T, seed uint64, backups int) *series {
	t.Helper()
	s := &series{bench: dated(seed), disk: &disk{data: make([]byte, block.ChunkBytes+block.Size)}, was: map[ID][]byte{}}
	r := rand.New(rand.NewPCG(seed, 2))
	for i := range backups {
		s.next(t, i == 0 || r.IntN(3) > 0)
	}
	return s
}

// next changes a block of the first chunk, and makes a backup. Unless that is incremental, it stores all again.
func (s *series) next(t *testing.T, incremental bool) *Manifest {
	t.Helper()
	n := len(s.made)
	s.disk.write(rand.New(rand.NewPCG(1, 1)), 0)
	s.disk.data[n*block.Size], s.disk.data[block.ChunkBytes], s.disk.changed[n] = byte(n+1), 7, true
	var base *Manifest
	if incremental && n > 0 {
		base = s.made[n-1]
	}
	m := s.skewed(t, s.disk, base, clocks{}, false)
	s.made, s.was[m.ID] = append(s.made, m), slices.Clone(s.disk.data)
	return m
}

func (s *series) wantWhole(t *testing.T, when string, all ...*Manifest) {
	t.Helper()
	for _, m := range all {
		_, err := s.Manifest(t.Context(), Entry{Volume: m.Volume, ID: m.ID, Taken: m.Taken})
		var got []byte
		if err == nil {
			got, err = s.restored(t, m)
		}
		if err != nil || !bytes.Equal(got, s.was[m.ID]) {
			t.Fatalf("%s, the good backup %d is destroyed: %v", when, slices.Index(s.made, m), err)
		}
	}
}

func (s *series) prune(t *testing.T, later time.Duration, text string) (Pruned, error) {
	s.time = s.time.Add(later)
	return s.Prune(t.Context(), s.volume, keep(t, text))
}

func (s *series) mustPruneAs(t *testing.T, later time.Duration, text string) Pruned {
	t.Helper()
	out, err := s.prune(t, later, text)
	if err != nil {
		t.Fatal(err)
	}
	return out
}

func (s *series) put(t *testing.T, name string, p []byte) {
	t.Helper()
	if err := s.bucket.Put(t.Context(), name, p); err != nil {
		t.Fatal(err)
	}
}

// TestDamageDisplacesNothing: whatever is wrong with the newest backup, the good one before it stays.
func TestDamageDisplacesNothing(t *testing.T) {
	for what, harm := range map[string]func(s *series, object string, p []byte){
		"lost object":  func(s *series, object string, _ []byte) { s.lose(t, object) },
		"empty object": func(s *series, object string, _ []byte) { s.put(t, object, nil) },
		"long object":  func(s *series, object string, p []byte) { s.put(t, object, append(p, 0)) },
		"rotten object": func(s *series, object string, p []byte) {
			s.put(t, object, make([]byte, len(p)))
		},
		"lost table": func(s *series, _ string, _ []byte) { s.lose(t, tableName(s.volume, s.made[2].ID, 0)) },
		"newer format": func(s *series, _ string, _ []byte) {
			newer := *s.made[2]
			newer.Format++
			s.forge(t, &newer)
		},
	} {
		t.Run(what, func(t *testing.T) {
			s := newSeries(t, 1, 3)
			object := objectName(s.volume, 0, s.made[2].ID)
			p, err := s.bucket.Get(t.Context(), object, 0, maxStored)
			if err != nil {
				t.Fatal(err)
			}
			harm(s, object, p)
			_, first := s.prune(t, 0, "1d")
			for range 2 {
				_, _ = s.prune(t, 2*day, "1d") // may name the damage again
			}
			s.wantWhole(t, "with a "+what, s.made[1])
			s.wantListed(t, s.made[1:]...)
			if first == nil || !strings.Contains(first.Error(), s.made[2].ID.Short()) {
				t.Errorf("a %s is not named: %v", what, first)
			}
			if _, err := s.Remove(t.Context(), s.volume,
				Removal{Backups: []ID{s.made[1].ID}}); !errors.Is(err, block.Corrupt) {
				t.Errorf("with a %s, the last good backup is removed: %v", what, err)
			}
			if what != "newer format" { // a damaged backup ends like any other
				last := s.next(t, false)
				s.pruneTwice(t)
				s.wantListed(t, last)
			}
		})
	}
}

// liar is a bucket that answers one request wrongly, but in good form.
type liar struct {
	tier.Bucket
	left atomic.Int64
	// half makes an answer lack its second half instead of everything.
	half bool
}

func cut[T any](b *liar, all []T) []T {
	switch {
	case b.left.Add(-1) != -1:
		return all
	case b.half:
		return all[:len(all)/2]
	}
	return nil
}

func (b *liar) List(ctx context.Context, folder string, each func(tier.Item) bool) error {
	var all []tier.Item
	err := b.Bucket.List(ctx, folder, func(item tier.Item) bool { all = append(all, item); return true })
	for _, item := range cut(b, all) {
		each(item)
	}
	return err
}

func (b *liar) Next(ctx context.Context, folder, after string, max int) ([]string, error) {
	all, err := b.Bucket.Next(ctx, folder, after, max)
	return cut(b, all), err
}

func (b *liar) Get(ctx context.Context, name string, off, n int64) ([]byte, error) {
	p, err := b.Bucket.Get(ctx, name, off, n)
	if p = cut(b, p); p == nil && err == nil {
		err = block.Errorf(block.NotFound, "there is no such object")
	}
	return p, err
}

func (b *liar) Put(ctx context.Context, name string, p []byte) error {
	if b.left.Add(-1) == -1 {
		return nil
	}
	return b.Bucket.Put(ctx, name, p)
}

func (b *liar) Delete(ctx context.Context, name string) error {
	if b.left.Add(-1) == -1 {
		return nil
	}
	return b.Bucket.Delete(ctx, name)
}

// fork returns a series with a copy of the store, in which each object has the time that it had.
func (s *series) fork(t *testing.T) *series {
	t.Helper()
	c := &series{dated(0), s.disk, s.made, s.was}
	c.volume = s.volume
	var walk func(folder string)
	walk = func(folder string) {
		err := s.bucket.List(t.Context(), folder, func(item tier.Item) bool {
			if strings.HasSuffix(item.Name, "/") {
				walk(item.Name)
				return true
			}
			p, err := s.bucket.Get(t.Context(), item.Name, 0, item.Size)
			c.time = item.Stored
			c.put(t, item.Name, p)
			return err == nil
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	walk("")
	c.time = s.time
	return c
}

// TestOneLieOrKill lets the store lie about each request of a prune or a removal in turn, and kills them before each
// change. What should stay is whole afterwards, and later prunes leave what they would have left anyway.
func TestOneLieOrKill(t *testing.T) {
	for seed := range uint64(2) {
		start := newSeries(t, seed, 4)
		start.mustPruneAs(t, 0, "3d")
		start.next(t, true)
		start.time = start.time.Add(2 * day)
		for _, act := range []func(s *series) error{
			func(s *series) error { _, err := s.prune(t, 0, "2d"); return err },
			func(s *series) error {
				_, err := s.Remove(t.Context(), s.volume, Removal{Backups: []ID{s.made[1].ID, s.made[2].ID}})
				return err
			},
		} {
			var want []string
			for _, fault := range []string{"none", "nothing", "half", "kill"} {
				for at, struck := int64(0), true; struck; at++ {
					s := start.fork(t)
					lying, mortal := &liar{Bucket: s.bucket, half: fault == "half"}, &dying{Bucket: s.bucket}
					left := &lying.left
					if s.Store.bucket = lying; fault == "kill" {
						s.Store.bucket, left = mortal, &mortal.left
					}
					left.Store(map[bool]int64{true: 1 << 40, false: at}[fault == "none"])
					err := act(s)
					struck, s.Store.bucket = left.Load() < 0, s.bucket
					when := fmt.Sprintf("seed %d, after %s at request %d (%v)", seed, fault, at, err)
					if !struck && err != nil {
						t.Fatal(when)
					}
					for range 3 {
						s.mustPruneAs(t, 2*day, "2d")
					}
					s.wantListed(t, s.made[3:]...)
					got := slices.DeleteFunc(s.bucket.Names(),
						func(name string) bool { return strings.Contains(name, removed) })
					if fault == "none" {
						s.wantWhole(t, when, s.made[3:]...)
						want = got
					}
					if !slices.Equal(got, want) {
						t.Fatalf("%s, the store has\n%v, want\n%v", when, got, want)
					}
				}
			}
		}
	}
}

// hiding is a bucket that never lists the names that contain a word.
type hiding struct {
	tier.Bucket
	word string
}

func (b hiding) List(ctx context.Context, folder string, each func(tier.Item) bool) error {
	return b.Bucket.List(ctx, folder,
		func(item tier.Item) bool { return strings.Contains(item.Name, b.word) || each(item) })
}

// TestManifestsNotListed: even if all listings of one prune lack manifests, their data stays. If they are lost
// for good, it ends, and no note says that they were removed on purpose.
func TestManifestsNotListed(t *testing.T) {
	s := newSeries(t, 1, 3)
	for _, word := range []string{manifests, Entry{ID: s.made[2].ID, Taken: s.made[2].Taken}.stamped()} {
		s := s.fork(t)
		s.Store.bucket = hiding{s.bucket, word}
		s.mustPruneAs(t, 2*day, "7d")
		s.Store.bucket = s.bucket
		s.wantWhole(t, "after listings without "+word, s.made...)
		s.mustPruneAs(t, 2*day, "7d")
		s.wantWhole(t, "after the next prune", s.made...)
		s.wantListed(t, s.made...)
	}
	s.lose(t, manifests, s.made[2].ID.String())
	for range 2 {
		s.mustPruneAs(t, 2*day, "7d")
		if notes, err := s.entries(t.Context(), s.volume, removed); err != nil || len(notes) > 0 {
			t.Errorf("the notes are %v: %v", notes, err)
		}
	}
	s.wantWhole(t, "after the newest manifest was lost", s.made[:2]...)
	for _, name := range s.bucket.Names() {
		if strings.Contains(name, "/0/") && strings.HasSuffix(name, s.made[2].ID.String()) {
			t.Errorf("%s is left", name)
		}
	}
}

// TestAddedObjects: a forged backup and a back-dated note neither hide a backup nor shorten its day of grace.
func TestAddedObjects(t *testing.T) {
	for _, age := range []time.Duration{0, 3 * day} {
		s := newSeries(t, 1, 1)
		s.mustPruneAs(t, age, "1y")
		real := s.made[0]
		s.put(t, dirOf(s.volume)+removed+Entry{ID: real.ID, Taken: s.time.Add(-9 * day)}.stamped(),
			[]byte(noteRemoved))
		s.wantListed(t, real)
		forged := *real
		forged.ID, forged.Tables, forged.Taken, forged.Sequence = block.NewUUID(), nil, real.Taken.Add(time.Second), 2
		s.forge(t, &forged)
		for range 2 {
			s.mustPruneAs(t, 11*time.Hour, "7d,4w,12m")
			s.wantWhole(t, "within a day of the forgery", real)
		}
		if m, err := s.Find(t.Context(), real.ID.Short(), forever); err != nil || m.ID != real.ID ||
			len(m.Warnings) != 1 {
			t.Errorf("the removed backup is found as %+v: %v", m, err)
		}
		within, err := ParseWithin("1w")
		if err != nil {
			t.Fatal(err)
		}
		s.time = s.time.Add(2 * day)
		if out, err := s.Prune(t.Context(), s.volume, append(keep(t, "1d"), within...)); err != nil ||
			len(out.Relisted) != 1 {
			t.Errorf("with all of a week: %+v, %v", out, err)
		}
		s.wantListed(t, real, &forged)
	}
}

// TestFindRemoved: a date finds a removed backup if it names that one, or if no other is as old. Otherwise Find says
// that it is there. A back-dated note hides nothing.
func TestFindRemoved(t *testing.T) {
	s := newSeries(t, 1, 4)
	s.mustPruneAs(t, 2*day, "7d")
	note := func(i int, ago time.Duration) {
		s.put(t, dirOf(s.volume)+removed+Entry{ID: s.made[i].ID, Taken: s.time.Add(-ago)}.stamped(),
			[]byte(noteRemoved))
	}
	note(0, 0)
	note(1, 2*day)
	note(2, 0)
	note(3, 0)
	s.wantListed(t, s.made[1], s.made[3])
	for _, c := range []struct {
		near  int
		after time.Duration
		want  int
		says  string
	}{{0, time.Hour, 0, "is removed"}, {2, 0, 2, "is removed"}, {2, time.Hour, 1, s.made[2].ID.Short()}} {
		m, err := s.Find(t.Context(), s.name, s.made[c.near].Taken.Add(c.after))
		if err != nil || m.ID != s.made[c.want].ID || !strings.Contains(strings.Join(m.Warnings, ""), c.says) {
			t.Errorf("%+v finds %+v: %v", c, m, err)
		}
	}
}

// TestPruneWithWrongClocks: a wrong date takes no other backup's place, and prune's own clock ends no day of grace.
func TestPruneWithWrongClocks(t *testing.T) {
	for _, wrong := range []time.Duration{year, -year} {
		s := newSeries(t, 1, 2)
		odd := s.skewed(t, s.disk, nil, clocks{wrong, wrong}, false)
		s.next(t, false)
		out := s.mustPruneAs(t, 0, "2d")
		s.wantListed(t, s.made[1], odd, s.made[2])
		if len(out.Warnings) != 1 || !strings.Contains(out.Warnings[0], odd.ID.Short()) {
			t.Errorf("the warnings are %q", out.Warnings)
		}
		skewed := New(s.bucket, func() time.Time { return s.time.Add(wrong) }, s.pause)
		for range 2 {
			if _, err := skewed.Prune(t.Context(), s.volume, keep(t, "1d")); err != nil {
				t.Fatal(err)
			}
		}
		s.mustPruneAs(t, time.Hour, "1d")
		s.wantWhole(t, "an hour after a prune with a wrong clock", s.made...)
		if out := s.mustPruneAs(t, day, "1d"); len(out.Erased) != 3 {
			t.Errorf("a day later, %d backups are deleted", len(out.Erased))
		}
		s.wantListed(t, s.made[2])
	}
}

// TestDryRun: a dry run changes nothing, and says what the real one then does.
func TestDryRun(t *testing.T) {
	s := newSeries(t, 3, 4)
	s.mustPruneAs(t, 0, "2d")
	s.time = s.time.Add(2 * day)
	before := s.bucket.Names()
	would, err := s.PruneAs(t.Context(), s.volume, Pruning{Keep: keep(t, "1d"), DryRun: true})
	if err != nil || !slices.Equal(s.bucket.Names(), before) {
		t.Fatalf("a dry run has changed the store: %v", err)
	}
	if out, err := s.PruneAs(t.Context(), s.volume, Pruning{Keep: keep(t, "1d"), Agreed: map[ID]bool{}}); err != nil ||
		len(out.Removed)+len(out.Erased) > 0 {
		t.Errorf("without agreement: %+v, %v", out, err)
	}
	s.wantWhole(t, "without agreement", s.made...)
	did := s.mustPruneAs(t, 0, "1d")
	if len(would.Removed) != 1 || len(would.Erased) != 2 || len(did.Removed) != 1 || len(did.Erased) != 2 ||
		did.Deleted == 0 || would.Deleted < did.Deleted {
		t.Errorf("it would do %+v, and did %+v", would, did)
	}
}

// TestFullAndLockedStores: a full store is pruned with Now, and a lock is named and only postpones.
func TestFullAndLockedStores(t *testing.T) {
	s := newSeries(t, 1, 3)
	last := s.next(t, false)
	s.bucket.SetFaults(tier.Faults{Locked: true})
	if _, err := s.PruneAs(t.Context(), s.volume,
		Pruning{Keep: keep(t, "3d"), Now: true}); !errors.Is(err, tier.ErrLocked) {
		t.Errorf("in a locked store: %v", err)
	}
	s.wantWhole(t, "in a locked store", s.made...)
	s.bucket.SetFaults(tier.Faults{Full: true})
	if _, err := s.prune(t, 0, "1d"); !errors.Is(err, block.NoSpace) || !strings.Contains(err.Error(), "--now") {
		t.Errorf("in a full store: %v", err)
	}
	s.wantWhole(t, "in a full store", s.made...)
	if _, err := s.PruneAs(t.Context(), s.volume, Pruning{Keep: keep(t, "1d"), Now: true}); err != nil {
		t.Fatal(err)
	}
	s.wantWhole(t, "after making room", last)
	for _, name := range s.bucket.Names() {
		if !strings.Contains(name, last.ID.String()) && !strings.Contains(name, clockDir) {
			t.Errorf("%s is left", name)
		}
	}
}

// TestRemove removes backups in each order. The others stay whole, and in the end nothing is left.
func TestRemove(t *testing.T) {
	for _, order := range [][]int{{0, 1, 2}, {2, 1, 0}, {1, 2, 0}, {1, 0, 2}} {
		s := newSeries(t, 0, 1)
		s.next(t, true)
		s.next(t, true)
		left := slices.Clone(s.made)
		for _, i := range order {
			if out, err := s.Remove(t.Context(), s.volume, Removal{Backups: []ID{s.made[i].ID}}); err != nil ||
				len(out.Erased) != 1 {
				t.Fatalf("%v: %+v, %v", order, out, err)
			}
			left = slices.DeleteFunc(left, func(m *Manifest) bool { return m == s.made[i] })
			s.wantListed(t, left...)
			s.wantWhole(t, fmt.Sprint("after removing ", i), left...)
		}
		s.mustPruneAs(t, 2*day, "1d")
		names := s.bucket.Names()
		if !slices.ContainsFunc(names,
			func(name string) bool { return strings.Contains(name, s.made[2].ID.String()) }) ||
			slices.ContainsFunc(names, func(name string) bool { return !strings.Contains(name, removed) }) {
			t.Errorf("%v: want only notes, with that of the newest backup: %v", order, names)
		}
		if err := s.Forget(t.Context(), s.volume); err != nil || len(s.bucket.Names()) > 0 {
			t.Errorf("%v are left: %v", s.bucket.Names(), err)
		}
	}
}

// meddling is a disk that calls a function when it is first read.
type meddling struct {
	*disk
	meddle func()
}

func (d meddling) Read(ctx context.Context, p []byte, off int64) error {
	d.meddle()
	return d.disk.Read(ctx, p, off)
}

// TestRemoveBesideBackup: a backup whose base is removed is either refused before it stores anything, or whole.
func TestRemoveBesideBackup(t *testing.T) {
	s := newSeries(t, 1, 2)
	base := s.made[1]
	m := &Manifest{ID: block.NewUUID(), Volume: s.volume, Name: s.name, SizeBytes: base.SizeBytes, Taken: s.time}
	s.was[m.ID] = s.was[base.ID]
	err := s.Begin(t.Context(), s.volume, m.ID, base)
	if err == nil {
		err = s.Write(t.Context(), m, base, meddling{s.disk, func() {
			out, err := s.Remove(t.Context(), s.volume, Removal{Backups: []ID{s.made[0].ID, base.ID}, Leftovers: true})
			if err != nil || out.Running != 1 {
				t.Errorf("%+v, %v", out, err)
			}
		}}, func(int64, int64) {})
	}
	if err != nil {
		t.Fatal(err)
	}
	s.wantWhole(t, "after its base was removed", m)
	if _, err := s.backup(t, s.disk, base); err == nil || !strings.Contains(err.Error(), "was removed") {
		t.Errorf("a backup on a removed base: %v", err)
	}
	if _, err := s.Remove(t.Context(), s.volume, Removal{Backups: []ID{m.ID}, Force: true}); err != nil {
		t.Fatal(err)
	}
	if err := s.Forget(t.Context(), s.volume); err != nil || len(s.bucket.Names()) > 0 {
		t.Errorf("%v are left: %v", s.bucket.Names(), err)
	}
}

// FuzzKeep: a policy is refused, or its words mean the same again.
func FuzzKeep(f *testing.F) {
	for _, text := range []string{"7d,4w,12m", "6 months", "1mo, 2H", "99999999999999999999d", ""} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		k, err := ParseKeep(text)
		if err != nil {
			return
		}
		if again, err := ParseKeep(k.String()); err != nil || !slices.Equal(k, again) {
			t.Errorf("%q is %q, and that is %q: %v", text, k, again, err)
		}
	})
}
