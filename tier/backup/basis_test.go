package backup

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/tier"
)

// fill overwrites blocks with a byte, and notes that nothing else has changed.
func (d *disk) fill(from, to int, with byte) {
	d.changed = make([]bool, len(d.data)/block.Size+1)
	for i := from; i < to; i++ {
		copy(d.data[i*block.Size:], bytes.Repeat([]byte{with}, block.Size))
		d.changed[i] = true
	}
}

// sizeless is a bucket that lists each object with one byte.
type sizeless struct{ tier.Bucket }

func (b sizeless) List(ctx context.Context, folder string, each func(tier.Item) bool) error {
	return b.Bucket.List(ctx, folder, func(item tier.Item) bool { item.Size = 1; return each(item) })
}

// TestUnusableObjects: a backup builds on nothing that is cut, too long or archived, and says so (O3). A listing
// with wrong sizes costs nothing.
func TestUnusableObjects(t *testing.T) {
	resize := func(by int) func(*bench, string) error {
		return func(b *bench, name string) error {
			p, err := b.bucket.Get(t.Context(), name, 0, maxStored)
			return errors.Join(err, b.bucket.Put(t.Context(), name, append(p, 0)[:max(0, len(p)+by)]))
		}
	}
	mislist := func(b *bench, _ string) error { b.Store.bucket = sizeless{b.bucket}; return nil }
	archive := func(b *bench, name string) error { b.bucket.Archive(name); return nil }
	for _, c := range []struct {
		name, says string
		table      bool
		harm       func(*bench, string) error
	}{
		{"empty", "lost or damaged", false, resize(-maxStored)},
		{"cut", "lost or damaged", false, resize(-1)},
		{"longer", "lost or damaged", false, resize(1)},
		{"archived", "archived", false, archive},
		{"cut table", "lost or damaged", true, resize(-1)},
		{"archived table", "archived", true, archive},
		{"wrong listing", "", false, mislist},
	} {
		for _, interrupted := range []bool{false, true} {
			if interrupted && c.table {
				continue
			}
			b, d := newBench(1), &disk{data: make([]byte, 5<<20)}
			d.fill(1000, 1050, 1)
			first := b.after(t, 0, d, nil, interrupted)
			name := objectName(b.volume, 0, first.ID)
			if c.table {
				name = tableName(b.volume, first.ID, 0)
			}
			if err := c.harm(b, name); err != nil {
				t.Fatal(err)
			}
			says := c.says
			if d.fill(0, 0, 0); interrupted {
				first, says = nil, ""
			}
			m := b.after(t, time.Hour, d, first, false)
			b.holds(t, m, d)
			warned := strings.Join(m.Warnings, "")
			if !strings.Contains(warned, says) || (warned == "") != (says == "") || (m.StoredBytes == 0) != (c.says == "") {
				t.Errorf("%s, interrupted %v: %d bytes were stored: %s", c.name, interrupted, m.StoredBytes, warned)
			}
		}
	}
}

// swallowing is a bucket that confirms each Put, but keeps only so many bytes of some objects, or none if that is
// negative.
type swallowing struct {
	tier.Bucket
	some  string
	bytes int
}

func (b swallowing) Put(ctx context.Context, name string, p []byte) error {
	switch {
	case !strings.Contains(name, b.some):
		return b.Bucket.Put(ctx, name, p)
	case b.bytes < 0:
		return nil
	}
	return b.Bucket.Put(ctx, name, p[:b.bytes])
}

// TestSuccessIsConfirmed: a backup fails unless the store has kept all that it has accepted (O3).
func TestSuccessIsConfirmed(t *testing.T) {
	for _, some := range []string{"/manifests/", "/table-", "/0/0-"} {
		for _, kept := range []int{-1, 0, 20} {
			b, d := newBench(1), &disk{data: make([]byte, 1<<20)}
			d.fill(0, 9, 1)
			b.Store.bucket = swallowing{b.bucket, some, kept}
			if _, err := b.backup(t, d, nil); !errors.Is(err, block.Unavailable) {
				t.Errorf("the store has kept %d bytes of %s, and the backup counts as made: %v", kept, some, err)
			}
		}
	}
}

