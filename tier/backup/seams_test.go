package backup

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/tier"
)

// TestClockAheadForNights: the one clock of gateway, command and store was ahead for many nights. The backups after
// them still count as one for each day.
func TestClockAheadForNights(t *testing.T) {
	b, d := dated(1), &disk{data: make([]byte, block.Size)}
	b.time = b.time.Add(year)
	for range 5 {
		b.skewed(t, d, nil, clocks{}, false)
	}
	b.time = b.time.Add(-year)
	var made []*Manifest
	for range 4 {
		made = append(made, b.skewed(t, d, nil, clocks{}, false))
		out, err := b.Prune(t.Context(), b.volume, keep(t, "5d"))
		if err != nil || slices.ContainsFunc(made, func(m *Manifest) bool { return has(out.Removed, m.ID) }) {
			t.Fatalf("after %d nights with the right clock, %v are removed: %v", len(made), out.Removed, err)
		}
	}
}

// TestClockBehindForBackupAndPrune: yesterday's backup stays, although its date seems to be the wrong one.
func TestClockBehindForBackupAndPrune(t *testing.T) {
	b, d := dated(1), &disk{data: make([]byte, block.Size)}
	first := b.skewed(t, d, nil, clocks{}, false)
	b.time = b.time.Add(-year)
	second := b.skewed(t, d, first, clocks{}, false)
	if _, err := b.PruneAs(t.Context(), b.volume, Pruning{Keep: keep(t, "7d"), Now: true}); err != nil {
		t.Fatal(err)
	}
	b.wantListed(t, first, second)
}

// TestHighestSequenceAfterRemoval: a forged manifest does not become the newest when the backup after it goes.
func TestHighestSequenceAfterRemoval(t *testing.T) {
	b, d := newBench(1), &disk{data: make([]byte, block.Size)}
	first := b.skewed(t, d, nil, clocks{}, false)
	forged := *first
	forged.ID, forged.Sequence, forged.Taken = block.NewUUID(), 1<<64-1, b.time.Add(year)
	b.forge(t, &forged)
	second := b.skewed(t, d, first, clocks{}, false)
	third := b.skewed(t, d, second, clocks{}, false)
	if _, err := b.Remove(t.Context(), b.volume, Removal{Backups: []ID{second.ID}}); err != nil {
		t.Fatal(err)
	}
	if n := b.wantListed(t, first, &forged, third)[1].Manifest.Sequence; n > third.Sequence {
		t.Errorf("no backup can reach the number %d, which the cluster might be told", n)
	}
}

// TestSequenceOfTheCluster: a backup comes after the one that the cluster knows, also if the store hides that one.
func TestSequenceOfTheCluster(t *testing.T) {
	b, d := dated(1), &disk{data: make([]byte, block.Size)}
	first := b.skewed(t, d, nil, clocks{}, false)
	second := b.skewed(t, d, first, clocks{}, false)
	b.time, b.Store.bucket = b.time.Add(day), hiding{b.bucket, manifests}
	m := &Manifest{ID: block.NewUUID(), Volume: b.volume, Name: b.name, SizeBytes: block.Size, Taken: b.time,
		Sequence: second.Sequence}
	if err := b.Write(t.Context(), m, nil, d, func(int64, int64) {}); err != nil {
		t.Fatal(err)
	}
	b.Store.bucket = b.bucket
	b.wantListed(t, first, second, m)
}

// TestManifestsNeverListed: prune deletes no complete data of a volume that seems to have no backup, for however
// long. Removing all of the volume does.
func TestManifestsNeverListed(t *testing.T) {
	s := newSeries(t, 1, 2)
	for _, prunesBefore := range []int{0, 1} {
		s := s.fork(t)
		for range prunesBefore {
			s.mustPruneAs(t, 2*day, "7d")
		}
		s.Store.bucket = hiding{s.bucket, manifests}
		for range 3 {
			s.mustPruneAs(t, 2*day, "7d")
		}
		s.wantWhole(t, "after days without listed manifests", s.made...)
		s.lose(t, manifests)
		_, err := s.Remove(t.Context(), s.volume, Removal{Leftovers: true})
		if err = errors.Join(err, s.Forget(t.Context(), s.volume)); err != nil || len(s.bucket.Names()) > 0 {
			t.Errorf("%v are left: %v", s.bucket.Names(), err)
		}
	}
}

// TestRemovalsInAFullStore: objects go with the last backup that needs them, although no note tells of their own.
func TestRemovalsInAFullStore(t *testing.T) {
	s := newSeries(t, 0, 1)
	s.next(t, true)
	s.bucket.SetFaults(tier.Faults{Full: true})
	for _, m := range s.made {
		if _, err := s.Remove(t.Context(), s.volume, Removal{Backups: []ID{m.ID}}); err != nil {
			t.Fatal(err)
		}
	}
	if names := s.bucket.Names(); len(names) > 0 {
		t.Errorf("%v are left", names)
	}
}

// spied is a bucket that calls a function before each Get.
type spied struct {
	tier.Bucket
	before func(name string)
}

func (b spied) Get(ctx context.Context, name string, off, n int64) ([]byte, error) {
	b.before(name)
	return b.Bucket.Get(ctx, name, off, n)
}

// TestListBesideRemoval: a backup that is deleted between the listing and the reading of its manifest is no damage.
func TestListBesideRemoval(t *testing.T) {
	s := newSeries(t, 0, 2)
	s.Store.bucket = spied{s.bucket, func(string) { s.lose(t, manifests, s.made[0].ID.String()) }}
	s.wantListed(t, s.made[1])
}

// TestRemember: one backup asks for the history several times, and reads what older ones have stored only once.
func TestRemember(t *testing.T) {
	b, d := dated(1), &disk{data: make([]byte, block.Size)}
	d.data[0] = 1
	made := []*Manifest{b.skewed(t, d, nil, clocks{year, year}, true)}
	for range 3 {
		made = append(made, b.skewed(t, d, made[len(made)-1], clocks{}, true))
	}
	var gets atomic.Int64
	b.Store.bucket = spied{b.bucket, func(name string) {
		if strings.Contains(name, made[1].ID.String()) {
			gets.Add(1)
		}
	}}
	b.Remember()
	b.wantListed(t, made...)
	b.time = b.time.Add(time.Hour)
	b.lose(t, manifests, made[3].ID.String())
	b.wantListed(t, made[:3]...)
	if n := gets.Load(); n != 2 {
		t.Errorf("a manifest and its table took %d requests", n)
	}
}
