package tier

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

var testCluster = block.ClusterID{1: 1}

func newStore(b Bucket, seed uint64) *Store {
	r := seeded(seed)
	return New(b, testCluster, func() [16]byte { return randomUUID(r) })
}

// checkBucket checks what every kind of bucket must do.
func checkBucket(t *testing.T, b Bucket) {
	ctx := t.Context()
	list := func(folder string) (names []string) {
		t.Helper()
		if err := b.List(ctx, folder, func(i Item) bool { names = append(names, i.Name); return true }); err != nil {
			t.Fatal(err)
		}
		slices.Sort(names)
		return names
	}
	get := func(name string, off, n int64) string {
		t.Helper()
		p, err := b.Get(ctx, name, off, n)
		if err != nil {
			t.Fatal(err)
		}
		return string(p)
	}
	put := func(name, text string) {
		t.Helper()
		if err := b.Put(ctx, name, []byte(text)); err != nil {
			t.Fatal(err)
		}
	}
	if names := list(""); len(names) > 0 {
		t.Fatalf("it is not empty: %v", names)
	}
	_, err := b.Get(ctx, "a/b/one", 0, 1)
	wantKind(t, err, block.NotFound, "")
	put("a/b/one", "0123456789")
	put("a/b/two", "")
	put("a/b-three", "3")
	put("zero", "0")
	for _, c := range []struct {
		off, n int64
		want   string
	}{{0, 10, "0123456789"}, {3, 4, "3456"}, {9, 1, "9"}, {8, 100, "89"}, {10, 5, ""}, {100, 5, ""}} {
		if got := get("a/b/one", c.off, c.n); got != c.want {
			t.Errorf("%d bytes from %d on are %q, want %q", c.n, c.off, got, c.want)
		}
	}
	if got := get("a/b/two", 0, 5); got != "" {
		t.Errorf("an empty object holds %q", got)
	}
	for folder, want := range map[string][]string{"": {"a/", "zero"}, "a/": {"a/b-three", "a/b/"},
		"a/b/": {"a/b/one", "a/b/two"}, "c/": nil} {
		if got := list(folder); !slices.Equal(got, want) {
			t.Errorf("folder %q has %v, want %v", folder, got, want)
		}
	}
	calls := 0
	if err := b.List(ctx, "", func(Item) bool { calls++; return false }); err != nil || calls != 1 {
		t.Errorf("%d calls after the first wanted no more, %v", calls, err)
	}
	for _, c := range []struct {
		dir, after string
		max        int
		want       []string
	}{
		{"a/b/", "", 10, []string{"a/b/one", "a/b/two"}}, {"a/b/", "", 1, []string{"a/b/one"}},
		{"a/b/", "a/b/one", 1, []string{"a/b/two"}},
		{"a/b/", "a/b/p", 10, []string{"a/b/two"}}, {"a/b/", "a/b/two", 10, nil}, {"c/", "", 10, nil},
	} {
		if got, err := b.Next(ctx, c.dir, c.after, c.max); err != nil || !slices.Equal(got, c.want) {
			t.Errorf("the next %d of %s after %q are %v, %v; want %v", c.max, c.dir, c.after, got, err, c.want)
		}
	}
	for range 2 {
		if err := b.Delete(ctx, "a/b/one"); err != nil {
			t.Fatal(err)
		}
		_, err = b.Get(ctx, "a/b/one", 0, 1)
		wantKind(t, err, block.NotFound, "")
	}
	if got := list("a/b/"); !slices.Equal(got, []string{"a/b/two"}) {
		t.Errorf("after a deletion there is %v", got)
	}

	over, cancel := context.WithCancel(ctx)
	cancel()
	_, err = b.Get(over, "zero", 0, 1)
	wantKind(t, err, block.Unavailable, "")
	wantKind(t, b.Put(over, "late", nil), block.Unavailable, "")
}