// idle returns how many objects of a backup's first part hold no block that counts.
func (b *bench) idle(t *testing.T, m *Manifest) (n int) {
	t.Helper()
	table, err := b.table(t.Context(), m, 0)
	if err != nil {
		t.Fatal(err)
	}
	for c, objects := range table {
		seen := map[int]bool{}
		for _, o := range objects {
			got, err := b.object(t.Context(), m.Volume, block.Chunk(c), o)
			if err != nil {
				t.Fatal(err)
			}
			before := len(seen)
			for _, r := range got.Runs {
				for i := int(r.Block); i < int(r.Block)+int(r.Count); i++ {
					if block.Offset(block.Chunk(c), 0)+int64(i)*block.Size < m.SizeBytes {
						seen[i] = true
					}
				}
			}
			if len(seen) == before {
				n++
			}
		}
	}
	return n
}

// TestCoveredObjects: a table names no object that newer ones cover, alone or together.
func TestCoveredObjects(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 1))
	b, d := newBench(1), &disk{data: make([]byte, 40*block.Size)}
	var base *Manifest
	for step := range 120 {
		from := r.IntN(40)
		d.fill(from, min(40, from+1+r.IntN(1+step%13)), byte(r.IntN(4)*(1+step%60)))
		if r.IntN(8) == 0 {
			d.changed = nil
		}
		base = b.after(t, time.Hour, d, base, false)
		b.holds(t, base, d)
		if n := b.idle(t, base); n > 0 {
			t.Fatalf("step %d: %d objects hold no block that counts", step, n)
		}
	}
	d.fill(0, 40, 0)
	if m := b.after(t, time.Hour, d, base, false); len(m.Tables) > 0 || m.StoredBytes > 0 {
		t.Errorf("for a disk of zeros, %d bytes were stored, and %d tables", m.StoredBytes, len(m.Tables))
	}
}

// TestCoveredObjectsOfOlderBuilds: the next backup drops them also where nothing has changed.
func TestCoveredObjectsOfOlderBuilds(t *testing.T) {
	b, d := newBench(1), &disk{data: make([]byte, 1<<20)}
	var objects []Object
	var m *Manifest
	for with := range byte(3) {
		d.fill(0, 9, with+1)
		m = b.after(t, time.Hour, d, nil, false)
		table, err := b.table(t.Context(), m, 0)
		if err != nil {
			t.Fatal(err)
		}
		objects = append(table[0], objects...)
	}
	p := Table{objects}.encode()
	if err := b.bucket.Put(t.Context(), tableName(b.volume, m.ID, 0), p); err != nil {
		t.Fatal(err)
	}
	m.Sequence, m.Tables = 0, []TableRef{{Bytes: len(p), SHA256: sum(p)}}
	d.fill(0, 0, 0)
	next := b.after(t, time.Hour, d, m, false)
	b.holds(t, next, d)
	if was, is := b.idle(t, m), b.idle(t, next); was != 2 || is != 0 || next.StoredBytes > 0 {
		t.Errorf("%d of %d covered objects are left, and %d bytes were stored", is, was, next.StoredBytes)
	}
}

// vast is a Disk of any size that has data only at its beginning. All from zeroed on has become zero.
type vast struct {
	head   []byte
	zeroed int64 // negative: the changes are unknown
	read   atomic.Int64
}

func (d *vast) Data(_ context.Context, _, _ int64, each func(from, to int64)) error {
	each(0, int64(len(d.head)))
	return nil
}

func (d *vast) Changes(_ context.Context, _, to int64, each func(from, to int64, zero bool)) error {
	if d.zeroed < 0 {
		return block.Errorf(block.NotFound, "the snapshot is gone")
	}
	each(d.zeroed, to, true)
	return nil
}

func (d *vast) Read(_ context.Context, p []byte, off int64) error {
	if d.read.Add(int64(len(p))) > 64<<20 {
		return errors.New("zeros are being read")
	}
	clear(p)
	copy(p, d.head[min(off, int64(len(d.head))):])
	return nil
}

