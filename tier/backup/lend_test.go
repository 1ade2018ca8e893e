package backup

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/seal"
	"firn.io/firn/tier"
)

// kin is a store with volumes that build on each other's backups.
type kin struct {
	*bench
	t   *testing.T
	was map[ID][]byte
}

const kinBlocks = 3

// newKin returns a store, and the one backup that it has.
func newKin(t *testing.T, keys ...seal.Key) (*kin, *Manifest) {
	k := &kin{dated(1), t, map[ID][]byte{}}
	if len(keys) > 0 {
		k.reopen(keys...)
	}
	return k, k.must(block.NewUUID(), nil, 0, 1, 2)
}

// derive backs up volume v, which equals base except in the given blocks.
func (k *kin) derive(s *Store, v block.VolumeID, base *Manifest, changed ...int) (*Manifest, error) {
	m := &Manifest{ID: block.NewUUID(), Volume: v, Name: "v", SizeBytes: kinBlocks * block.Size, Taken: k.time}
	d := &disk{data: make([]byte, m.SizeBytes), changed: make([]bool, kinBlocks)}
	if base != nil {
		copy(d.data, k.was[base.ID])
	}
	for _, i := range changed {
		d.changed[i] = true
		copy(blockAt(d.data, i), m.ID[:])
	}
	k.was[m.ID] = d.data
	if err := s.Begin(k.t.Context(), v, m.ID, base); err != nil {
		return nil, err
	}
	return m, s.Write(k.t.Context(), m, base, d, func(int64, int64) {})
}

func (k *kin) must(v block.VolumeID, base *Manifest, changed ...int) *Manifest {
	k.t.Helper()
	m, err := k.derive(k.Store, v, base, changed...)
	k.ok(err)
	return m
}

func (k *kin) ok(err error) {
	k.t.Helper()
	if err != nil {
		k.t.Fatal(err)
	}
}

func (k *kin) through(b tier.Bucket) *Store { return New(b, k.now, k.pause) }

func (k *kin) remove(s *Store, m *Manifest) (Pruned, error) {
	return s.Remove(k.t.Context(), m.Volume, Removal{Backups: []ID{m.ID}, Leftovers: true})
}

func (k *kin) mustRemove(m *Manifest) string {
	k.t.Helper()
	out, err := k.remove(k.Store, m)
	k.ok(err)
	return strings.Join(out.Warnings, "\n")
}

// pruneAll prunes each volume, two days later.
func (k *kin) pruneAll() (warnings string) {
	k.t.Helper()
	k.time = k.time.Add(2 * day)
	volumes, err := k.Volumes(k.t.Context())
	k.ok(err)
	for _, v := range volumes {
		out, err := k.Prune(k.t.Context(), v, keep(k.t, "1d"))
		k.ok(err)
		warnings += strings.Join(out.Warnings, "\n")
	}
	return warnings
}

func (k *kin) wantWhole(all ...*Manifest) {
	k.t.Helper()
	for _, m := range all {
		m, err := k.Lookup(k.t.Context(), m.Ref())
		k.ok(err)
		r, got := k.NewReader(m, 0), make([]byte, m.SizeBytes)
		err = r.ReadAt(k.t.Context(), got, 0)
		if r.Close(); err != nil || !bytes.Equal(got, k.was[m.ID]) {
			k.t.Fatalf("a backup is destroyed: %v", err)
		}
	}
}

// wantNoData fails if the store has any object, table, hold or guard.
func (k *kin) wantNoData() {
	k.t.Helper()
	for _, name := range k.bucket.Names() {
		if strings.Contains(name, "/0/") || strings.Contains(name, holdsDir) || strings.Contains(name, guardEntry) {
			k.t.Fatalf("%s is left, among:\n%s", name, strings.Join(k.bucket.Names(), "\n"))
		}
	}
}