// checkStore checks what a store must do on every kind of bucket.
func checkStore(t *testing.T, b Bucket) {
	ctx := t.Context()
	s, other := newStore(b, 1), newStore(b, 2)
	if err := s.Check(ctx); err != nil {
		t.Fatal(err)
	}
	id, err := s.Identify(ctx, true)
	if err != nil || id == (block.StoreID{}) {
		t.Fatal(id, err)
	}
	if same, err := other.Identify(ctx, true); err != nil || same != id {
		t.Fatalf("another node is told %s, %v; want %s", same, err, id)
	}
	r := seeded(3)
	for i := range 4 {
		c := someChunk(r)
		name := fmt.Sprintf("g1/%d-%d", i, r.Uint32())
		frames, size, err := s.Put(ctx, name, c)
		if err != nil {
			t.Fatal(err)
		}
		want, _, _ := Encode(c)
		if int(size) != len(want) {
			t.Errorf("%d bytes are said to be stored, want %d", size, len(want))
		}
		data := c.Data
		for from := range frames {
			to := from + 1 + r.IntN(len(frames)-from)
			got, err := other.Read(ctx, name, frames[from:to])
			if err != nil || len(got) != to-from {
				t.Fatalf("frames %d to %d: %d, %v", from, to, len(got), err)
			}
			if all := slices.Concat(got...); !bytes.Equal(all, data[:len(all)]) {
				t.Fatalf("frames %d to %d hold other bytes than were stored", from, to)
			}
			data = data[len(got[0]):]
		}
		for range 2 {
			if err := other.Delete(ctx, name); err != nil {
				t.Fatal(err)
			}
		}
		_, err = s.Read(ctx, name, frames)
		wantKind(t, err, block.NotFound, "")
	}
	for _, name := range []string{"", "/a", "a/", "a//b", "../a", "a/..", ".a", "a b", "a\x00", "a.tmp", "é",
		identityName} {
		_, _, err := s.Put(ctx, name, someChunk(r))
		wantKind(t, err, block.Invalid, "no name of a cold object")
	}
	_, err = New(b, block.ClusterID{2: 2}, block.NewUUID).Identify(ctx, true)
	wantKind(t, err, block.Denied, "holds objects of another cluster ("+testCluster.String())
}

func TestMemory(t *testing.T) {
	checkBucket(t, NewMemory(seeded(1)))
	checkStore(t, NewMemory(seeded(1)))
}

func TestFolder(t *testing.T) {
	checkBucket(t, NewDir(vfs.NewOS(), t.TempDir()))
	checkStore(t, NewDir(vfs.NewOS(), t.TempDir()))
	checkStore(t, NewDir(withDir(t, vfs.NewSim(0), "/cold"), "/cold"))
}

// withDir returns fs with a new folder in it.
func withDir(t *testing.T, fs *vfs.Sim, dir string) *vfs.Sim {
	t.Helper()
	if err := fs.MkdirAll(dir); err != nil {
		t.Fatal(err)
	}
	return fs
}

// TestMissingFolder checks that nothing is written, and nothing counts as lost, if the folder is
// missing because its disk is not mounted.
func TestMissingFolder(t *testing.T) {
	ctx, dir := t.Context(), t.TempDir()+"/not/there"
	b := NewDir(vfs.NewOS(), dir)
	_, get := b.Get(ctx, "a", 0, 1)
	_, next := b.Next(ctx, "", "", 1)
	_, identify := newStore(b, 1).Identify(ctx, true)
	for _, err := range []error{b.Put(ctx, "a/b", []byte("b")), get, next, b.Delete(ctx, "a"), identify} {
		wantKind(t, err, block.Unavailable, dir+": there is no such folder: mount it")
	}
	for _, missing := range []bool{true, false} {
		if made, err := MakeDir(ctx, b); err != nil || made != missing {
			t.Errorf("made: %v, %v", made, err)
		}
	}
}

