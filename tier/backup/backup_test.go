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

// disk is a Disk in memory that knows what has changed since the last backup.
type disk struct {
	data    []byte
	changed []bool // by block; nil: unknown
}

func (d *disk) ranges(from, to int64, has func(i int) bool, each func(from, to int64)) {
	for at := from; at < to; at += block.Size {
		if has(int(at / block.Size)) {
			each(at, at+block.Size)
		}
	}
}

func (d *disk) Data(_ context.Context, from, to int64, each func(from, to int64)) error {
	d.ranges(from, to, func(i int) bool {
		p := d.data[i*block.Size : min((i+1)*block.Size, len(d.data))]
		return !bytes.Equal(p, zeros[:len(p)])
	}, each)
	return nil
}

func (d *disk) Changes(_ context.Context, from, to int64, each func(from, to int64, zero bool)) error {
	if d.changed == nil {
		return block.Errorf(block.NotFound, "the snapshot is gone")
	}
	d.ranges(from, to, func(i int) bool { return d.changed[i] }, func(from, to int64) {
		p := d.data[from:min(to, int64(len(d.data)))]
		each(from, to, bytes.Equal(p, zeros[:len(p)]))
	})
	return nil
}

func (d *disk) Read(_ context.Context, p []byte, off int64) error {
	if copy(p, d.data[off:]) != len(p) {
		return errors.New("read beyond the end")
	}
	return nil
}

// write changes random ranges; a third of them becomes zero.
func (d *disk) write(r *rand.Rand, ranges int) {
	d.changed = make([]bool, len(d.data)/block.Size+1)
	noise := rand.NewChaCha8([32]byte{byte(r.Uint32()), byte(r.Uint32())})
	for range ranges {
		from := r.IntN(len(d.data)) / block.Size
		to := min(from+1+r.IntN(40), (len(d.data)+block.Size-1)/block.Size)
		p := d.data[from*block.Size : min(to*block.Size, len(d.data))]
		if r.IntN(3) == 0 {
			clear(p)
		} else {
			noise.Read(p) // never fails
		}
		for i := from; i < to; i++ {
			d.changed[i] = true
		}
	}
}

// bench is a store in memory with a clock that only tests move.
type bench struct {
	*Store
	bucket *tier.Memory
	time   time.Time
	volume block.VolumeID
	name   string
}

func newBench(seed uint64) *bench {
	b := &bench{name: "vm1", bucket: tier.NewMemory(rand.New(rand.NewPCG(seed, 0))), volume: block.NewUUID(),
		time: time.Date(2026, 12, 1, 3, 0, 0, 0, time.UTC)}
	b.Store = New(b.bucket, func() time.Time { return b.time },
		func(ctx context.Context, _ time.Duration) error { return ctx.Err() })
	return b
}

// backup makes a backup a day later.
func (b *bench) backup(t *testing.T, d *disk, base *Manifest) (*Manifest, error) {
	t.Helper()
	b.time = b.time.Add(24 * time.Hour)
	m := &Manifest{ID: block.NewUUID(), Volume: b.volume, Name: b.name, SizeBytes: int64(len(d.data)), Taken: b.time,
		Settings: Settings{BlockSize: 512, Replicas: 1}}
	if err := b.Begin(t.Context(), b.volume, m.ID, base); err != nil {
		return nil, err
	}
	return m, b.Write(t.Context(), m, base, d, func(int64, int64) {})
}

// restored returns the whole disk of a backup.
func (b *bench) restored(t *testing.T, m *Manifest) ([]byte, error) {
	t.Helper()
	c := b.Open(t.Context(), m)
	defer c.Close()
	p := make([]byte, c.Size())
	for off := int64(0); off < c.Size(); {
		from, to, err := c.Next(t.Context(), off)
		if err != nil {
			return nil, err
		}
		for ; from < to; from += 1 << 20 {
			if err := c.Load(t.Context(), p[from:min(from+1<<20, to)], from); err != nil {
				return nil, err
			}
		}
		off = to
	}
	return p, nil
}