// TestSharedObjectsGoWithTheLastUser removes a template, its clone and that one's clone in each order.
func TestSharedObjectsGoWithTheLastUser(t *testing.T) {
	for n, order := range [][]int{{0, 1, 2}, {0, 2, 1}, {1, 0, 2}, {1, 2, 0}, {2, 0, 1}, {2, 1, 0}} {
		k, template := newKin(t, []seal.Key{seal.NewKey()}[:n%2]...)
		clone := k.must(block.NewUUID(), template, 0)
		last := k.must(block.NewUUID(), clone)
		if template.Format != formatVersion || last.Format != formatShared || last.StoredBytes > 0 ||
			len(last.Lenders) != 2 || *last.Origin != clone.Ref() {
			t.Fatalf("an unwritten clone: %+v", last)
		}
		got, err := k.restored(t, last)
		checked, failed := k.Verify(t.Context(), []*Manifest{last}, func(int64, int64) {})
		if k.ok(errors.Join(err, failed)); !bytes.Equal(got, k.was[last.ID]) || checked[0].Err != nil {
			t.Fatalf("it is not whole: %v", checked[0].Err)
		}
		all := []*Manifest{template, clone, last}
		for i, gone := range order {
			k.pruneAll()
			for _, stays := range order[i:] {
				k.wantWhole(all[stays])
			}
			k.mustRemove(all[gone])
		}
		k.wantNoData()
	}
}

// TestOutgrownLoan: the prune of a clone frees what it has written over, although nobody prunes the template.
func TestOutgrownLoan(t *testing.T) {
	k, template := newKin(t)
	first := k.must(block.NewUUID(), template, 0)
	if said := k.mustRemove(template); !strings.Contains(said, "still use 1 object ") {
		t.Errorf("rm says %q", said)
	}
	second := k.must(first.Volume, first, 1, 2)
	if second.Format != formatVersion || *second.Origin != template.Ref() {
		t.Errorf("a backup that shares nothing: %+v", second)
	}
	_, err := k.PruneAs(t.Context(), first.Volume, Pruning{Keep: keep(t, "1d"), Now: true})
	k.ok(err)
	k.wantWhole(second)
	k.lose(t, partOf(first.Volume, 0))
	k.wantNoData()
}

// interleaved is a bucket that lets something else happen before one of its requests.
type interleaved struct {
	tier.Bucket
	mu    sync.Mutex
	left  int
	other func()
}

func (b *interleaved) step() tier.Bucket {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.left--; b.left == -1 {
		b.other()
	}
	return b.Bucket
}

func (b *interleaved) Put(ctx context.Context, name string, p []byte) error {
	return b.step().Put(ctx, name, p)
}

func (b *interleaved) Get(ctx context.Context, name string, off, n int64) ([]byte, error) {
	return b.step().Get(ctx, name, off, n)
}

func (b *interleaved) List(ctx context.Context, folder string, each func(tier.Item) bool) error {
	return b.step().List(ctx, folder, each)
}

func (b *interleaved) Delete(ctx context.Context, name string) error {
	return b.step().Delete(ctx, name)
}

// TestHoldsRaceWithRemoval runs all of one side before each request of the other. What reports success is whole.
func TestHoldsRaceWithRemoval(t *testing.T) {
	t.Parallel()
	// Each returns a function that comes to need the objects of the template.
	type user func(*Store) (*Manifest, error)
	successor := func(k *kin, template *Manifest, volume func(clone *Manifest) block.VolumeID) user {
		clone := k.must(block.NewUUID(), template, 0)
		return func(s *Store) (*Manifest, error) {
			m, err := k.derive(s, volume(clone), clone, 1)
			_, _ = k.remove(k.Store, clone)
			return m, err
		}
	}
	for name, prepare := range map[string]func(*kin, *Manifest) user{
		"pin": func(k *kin, m *Manifest) user {
			return func(s *Store) (*Manifest, error) { return m, s.Pin(k.t.Context(), m, Holder{}) }
		},
		"clone": func(k *kin, m *Manifest) user {
			return func(s *Store) (*Manifest, error) { return k.derive(s, block.NewUUID(), m, 0) }
		},
		"next backup of a clone": func(k *kin, m *Manifest) user {
			return successor(k, m, func(clone *Manifest) block.VolumeID { return clone.Volume })
		},
		"clone of a clone": func(k *kin, m *Manifest) user {
			return successor(k, m, func(clone *Manifest) block.VolumeID {
				k.must(clone.Volume, nil, 0) // the clone goes on without the template
				return block.NewUUID()
			})
		},
		"way back": func(k *kin, m *Manifest) user {
			return successor(k, m, func(*Manifest) block.VolumeID { return m.Volume })
		},
	} {
		t.Run(name, func(t *testing.T) {
			for outer := range 2 {
				succeeded := 0
				for step := 0; ; step++ {
					k, template := newKin(t)
					use := prepare(k, template)
					var m *Manifest
					var err error
					sides := []func(*Store){func(s *Store) { m, err = use(s) },
						func(s *Store) { _, _ = k.remove(s, template) }}
					b := &interleaved{Bucket: k.bucket, left: step, other: func() { sides[1-outer](k.Store) }}
					if sides[outer](k.through(b)); b.left >= 0 {
						break
					}
					if err == nil {
						succeeded++
						k.pruneAll()
						k.wantWhole(m)
					}
				}
				if succeeded == 0 {
					t.Error("it has never succeeded")
				}
			}
		})
	}
}