// TestAnotherStoreIsNoEmptyOne checks a folder whose disk is no longer mounted: nothing is stored,
// nothing counts as missing, and the store gets no new id.
func TestAnotherStoreIsNoEmptyOne(t *testing.T) {
	ctx := t.Context()
	var b Bucket = NewMemory(seeded(1))
	exchanged := &exchangedBucket{b}
	s := newStore(exchanged, 1)
	if _, err := s.Identify(ctx, true); err != nil {
		t.Fatal(err)
	}
	c := someChunk(seeded(2))
	frames, _, err := s.Put(ctx, "one", c)
	if err != nil {
		t.Fatal(err)
	}
	all := func(text string) {
		t.Helper()
		_, err := s.Read(ctx, "one", frames)
		wantKind(t, err, block.Unavailable, text)
		_, _, err = s.Put(ctx, "two", c)
		wantKind(t, err, block.Unavailable, text)
		wantKind(t, s.Delete(ctx, "one"), block.Unavailable, text)
	}
	exchanged.Bucket = NewMemory(seeded(1))
	all("the right folder is mounted")
	_, err = s.Identify(ctx, true)
	wantKind(t, err, block.Unavailable, "the right folder is mounted")
	exchanged.Bucket = NewMemory(seeded(1))
	if _, err := newStore(exchanged, 3).Identify(ctx, true); err != nil {
		t.Fatal(err)
	}
	all("this is another store")

	exchanged.Bucket = b
	if _, err := s.Read(ctx, "one", frames); err != nil {
		t.Fatal(err)
	}
	if _, err := s.Read(ctx, "never", frames); block.KindOf(err) != block.NotFound {
		t.Fatal(err)
	}
}

// TestDamagedIdentity checks that a damaged id is never read as another id.
func TestDamagedIdentity(t *testing.T) {
	m := NewMemory(seeded(1))
	s := newStore(m, 1)
	if _, err := s.Identify(t.Context(), true); err != nil {
		t.Fatal(err)
	}
	m.SetFaults(Faults{Wrong: 1})
	for range 100 {
		_, err := s.Identify(t.Context(), true)
		wantKind(t, err, block.Corrupt, "is not the id of a store")
	}
	m.SetFaults(Faults{Short: 1})
	_, err := s.Identify(t.Context(), true)
	wantKind(t, err, block.Corrupt, "is not the id of a store")
}

// TestHiddenIdentity checks that a store with objects never gets a new id, even if its own is
// reported as missing, and that one false report does no harm.
func TestHiddenIdentity(t *testing.T) {
	ctx := t.Context()
	b := &hidingBucket{Bucket: NewMemory(seeded(1))}
	s := newStore(b, 1)
	id, err := s.Identify(ctx, true)
	if err != nil {
		t.Fatal(err)
	}
	b.hides = 1
	if again, err := newStore(b, 2).Identify(ctx, true); err != nil || again != id {
		t.Errorf("after one false answer the id is %v, %v; want %v", again, err, id)
	}
	b.hides = 1
	_, err = newStore(b, 3).Identify(ctx, false)
	wantKind(t, err, block.Unavailable, "their store's id too")
	if _, _, err := s.Put(ctx, "1/one", someChunk(seeded(2))); err != nil {
		t.Fatal(err)
	}
	b.hides = 100
	_, err = newStore(b, 4).Identify(ctx, true)
	wantKind(t, err, block.Unavailable, "has objects of this cluster, but not their store's id")
	b.hides = 0
	if again, err := newStore(b, 5).Identify(ctx, true); err != nil || again != id {
		t.Errorf("the id is %v, %v; want %v", again, err, id)
	}
}

// hidingBucket reports the id of the store as missing for the next hides reads.
type hidingBucket struct {
	Bucket
	hides int
}

func (b *hidingBucket) Get(ctx context.Context, name string, off, n int64) ([]byte, error) {
	if b.hides > 0 && strings.HasSuffix(name, identityName) {
		b.hides--
		return nil, block.Errorf(block.NotFound, "there is no such object")
	}
	return b.Bucket.Get(ctx, name, off, n)
}