// TestWorkGrowsWithData: zeros are not read after a volume has grown or was trimmed, whether or not the changes are
// known. What lay beyond the end of a volume that had shrunk does not come back.
func TestWorkGrowsWithData(t *testing.T) {
	const end = 4<<20 + 9*block.Size + 512
	b, head := newBench(1), bytes.Repeat([]byte{7}, 9<<20)
	var base *Manifest
	for _, c := range []struct {
		name                     string
		size, data, zeroed, most int64
	}{
		{"the first", 9 << 20, 9 << 20, -1, 9 << 20},
		{"shrunk", end, end, end, 0},
		{"grown", maxDiskBytes, end, end, block.Size},
		{"trimmed", maxDiskBytes, 1 << 20, 1 << 20, 0},
		{"the snapshot is lost", maxDiskBytes, 64 << 10, -1, 64 << 10},
	} {
		d := &vast{head: head[:c.data], zeroed: c.zeroed}
		b.time = b.time.Add(time.Hour)
		m := &Manifest{ID: block.NewUUID(), Volume: b.volume, Name: b.name, SizeBytes: c.size, Taken: b.time}
		if err := b.Write(t.Context(), m, base, d, func(int64, int64) {}); err != nil || d.read.Load() > c.most {
			t.Fatalf("%s: %d bytes were read: %v", c.name, d.read.Load(), err)
		}
		got, content := make([]byte, min(c.size, 12<<20)), b.Open(t.Context(), m)
		if err := errors.Join(content.Load(t.Context(), got, 0), content.Close()); err != nil ||
			!bytes.Equal(got, slices.Concat(d.head, make([]byte, len(got)-len(d.head)))) {
			t.Errorf("%s: the backup is not what was there: %v", c.name, err)
		}
		base = m
	}
}

// TestLocate: a backup is lost unless it was removed on purpose or has a successor, whatever the dates say.
func TestLocate(t *testing.T) {
	b, d := newBench(1), &disk{data: make([]byte, 1<<20)}
	want := func(when string, m *Manifest, fate Fate) {
		t.Helper()
		k := Known{Volume: m.Volume, ID: m.ID, Sequence: m.Sequence, Taken: m.Taken}
		if got, _, err := b.Locate(t.Context(), k); err != nil || got != fate {
			t.Errorf("%s: fate %d, want %d: %v", when, got, fate, err)
		}
	}
	name := func(m *Manifest) string {
		return dirOf(m.Volume) + manifests + Entry{ID: m.ID, Taken: m.Taken}.stamped()
	}
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	dated := func(m *Manifest) *Manifest { return &Manifest{Volume: m.Volume, Taken: m.Taken} }
	first := b.after(t, 0, d, nil, false)
	ahead := b.after(t, 365*24*time.Hour, d, first, false)
	last := b.after(t, -364*24*time.Hour, d, ahead, false)
	want("at first", last, Kept)
	want("known by its time", dated(last), Kept)
	want("in another store", &Manifest{Volume: block.NewUUID(), ID: last.ID, Taken: last.Taken}, Bare)
	must(b.bucket.Delete(t.Context(), name(first)))
	want("known from an old etcd", first, Ended)
	want("known from an old etcd, by its time", dated(first), Ended)
	must(b.bucket.Put(t.Context(), name(last), []byte("rot")))
	want("with a damaged manifest", last, Unreadable)
	must(b.bucket.Delete(t.Context(), name(last)))
	want("without its manifest", last, Missing)
	want("without its manifest, known by its time", dated(last), Missing)
	must(b.Abandon(t.Context(), b.volume, last.ID))
	want("with a note that it is removed", last, Ended)
	empty, failed := newBench(2), ID{1}
	must(errors.Join(empty.Begin(t.Context(), b.volume, failed, last), empty.Abandon(t.Context(), b.volume, failed)))
	b = empty
	want("in a mount point, after an attempt", last, Bare)
}