// TestBackups makes chains of backups of a disk that changes, also after its snapshot was lost, with
// a store that fails now and then. Every backup must hold the disk as it was.
func TestBackups(t *testing.T) {
	for seed := range uint64(3) {
		r := rand.New(rand.NewPCG(seed, 1))
		b := newBench(seed)
		b.bucket.SetFaults(tier.Faults{Lost: 0.1, Short: 0.02, Wrong: 0.02})
		d := &disk{data: make([]byte, 9<<20+512)}
		var made []*Manifest
		var was [][]byte
		var base *Manifest
		for i := range MaxObjects + 4 {
			d.write(r, 12)
			if i == 5 {
				d.changed = nil
			}
			m, err := b.backup(t, d, base)
			if err != nil {
				t.Fatal(err)
			}
			made, was, base = append(made, m), append(was, slices.Clone(d.data)), m
		}
		b.bucket.SetFaults(tier.Faults{})
		all, bad, err := b.All(t.Context())
		if err != nil || len(bad) > 0 || len(all) != len(made) {
			t.Fatalf("%d backups of %d, %v, %v", len(all), len(made), bad, err)
		}
		for i, m := range all {
			got, err := b.restored(t, m)
			if err != nil || !bytes.Equal(got, was[i]) {
				t.Errorf("seed %d: backup %d is not what was there: %v", seed, i, err)
			}
		}
	}
}

// TestLittleIsStored: a backup stores what has changed, and nothing if nothing has, also if nobody
// knows what has changed.
func TestLittleIsStored(t *testing.T) {
	b, d := newBench(1), &disk{data: make([]byte, 24<<20)}
	r := rand.New(rand.NewPCG(1, 1))
	d.write(r, 400)
	first, err := b.backup(t, d, nil)
	if err != nil {
		t.Fatal(err)
	}
	d.write(r, 0)
	second, err := b.backup(t, d, first)
	if err != nil || second.StoredBytes > 0 {
		t.Errorf("without a change, %d bytes were stored: %v", second.StoredBytes, err)
	}
	copy(d.data[5<<20:], bytes.Repeat([]byte{7, 1, 4}, 1<<20/3))
	d.changed = nil
	third, err := b.backup(t, d, second)
	if err != nil || third.StoredBytes == 0 || third.StoredBytes > 1<<20+10_000 {
		t.Errorf("for a MiB that changed, %d bytes were stored: %v", third.StoredBytes, err)
	}
	got, err := b.restored(t, third)
	if err != nil || !bytes.Equal(got, d.data) {
		t.Errorf("it is not what was there: %v", err)
	}
}

// TestLostObjects: a backup whose object is gone or damaged fails to restore and says so, and the
// next one stores the chunk again.
func TestLostObjects(t *testing.T) {
	b, d := newBench(2), &disk{data: make([]byte, 12<<20)}
	r := rand.New(rand.NewPCG(2, 1))
	d.write(r, 200)
	first, err := b.backup(t, d, nil)
	if err != nil {
		t.Fatal(err)
	}
	name := objectName(b.volume, 1, first.ID)
	if err := b.bucket.Delete(t.Context(), name); err != nil {
		t.Fatal(err)
	}
	if _, err := b.restored(t, first); !errors.Is(err, block.Corrupt) || !strings.Contains(err.Error(), name) {
		t.Errorf("an object is gone: %v", err)
	}
	d.write(r, 3)
	second, err := b.backup(t, d, first)
	if err != nil {
		t.Fatal(err)
	}
	if got, err := b.restored(t, second); err != nil || !bytes.Equal(got, d.data) {
		t.Errorf("the backup after the loss: %v", err)
	}
	// An object of the right name and form, but with other content.
	other, err := b.bucket.Get(t.Context(), objectName(b.volume, 1, second.ID), 0, 8<<20)
	if err != nil {
		t.Fatal(err)
	}
	if err := b.bucket.Put(t.Context(), objectName(b.volume, 0, first.ID), other); err != nil {
		t.Fatal(err)
	}
	if _, err := b.restored(t, first); !errors.Is(err, block.Corrupt) {
		t.Errorf("another object has the name: %v", err)
	}
}

// dying is a bucket whose process dies before a certain number of changes.
type dying struct {
	tier.Bucket
	left atomic.Int64
}

func (b *dying) change(do func() error) error {
	if b.left.Add(-1) < 0 {
		return block.Errorf(block.Canceled, "the process has died")
	}
	return do()
}

func (b *dying) Put(ctx context.Context, name string, p []byte) error {
	return b.change(func() error { return b.Bucket.Put(ctx, name, p) })
}

func (b *dying) Delete(ctx context.Context, name string) error {
	return b.change(func() error { return b.Bucket.Delete(ctx, name) })
}