// TestSharingWithKills lets volumes build on each other at random, and kills backups and removals at any step.
func TestSharingWithKills(t *testing.T) {
	t.Parallel()
	for seed := range uint64(12) {
		k, first := newKin(t)
		r, mortal := rand.New(rand.NewPCG(seed, 3)), &dying{Bucket: k.bucket}
		volumes, all := []block.VolumeID{first.Volume, {1}, {2}}, []*Manifest{first}
		for range 30 {
			mortal.left.Store(r.Int64N(20))
			var err error
			switch m, n := all[r.IntN(len(all))], r.IntN(6); {
			case n == 0:
				k.pruneAll()
			case n < 3 && len(all) > 1:
				_, err = k.remove(k.through(mortal), m)
			default:
				_, err = k.derive(k.through(mortal), volumes[r.IntN(3)], m, r.IntN(kinBlocks))
			}
			if !errors.Is(err, block.Canceled) {
				k.ok(err)
			}
			found, err := k.Histories(t.Context())
			k.ok(err)
			all, _ = Manifests(slices.Concat(found...))
			k.wantWhole(all...)
		}
		k.pruneAll()
		for _, m := range all {
			k.mustRemove(m)
		}
		for _, v := range volumes {
			k.mustRemove(&Manifest{Volume: v})
		}
		for range 2 { // as for the leftovers of any killed backup
			k.pruneAll()
		}
		k.wantNoData()
	}
}

// unlisting is a bucket whose listings lack all names that contain a word.
type unlisting struct {
	tier.Bucket
	word string
}

func (b unlisting) List(ctx context.Context, folder string, each func(tier.Item) bool) error {
	return b.Bucket.List(ctx, folder,
		func(item tier.Item) bool { return strings.Contains(item.Name, b.word) || each(item) })
}

// TestSilenceFreesNothing: neither listings that lack something, nor one wrong answer, nor a damaged backup of a
// clone proves that the clone does without the template's objects.
func TestSilenceFreesNothing(t *testing.T) {
	t.Parallel()
	v := block.VolumeID{1}
	try := func(fault func(k *kin, clone *Manifest) tier.Bucket) {
		t.Helper()
		k, template := newKin(t)
		s := k.through(fault(k, k.must(v, template, 0)))
		for range 2 {
			k.time = k.time.Add(2 * day)
			_, _ = k.remove(s, template) // may refuse
		}
		k.mustRemove(template)
		if !slices.Contains(k.bucket.Names(), objectName(template.Volume, 0, template.ID)) {
			t.Fatalf("the shared object is gone, with %+v", s.bucket)
		}
	}
	for _, word := range []string{holdsDir, dirOf(v), dirOf(v) + manifests, partOf(v, 0), manifests} {
		try(func(k *kin, _ *Manifest) tier.Bucket { return unlisting{k.bucket, word} })
	}
	for _, word := range []string{manifests, tablePrefix, ""} {
		try(func(k *kin, _ *Manifest) tier.Bucket { k.lose(t, dirOf(v), word); return k.bucket })
	}
	for step, b := int64(0), (&liar{}); step == 0 || b.left.Load() < 0; step++ {
		try(func(k *kin, _ *Manifest) tier.Bucket {
			b.Bucket = k.bucket
			b.left.Store(step)
			return b
		})
	}
}

// undeleting is a bucket with keys that may only add.
type undeleting struct{ tier.Bucket }

func (undeleting) Delete(context.Context, string) error {
	return block.Errorf(block.Denied, "not allowed")
}

