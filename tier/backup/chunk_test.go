package backup

import (
	"context"
	"encoding/binary"
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/tier"
)

// diskWithBase is a disk that still has the snapshot of its last backup, unless that is nil.
type diskWithBase struct {
	*disk
	base []byte
}

func (d diskWithBase) ReadBase(_ context.Context, p []byte, off int64) error {
	if d.base == nil {
		return block.Errorf(block.NotFound, "the snapshot is gone")
	}
	copy(p, d.base[off:][:len(p)])
	return nil
}

// rewritten backs up d, each block of which counts as written.
func (b *bench) rewritten(t *testing.T, d *disk, base *Manifest, snapshot []byte) *Manifest {
	t.Helper()
	d.changed = slices.Repeat([]bool{true}, len(d.data)/block.Size+1)
	b.time = b.time.Add(time.Hour)
	m := &Manifest{ID: block.NewUUID(), Volume: b.volume, Name: b.name, SizeBytes: int64(len(d.data)), Taken: b.time}
	if err := b.Write(t.Context(), m, base, diskWithBase{d, snapshot}, func(int64, int64) {}); err != nil {
		t.Fatal(err)
	}
	return m
}

// downloadMeter is a bucket that counts the bytes that it gives.
type downloadMeter struct {
	tier.Bucket
	bytes atomic.Int64
}

func (b *downloadMeter) Get(ctx context.Context, name string, off, n int64) ([]byte, error) {
	p, err := b.Bucket.Get(ctx, name, off, n)
	b.bytes.Add(int64(len(p)))
	return p, err
}

// TestSameBytesAreNotStored: only blocks that differ are uploaded, also if their CRC stays. With the last snapshot, no
// data are downloaded for that.
func TestSameBytesAreNotStored(t *testing.T) {
	for _, local := range []bool{false, true} {
		b, d := newBench(1), noisy(2)
		own := blockAt(d.data, 7)
		sign := func() { binary.LittleEndian.PutUint32(own[block.Size-4:], block.CRC(own[:block.Size-4])) }
		sign()
		base, crc := b.rewritten(t, d, nil, nil), block.CRC(own)
		meter := &downloadMeter{Bucket: b.bucket}
		b.Store.bucket = meter
		for _, changed := range [][]int{{7, 8, 1500}, nil, {7}} {
			var snapshot []byte
			if local {
				snapshot = slices.Clone(d.data)
			}
			for _, i := range changed {
				blockAt(d.data, i)[0]++
			}
			if sign(); block.CRC(own) != crc {
				t.Fatal("the block's CRC has changed")
			}
			meter.bytes.Store(0)
			base = b.rewritten(t, d, base, snapshot)
			if got := meter.bytes.Load(); int(base.StoredBytes/block.Size) != len(changed) || local && got > 128<<10 {
				t.Errorf("snapshot %v, blocks %v: %d bytes went up, %d down", local, changed, base.StoredBytes, got)
			}
			b.holds(t, base, d)
		}
	}
}

// TestRewrittenChains: blocks change among few contents, so they often equal a hidden version, while the disk shrinks
// and grows, and objects are merged.
func TestRewrittenChains(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 1))
	b, d := newBench(1), &disk{data: make([]byte, 64*block.Size)}
	var base *Manifest
	most := 0
	for step := range 150 {
		snapshot := [][]byte{nil, slices.Clone(d.data)}[r.IntN(2)]
		if step%10 == 9 {
			d.data = append(d.data, make([]byte, 8*block.Size)...)[:56*block.Size+r.IntN(64)*512]
		}
		for range 2 {
			i := r.IntN(len(d.data) / block.Size)
			d.fill(i, i+1, byte(r.IntN(3)))
		}
		base = b.rewritten(t, d, base, snapshot)
		b.holds(t, base, d)
		table, err := b.table(t.Context(), base, 0)
		if err != nil {
			t.Fatal(err)
		}
		most = max(most, len(table[0]))
	}
	if most != MaxObjects {
		t.Errorf("a chunk has had up to %d objects, want %d", most, MaxObjects)
	}
}