// TestHeir checks that a store takes the objects that it lacks from the one before, and leaves that
// as it is.
func TestHeir(t *testing.T) {
	ctx := t.Context()
	old, b := NewMemory(seeded(1)), NewMemory(seeded(2))
	s := newStore(old, 1)
	was, err := s.Identify(ctx, true)
	if err != nil {
		t.Fatal(err)
	}
	c := someChunk(seeded(2))
	frames, _, err := s.Put(ctx, "1/one", c)
	if err == nil {
		_, _, err = s.Put(ctx, "1/two", c)
	}
	if err == nil {
		err = s.Claim(ctx, block.StoreClaim{ID: "old"})
	}
	if err != nil {
		t.Fatal(err)
	}
	before := old.Names()
	h := NewMigrating(b, old, testCluster, block.NewUUID)
	id, err := h.Identify(ctx, true)
	if err != nil || id == was {
		t.Fatalf("its id is %v, %v, like that of the old one", id, err)
	}
	if former, err := h.Former(ctx); err != nil || former != was {
		t.Errorf("the former id is %v, %v; want %v", former, err, was)
	}
	_, err = h.Claimed(ctx)
	wantKind(t, err, block.NotFound, "")
	got, err := h.Read(ctx, "1/one", frames)
	if err != nil || !bytes.Equal(slices.Concat(got...), c.Data) {
		t.Fatalf("an object of the old store reads wrong: %v", err)
	}
	if err := cmp.Or(h.Adopt(ctx, "1/two"), h.Delete(ctx, "1/one")); err != nil {
		t.Fatal(err)
	}
	wantKind(t, h.Adopt(ctx, "1/three"), block.NotFound, "")
	if !slices.Equal(old.Names(), before) {
		t.Errorf("the old store has changed: %v", old.Names())
	}
	got, err = newStore(b, 3).Read(ctx, "1/two", frames)
	if err != nil || !bytes.Equal(slices.Concat(got...), c.Data) {
		t.Errorf("without the old store, an object reads wrong: %v", err)
	}
}

type exchangedBucket struct{ Bucket }

func TestFaultsAreSeen(t *testing.T) {
	run := func(seed uint64) (history []string) {
		ctx := context.Background()
		m := NewMemory(seeded(seed))
		s := newStore(m, seed)
		note := func(err error) { history = append(history, fmt.Sprint(err)) }
		_, err := s.Identify(ctx, true)
		note(err)
		m.SetFaults(Faults{Lost: 0.2, Short: 0.2, Wrong: 0.2})
		r := seeded(seed)
		for i := range 20 {
			name, c := fmt.Sprint(i), someChunk(r)
			frames, _, err := s.Put(ctx, name, c)
			if note(err); err != nil {
				continue
			}
			for range 5 {
				got, err := s.Read(ctx, name, frames)
				if note(err); err == nil && !bytes.Equal(slices.Concat(got...), c.Data) {
					t.Fatal("wrong bytes were taken for right ones")
				}
			}
			note(s.Delete(ctx, name))
		}
		if m.Reused() != "" {
			t.Error("a name was used twice", m.Reused())
		}
		note(m.Put(ctx, "x", nil))
		note(m.Put(ctx, "x", nil))
		if m.Reused() != "x" {
			t.Error("nobody saw that a name was used twice")
		}
		m.SetFaults(Faults{Away: true})
		wantKind(t, s.Check(ctx), block.Unavailable, "is away")
		return append(history, m.Names()...)
	}
	one := run(1)
	if !reflect.DeepEqual(one, run(1)) {
		t.Error("one seed gave two histories")
	}
	if !slices.Contains(one, "<nil>") || !slices.Contains(one, "the simulated bucket: the answer was lost") {
		t.Error("nothing worked, or nothing went wrong", one)
	}
}

// TestFolderCrashes checks the state after a crash. If Put returned, the object must exist. If not,
// it must exist completely or not at all. List must name it only if it can be read.
func TestFolderCrashes(t *testing.T) {
	ctx := t.Context()
	powerOff := errors.New("the power is off")
	for at := 0; ; at++ {
		fs, r := withDir(t, vfs.NewSim(0), "/srv/cold"), rand.New(rand.NewPCG(uint64(at), 2))
		b := NewDir(fs, "/srv/cold")
		if err := b.Put(ctx, "old", []byte("old")); err != nil {
			t.Fatal(err)
		}
		calls := 0
		fs.SetRule(func(vfs.Call) error {
			if calls++; calls > at {
				fs.Kill(powerOff)
				return powerOff
			}
			return nil
		})
		want := someBlocks(r, 3)
		err := b.Put(ctx, "a/b/new", want)
		after := NewDir(fs.Crash(r), "/srv/cold")
		if got, err := after.Get(ctx, "old", 0, 10); err != nil || string(got) != "old" {
			t.Fatalf("crash %d: the old object is %q, %v", at, got, err)
		}
		got, missing := after.Get(ctx, "a/b/new", 0, int64(len(want))+1)
		if missing == nil && !bytes.Equal(got, want) || err == nil && missing != nil {
			t.Fatalf("crash %d: Put said %v, and there are %d bytes, %v", at, err, len(got), missing)
		}
		listed := false
		if err := after.List(ctx, "a/b/", func(Item) bool { listed = true; return true }); err != nil ||
			listed != (missing == nil) {
			t.Fatalf("crash %d: listed is %v (%v), and Get says %v", at, listed, err, missing)
		}
		if err := after.Delete(ctx, "a/b/new"); err != nil {
			t.Fatal(err)
		}
		if left, err := after.Next(ctx, "a/b/", "", 1); err != nil || len(left) > 0 {
			t.Fatalf("crash %d: %v is left, %v", at, left, err)
		}
		if err == nil {
			return
		}
	}
}