// TestKilledAtEveryStep kills backups and prunes before each change that they make. Whatever is
// listed then can be restored.
func TestKilledAtEveryStep(t *testing.T) {
	b, d := newBench(7), &disk{data: make([]byte, 9<<20)}
	r := rand.New(rand.NewPCG(7, 1))
	mortal := &dying{Bucket: b.bucket}
	b.Store.bucket = mortal
	was := map[ID][]byte{}
	var base *Manifest
	for step, alive := int64(0), 0; alive < 2; step++ {
		d.write(r, 4)
		d.changed = nil // since changes of backups that died count, too
		mortal.left.Store(step)
		m, err := b.backup(t, d, base)
		if err == nil {
			base = m
			was[m.ID] = slices.Clone(d.data)
			alive++
		}
		mortal.left.Store(step)
		if _, err := b.Prune(t.Context(), b.volume, keep(t, "2d")); err != nil && !errors.Is(err, block.Canceled) {
			t.Fatal(err)
		}
		mortal.left.Store(1 << 40)
		all, bad, err := b.All(t.Context())
		if err != nil || len(bad) > 0 || len(all) > len(was) || len(all) < min(len(was), 2) {
			t.Fatalf("%d backups are listed, and %d were made: %v, %v", len(all), len(was), bad, err)
		}
		for _, m := range all {
			if got, err := b.restored(t, m); err != nil || !bytes.Equal(got, was[m.ID]) {
				t.Errorf("step %d: the backup of %v is not what was there: %v", step, m.Taken, err)
			}
		}
	}
}