// TestRewrittenOverDamage: damage that the comparison finds is not built on.
func TestRewrittenOverDamage(t *testing.T) {
	b, d := newBench(1), noisy(1)
	first := b.rewritten(t, d, nil, nil)
	name := objectName(b.volume, 0, first.ID)
	p, err := b.bucket.Get(t.Context(), name, 0, maxStored)
	p[1<<20]++
	if err := errors.Join(err, b.bucket.Put(t.Context(), name, p)); err != nil {
		t.Fatal(err)
	}
	m := b.rewritten(t, d, first, nil)
	if b.holds(t, m, d); len(m.Warnings) != 1 {
		t.Errorf("warnings: %q", m.Warnings)
	}
}

// TestRemnantIsStoredAgain: one equal block does not keep a large object in the store.
func TestRemnantIsStoredAgain(t *testing.T) {
	b, d := newBench(1), noisy(1)
	first := b.rewritten(t, d, nil, nil)
	d.fill(1, block.BlocksPerChunk, 1)
	m := b.rewritten(t, d, first, nil)
	b.holds(t, m, d)
	if table, err := b.table(t.Context(), m, 0); err != nil || len(table[0]) != 1 {
		t.Errorf("%v: %v", table, err)
	}
}

// TestMonthOfBackups: 30 backups, each after writes of 64 KiB to 1 %, store at most 1.3 times what has changed.
func TestMonthOfBackups(t *testing.T) {
	const chunks, cell = 11, block.MaxExtentBlocks
	const cells = chunks * block.BlocksPerChunk / cell
	b, d, r := newBench(1), noisy(chunks), rand.New(rand.NewPCG(1, 1))
	base := b.after(t, 0, d, nil, false)
	var changed, stored int64
	for range 30 {
		d.fill(0, 0, 0)
		for _, at := range r.Perm(cells)[:cells/100] {
			for i := at * cell; i < (at+1)*cell; i++ {
				blockAt(d.data, i)[0]++
				d.changed[i], changed = true, changed+block.Size
			}
		}
		base = b.after(t, 24*time.Hour, d, base, false)
		stored += base.StoredBytes
	}
	if b.holds(t, base, d); stored*10 > changed*13 {
		t.Errorf("%d bytes were stored for %d that changed", stored, changed)
	}
}

// lingeringPuts is a bucket whose first Put of each object fails, and keeps its bytes for later.
type lingeringPuts struct {
	tier.Bucket
	pending sync.Map
}

func (b *lingeringPuts) Put(ctx context.Context, name string, p []byte) error {
	if strings.Contains(name, "/0/") {
		if _, again := b.pending.LoadOrStore(name, p); !again {
			return block.Errorf(block.Unavailable, "the folder does not answer")
		}
	}
	return b.Bucket.Put(ctx, name, p)
}

// TestLatePutsStoreTheSameBytes: an upload that was given up may still arrive, so its buffer is not used again.
func TestLatePutsStoreTheSameBytes(t *testing.T) {
	b, d := newBench(1), noisy(workers+1)
	late := &lingeringPuts{Bucket: b.bucket}
	b.Store.bucket = late
	m := b.rewritten(t, d, nil, nil)
	for name, p := range late.pending.Range {
		if err := b.bucket.Put(t.Context(), name.(string), p.([]byte)); err != nil {
			t.Fatal(err)
		}
	}
	b.holds(t, m, d)
}

// TestNarrowBackups: while older builds may have to read them, long chains stay in the first format.
func TestNarrowBackups(t *testing.T) {
	for narrow, want := range map[bool]int{true: formatVersion, false: formatShared} {
		b, d := newBench(1), &disk{data: make([]byte, 1<<20)}
		var base *Manifest
		for i := range narrowObjects + 1 {
			d.fill(i, i+1, 1)
			m := &Manifest{ID: block.NewUUID(), Volume: b.volume, Name: b.name, SizeBytes: 1 << 20, Taken: b.time,
				Narrow: narrow}
			if err := b.Write(t.Context(), m, base, d, func(int64, int64) {}); err != nil {
				t.Fatal(err)
			}
			base = m
		}
		if b.holds(t, base, d); base.Format != want {
			t.Errorf("narrow %v: format %d, want %d", narrow, base.Format, want)
		}
	}
}