func TestPins(t *testing.T) {
	k, first := newKin(t)
	ctx, v, adding := t.Context(), first.Volume, k.through(undeleting{k.bucket})
	second, by := k.must(v, nil, 0), Holder{block.NewUUID(), "the standby db"}
	third := k.must(v, nil, 1)
	k.ok(errors.Join(adding.Pin(ctx, first, by), adding.Unpin(ctx, v, by.Volume), adding.Pin(ctx, first, by),
		adding.Pin(ctx, first, by), adding.Pin(ctx, second, by), adding.Unpin(ctx, v, by.Volume, first.ID),
		adding.Unpin(ctx, v, block.NewUUID())))
	if pins, err := k.Pins(ctx, v); err != nil || !slices.Equal(pins, []Pinned{{first.ID, by}}) {
		t.Fatalf("the pins are %v: %v", pins, err)
	}
	for range 2 {
		if said := k.pruneAll(); !strings.Contains(said, by.What) {
			t.Errorf("prune says %q", said)
		}
	}
	if err := k.Pin(ctx, second, by); !errors.Is(err, block.NotFound) {
		t.Errorf("a deleted backup is pinned: %v", err)
	}
	all := Removal{Backups: []ID{first.ID, third.ID}, Leftovers: true, Force: true}
	if _, err := k.Remove(ctx, v, all); !errors.Is(err, block.Busy) || !strings.Contains(err.Error(), by.What) {
		t.Errorf("a pinned backup is removed: %v", err)
	}
	all.Unpin = true
	for _, all.DryRun = range []bool{true, false} {
		k.wantWhole(first, third)
		if pins, _ := k.Pins(ctx, v); len(pins) != 1 {
			t.Errorf("the pins are %v", pins)
		}
		_, err := k.Remove(ctx, v, all)
		k.ok(err)
	}
	k.wantNoData()
}

// FuzzHold: a name is refused, or means the same when it is written again.
func FuzzHold(f *testing.F) {
	base := func(h hold) string { return strings.TrimPrefix(h.name(h.other), dirOf(h.other)+holdsDir) }
	f.Add(base(hold{holdPin, block.VolumeID{1}, ID{2}, ID{3}}))
	f.Add("loan___")
	f.Fuzz(func(t *testing.T, name string) {
		if h, ok := parseHold(name); ok {
			if again, ok := parseHold(base(h)); !ok || again != h {
				t.Errorf("%q becomes %+v", name, again)
			}
		}
	})
}

// TestLoanIsTakenAgain: a backup that was taken for dead has lost its loan, and must not end without one.
func TestLoanIsTakenAgain(t *testing.T) {
	t.Parallel()
	v := block.VolumeID{1}
	for name, disown := range map[string]func(*kin){
		"stalled for days": func(k *kin) { k.pruneAll() },
		"rm --force": func(k *kin) {
			_, err := k.Remove(k.t.Context(), v, Removal{Leftovers: true, Force: true})
			k.ok(err)
		},
		"unlisted mark": func(k *kin) {
			volumes, err := k.Volumes(k.t.Context())
			for _, v := range volumes {
				k.ok(err)
				_, err = k.through(unlisting{k.bucket, running}).Prune(k.t.Context(), v, keep(k.t, "1d"))
			}
			k.ok(err)
		},
	} {
		t.Run(name, func(t *testing.T) {
			k, template := newKin(t)
			m := &Manifest{ID: block.NewUUID(), Volume: v, Name: "v", SizeBytes: template.SizeBytes, Taken: k.time}
			k.was[m.ID] = k.was[template.ID]
			k.ok(k.Begin(t.Context(), v, m.ID, template))
			once := sync.OnceFunc(func() { disown(k) })
			k.ok(k.Write(t.Context(), m, template, &disk{data: k.was[m.ID], changed: make([]bool, kinBlocks)},
				func(int64, int64) { once() }))
			k.mustRemove(template)
			k.wantWhole(m)
			k.mustRemove(m)
			k.wantNoData()
		})
	}
}

// TestLostLoan: the next backup replaces a loan that the store has lost.
func TestLostLoan(t *testing.T) {
	k, template := newKin(t)
	first := k.must(block.NewUUID(), template, 0)
	k.lose(t, holdsDir)
	second := k.must(first.Volume, first, 1)
	k.mustRemove(template)
	k.wantWhole(first, second)
}