func TestFolderThatHangs(t *testing.T) {
	fs := withDir(t, vfs.NewSim(0), "/cold")
	b := NewDir(fs, "/cold")
	if err := b.Put(t.Context(), "a", []byte("a")); err != nil {
		t.Fatal(err)
	}
	release := fs.Stall()
	ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
	defer cancel()
	for range dirCalls + 1 {
		_, err := b.Get(ctx, "a", 0, 1)
		wantKind(t, err, block.Unavailable, "does not answer")
	}
	release()
	if got, err := b.Get(t.Context(), "a", 0, 1); err != nil || string(got) != "a" {
		t.Fatal(got, err)
	}
}

func TestFolderThatIsFull(t *testing.T) {
	b := NewDir(withDir(t, vfs.NewSim(1<<20), "/cold"), "/cold")
	wantKind(t, b.Put(t.Context(), "a", make([]byte, 2<<20)), block.Unavailable, "full")
	if err := b.Put(t.Context(), "b", make([]byte, 1<<19)); err != nil {
		t.Fatal("what did not fit still takes room:", err)
	}
}

// TestDamage checks that data damaged in transit are read again later, and that data damaged in the
// store are reported as such.
func TestDamage(t *testing.T) {
	ctx := t.Context()
	m := NewMemory(seeded(1))
	s := newStore(m, 1)
	if _, err := s.Identify(ctx, true); err != nil {
		t.Fatal(err)
	}
	frames, _, err := s.Put(ctx, "one", someChunk(seeded(2)))
	if err != nil {
		t.Fatal(err)
	}
	for _, f := range []Faults{{Wrong: 1}, {Short: 1}} {
		m.SetFaults(f)
		_, err := s.Read(ctx, "one", frames)
		wantKind(t, err, block.Unavailable, "")
	}
	m.SetFaults(Faults{})
	path := s.dir() + "one"
	for _, damage := range []func([]byte) []byte{
		func(p []byte) []byte { p[100] ^= 1; return p },
		func(p []byte) []byte { return p[:50] },
	} {
		m.objects[path] = damage(m.objects[path])
		_, err := s.Read(ctx, "one", frames)
		wantKind(t, err, block.Corrupt, "one")
	}
	names, err := s.List(ctx, "", "", 10)
	if err != nil || !slices.Equal(names, []string{"one", identityName}) {
		t.Errorf("listed are %v, %v", names, err)
	}
	_, err = s.Owner(ctx, "one")
	wantKind(t, err, block.Corrupt, "")
}

// TestOwner checks that an object shows which volume it belongs to.
func TestOwner(t *testing.T) {
	ctx := t.Context()
	s, c := newStore(NewMemory(seeded(1)), 1), someChunk(seeded(2))
	c.Cluster = testCluster
	if _, _, err := s.Put(ctx, "7/one", c); err != nil {
		t.Fatal(err)
	}
	if id, err := s.Owner(ctx, "7/one"); err != nil || id != c.Volume {
		t.Errorf("%v, %v; want %v", id, err, c.Volume)
	}
	if names, err := s.Dirs(ctx); err != nil || !slices.Equal(names, []string{"7/"}) {
		t.Errorf("folders: %v, %v", names, err)
	}
	c.Cluster = block.ClusterID{2: 2}
	if _, _, err := s.Put(ctx, "7/two", c); err != nil {
		t.Fatal(err)
	}
	_, err := s.Owner(ctx, "7/two")
	wantKind(t, err, block.Corrupt, "of the cluster")
	_, err = s.Owner(ctx, "7/three")
	wantKind(t, err, block.NotFound, "")
}
