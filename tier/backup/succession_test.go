package backup

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/block"
)

const (
	day  = 24 * time.Hour
	year = 365 * day
)

var forever = time.Unix(1<<40, 0)

// dated returns a bench whose store dates its objects, by a clock that is always right.
func dated(seed uint64) *bench {
	b := newBench(seed)
	b.bucket.SetClock(func() time.Time { return b.time })
	return b
}

// clocks says how wrong the clocks are during a backup.
type clocks struct{ gateway, command time.Duration }

// skewed makes a backup a day later. With old, its manifest is that of a build without sequence numbers.
func (b *bench) skewed(t *testing.T, d *disk, base *Manifest, wrong clocks, old bool) *Manifest {
	t.Helper()
	b.time = b.time.Add(day)
	s := New(b.bucket, func() time.Time { return b.time.Add(wrong.command) }, b.pause)
	m := &Manifest{ID: block.NewUUID(), Volume: b.volume, Name: b.name, SizeBytes: int64(len(d.data)),
		Taken: b.time.Add(wrong.gateway)}
	err := s.Begin(t.Context(), b.volume, m.ID, base)
	if err == nil {
		err = s.Write(t.Context(), m, base, d, func(int64, int64) {})
	}
	if err != nil {
		t.Fatal(err)
	}
	if old {
		m.Sequence, m.Follows = 0, nil
		b.forge(t, m)
	}
	return m
}

// forge puts a manifest into the store.
func (b *bench) forge(t *testing.T, m *Manifest) {
	t.Helper()
	p, err := m.encode()
	if err == nil {
		err = b.bucket.Put(t.Context(), dirOf(m.Volume)+manifests+Entry{ID: m.ID, Taken: m.Taken}.stamped(), p)
	}
	if err != nil {
		t.Fatal(err)
	}
}

// lose deletes the objects whose names contain all the words.
func (b *bench) lose(t *testing.T, words ...string) {
	t.Helper()
	for _, name := range b.bucket.Names() {
		if !slices.ContainsFunc(words, func(w string) bool { return !strings.Contains(name, w) }) {
			if err := b.bucket.Delete(t.Context(), name); err != nil {
				t.Fatal(err)
			}
		}
	}
}

func (b *bench) wantListed(t *testing.T, want ...*Manifest) []Entry {
	t.Helper()
	all, err := b.Backups(t.Context(), b.volume)
	if err != nil || !slices.EqualFunc(all, want, func(e Entry, m *Manifest) bool { return e.ID == m.ID }) {
		var places []int
		for _, e := range all {
			places = append(places, slices.IndexFunc(want, func(m *Manifest) bool { return m.ID == e.ID }))
		}
		t.Fatalf("of %d backups, these are listed, in this order: %v, %v", len(want), places, err)
	}
	return all
}

// TestOneWrongClock: whichever backup has a wrong date, and whichever build made it, the order stays, the date is
// named, and a date finds the backup that was the newest then.
func TestOneWrongClock(t *testing.T) {
	t.Parallel()
	const backups = 4
	for _, builds := range []string{"nnnn", "oooo", "oonn", "nnoo", "onon"} {
		for _, wrong := range []clocks{{year, 0}, {-year, 0}, {year, year}, {-year, -year}, {0, year}, {0, -year},
			{36 * time.Hour, 0}, {-36 * time.Hour, 0}} {
			for at := range backups {
				t.Run(fmt.Sprint(builds, wrong, at), func(t *testing.T) {
					b, d := dated(1), &disk{data: make([]byte, block.Size)}
					var made []*Manifest
					var times []time.Time
					var base *Manifest
					for i := range backups {
						d.write(rand.New(rand.NewPCG(1, 1)), 0)
						base = b.skewed(t, d, base, map[bool]clocks{true: wrong}[i == at], builds[i] == 'o')
						made, times = append(made, base), append(times, b.time)
					}
					all := b.wantListed(t, made...)
					unnoticed := wrong.gateway == 0 || wrong.gateway < 0 && at == 0
					for i, e := range all {
						if (e.Doubt != "") != (i == at && !unnoticed) {
							t.Errorf("the doubt about backup %d is %q", i, e.Doubt)
						}
						for _, until := range []time.Time{times[i].Add(time.Hour), e.Taken} {
							if m, err := b.Find(t.Context(), "vm1", until); err != nil || m.ID != e.ID {
								t.Errorf("%v does not find backup %d: %v", until, i, err)
							}
						}
					}
					m, err := b.Find(t.Context(), "vm1", forever)
					if err != nil || m.ID != base.ID || (len(m.Warnings) == 0) != unnoticed {
						t.Errorf("the newest is %+v: %v", m, err)
					}
				})
			}
		}
	}
}

// TestOrderWithoutWitnesses: the store has no times and the marks are gone. Backups of an older build are then
// ordered by their tables, and numbered ones need nothing, not even the manifests between them.
func TestOrderWithoutWitnesses(t *testing.T) {
	b, d := newBench(1), &disk{data: make([]byte, 5<<20)}
	d.data[0] = 1
	ahead := b.skewed(t, d, nil, clocks{year, year}, true)
	d.data[4<<20] = 1
	second := b.skewed(t, d, ahead, clocks{}, true)
	b.lose(t, running)
	b.wantListed(t, ahead, second)
	full := b.skewed(t, d, nil, clocks{-year, -year}, false)
	lost := b.skewed(t, d, nil, clocks{}, false)
	behind := b.skewed(t, d, nil, clocks{-2 * year, -2 * year}, false)
	b.lose(t, running)
	b.lose(t, manifests, lost.ID.String())
	b.wantListed(t, ahead, second, full, behind)
}

// TestHighestSequence: a manifest that claims the highest number does not stay the newest.
func TestHighestSequence(t *testing.T) {
	b, d := dated(1), &disk{data: make([]byte, 64<<10)}
	first := b.skewed(t, d, nil, clocks{}, false)
	forged := *first
	forged.ID, forged.Sequence, forged.Taken = block.NewUUID(), 1<<64-1, b.time.Add(year)
	b.forge(t, &forged)
	second := b.skewed(t, d, first, clocks{}, false)
	b.wantListed(t, first, &forged, second, b.skewed(t, d, second, clocks{-year, 0}, false))
}

// TestFindByID: short ids of backups and volumes are taken, and a name wins over an id.
func TestFindByID(t *testing.T) {
	b, d := dated(1), &disk{data: make([]byte, 64<<10)}
	first := b.skewed(t, d, nil, clocks{}, false)
	second := b.skewed(t, d, first, clocks{}, false)
	b.volume, b.name = block.NewUUID(), second.ID.Short()
	other := b.skewed(t, d, nil, clocks{}, false)
	for text, want := range map[string]*Manifest{first.ID.Short(): first, strings.ToUpper(first.ID.String()): first,
		first.Volume.String()[:shortID]: second, second.ID.Short(): other, second.ID.String(): second} {
		if m, err := b.Find(t.Context(), text, forever); err != nil || m.ID != want.ID {
			t.Errorf("%s finds %+v: %v", text, m, err)
		}
	}
	if m, err := b.Find(t.Context(), first.ID.Short()[:3], forever); err == nil {
		t.Errorf("three digits find %+v", m)
	}
}