// TestFind checks which backup a user gets.
func TestFind(t *testing.T) {
	b, d := newBench(3), &disk{data: make([]byte, 1<<20)}
	if _, err := b.Find(t.Context(), "vm1", b.time); !errors.Is(err, block.NotFound) {
		t.Errorf("in an empty store: %v", err)
	}
	before := b.time
	first, err := b.backup(t, d, nil)
	if err != nil {
		t.Fatal(err)
	}
	second, err := b.backup(t, d, first)
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		name  string
		until time.Time
		want  *Manifest
	}{
		{"vm1", b.time, second}, {"VM1", second.Taken.Add(-time.Second), first}, {b.volume.String(), b.time, second},
	} {
		if m, err := b.Find(t.Context(), c.name, c.until); err != nil || m.ID != c.want.ID {
			t.Errorf("%s until %v: %v", c.name, c.until, err)
		}
	}
	if _, err := b.Find(t.Context(), "vm1", before); err == nil || !strings.Contains(err.Error(), "the first backup of vm1") {
		t.Errorf("before the first one: %v", err)
	}
	if _, err := b.Find(t.Context(), "vm2", b.time); err == nil || !strings.Contains(err.Error(), "no backup of vm2") {
		t.Errorf("another volume: %v", err)
	}
	b.volume = block.NewUUID()
	if _, err := b.backup(t, d, nil); err != nil {
		t.Fatal(err)
	}
	if _, err := b.Find(t.Context(), "vm1", b.time); !errors.Is(err, block.Invalid) ||
		!strings.Contains(err.Error(), b.volume.String()) {
		t.Errorf("two volumes of that name: %v", err)
	}
	damageNewest := func() {
		t.Helper()
		m, err := b.backup(t, d, nil)
		if err == nil {
			err = b.bucket.Put(t.Context(), dirOf(b.volume)+manifests+Entry{ID: m.ID, Taken: m.Taken}.stamped(),
				[]byte("rot"))
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	damageNewest()
	if m, err := b.Find(t.Context(), "vm1", b.time); !errors.Is(err, block.Invalid) {
		t.Errorf("two volumes of that name, one with a damaged manifest: %v, %v", m, err)
	}
	b.volume, b.name = block.NewUUID(), "vm2"
	if _, err := b.backup(t, d, nil); err != nil {
		t.Fatal(err)
	}
	if _, err := b.Find(t.Context(), "vm2", b.time); err != nil {
		t.Errorf("beside a damaged manifest of another name: %v", err)
	}
}

// TestFindRenamed finds the backups of a volume by each name that it had.
func TestFindRenamed(t *testing.T) {
	b, d := newBench(7), &disk{data: make([]byte, 1<<20)}
	var made []*Manifest
	for _, name := range []string{"old", "old", "new", "new"} {
		b.name = name
		m, err := b.backup(t, d, nil)
		if err != nil {
			t.Fatal(err)
		}
		made = append(made, m)
	}
	find := func(name string, until time.Time, want *Manifest) {
		t.Helper()
		if m, err := b.Find(t.Context(), name, until); err != nil || m.ID != want.ID {
			t.Errorf("%s until %v: %v, want that of %v", name, until, err, want.Taken)
		}
	}
	find("old", b.time, made[1])
	find("old", made[0].Taken, made[0])
	find("new", b.time, made[3])
	find(b.volume.String(), b.time, made[3])
	if _, err := b.Find(t.Context(), "new", made[1].Taken); err == nil ||
		!strings.Contains(err.Error(), "the first backup of new") {
		t.Errorf("before it had the name: %v", err)
	}
	// Another volume gets the name.
	b.volume, b.name = block.NewUUID(), "old"
	other, err := b.backup(t, d, nil)
	if err != nil {
		t.Fatal(err)
	}
	find("old", b.time, other)
	find("old", made[3].Taken, made[1])
}

// adding is a bucket whose keys may not delete.
type adding struct{ tier.Bucket }

func (b adding) Delete(context.Context, string) error {
	return block.Errorf(block.Denied, "the keys may not delete")
}

// TestKeysThatOnlyAdd: backups need no right to delete, and write nothing twice.
func TestKeysThatOnlyAdd(t *testing.T) {
	b, d := newBench(4), &disk{data: make([]byte, 9<<20)}
	b.Store.bucket = adding{b.bucket}
	r := rand.New(rand.NewPCG(4, 1))
	var base *Manifest
	for range 3 {
		d.write(r, 10)
		m, err := b.backup(t, d, base)
		if err != nil {
			t.Fatal(err)
		}
		base = m
	}
	if name := b.bucket.Reused(); name != "" {
		t.Errorf("%s was written twice", name)
	}
	if _, err := b.Prune(t.Context(), b.volume, keep(t, "1d")); !errors.Is(err, block.Denied) {
		t.Errorf("a prune without the right to delete: %v", err)
	}
	if got, err := b.restored(t, base); err != nil || !bytes.Equal(got, d.data) {
		t.Errorf("it is not what was there: %v", err)
	}
}

// TestSuperseded: a snapshot stays as long as a backup needs it, and no longer.
func TestSuperseded(t *testing.T) {
	b, d := newBench(6), &disk{data: make([]byte, 1<<20)}
	backup := func(base *Manifest) *Manifest {
		t.Helper()
		m, err := b.backup(t, d, base)
		if err != nil {
			t.Fatal(err)
		}
		return m
	}
	want := func(when string, held []ID, want ...ID) {
		t.Helper()
		if out, _, err := b.Superseded(t.Context(), b.volume, held); err != nil || !slices.Equal(out, want) {
			t.Errorf("%s: the snapshots of %v can go, want %v: %v", when, out, want, err)
		}
	}
	first := backup(nil)
	second := backup(first)
	other, slow := block.NewUUID(), block.NewUUID()
	want("after two backups", []ID{other, first.ID, second.ID}, first.ID)
	want("when the snapshot of the last one is lost", []ID{other, first.ID})
	b.time = b.time.Add(23 * time.Hour)
	if err := b.Begin(t.Context(), b.volume, slow, second); err != nil {
		t.Fatal(err)
	}
	b.time = b.time.Add(-23 * time.Hour)
	third := backup(second)
	held := []ID{second.ID, slow, third.ID}
	want("while another backup runs", held)
	if err := b.Abandon(t.Context(), b.volume, slow); err != nil {
		t.Fatal(err)
	}
	want("after that has failed", held, second.ID, slow)

	killed := block.NewUUID()
	if err := b.Begin(t.Context(), b.volume, killed, third); err != nil {
		t.Fatal(err)
	}
	silent := func(when string, want ...ID) {
		t.Helper()
		_, out, err := b.Superseded(t.Context(), b.volume, []ID{third.ID, killed})
		if err != nil || !slices.Equal(out, want) {
			t.Errorf("%s: %v should be reading, want %v: %v", when, out, want, err)
		}
	}
	silent("at first")
	b.time = b.time.Add(-22 * time.Hour)
	fourth := backup(third)
	if err := b.Begin(t.Context(), b.volume, killed, third); err != nil { // as every hour
		t.Fatal(err)
	}
	silent("two hours later", killed)
	want("while it may be reading", []ID{third.ID, killed, fourth.ID})
	want("without its snapshot", []ID{third.ID, fourth.ID}, third.ID)
}
