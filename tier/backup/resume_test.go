package backup

import (
	"bytes"
	"context"
	"encoding/binary"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/tier"
)

// watched is a bucket that asks before each Put.
type watched struct {
	tier.Bucket
	before func(name string) error
}

func (b watched) Put(ctx context.Context, name string, p []byte) error {
	if err := b.before(name); err != nil {
		return err
	}
	return b.Bucket.Put(ctx, name, p)
}

// noisy returns a disk of so many chunks that do not compress.
func noisy(chunks int) *disk {
	d := &disk{data: make([]byte, chunks*block.ChunkBytes)}
	rand.NewChaCha8([32]byte{}).Read(d.data) // never fails
	return d
}

// after makes a backup that much later. With interrupt, the store refuses its table.
func (b *bench) after(t *testing.T, later time.Duration, d *disk, base *Manifest, interrupt bool) *Manifest {
	t.Helper()
	was := b.Store.bucket
	defer func() { b.Store.bucket = was }()
	b.Store.bucket = watched{was, func(name string) error {
		if interrupt && strings.Contains(name, "/table-") {
			return block.Errorf(block.Denied, "interrupted")
		}
		return nil
	}}
	b.time = b.time.Add(later - 24*time.Hour)
	m, err := b.backup(t, d, base)
	if (err != nil) != interrupt {
		t.Fatal(err)
	}
	if interrupt {
		if err := b.Abandon(t.Context(), b.volume, m.ID); err != nil {
			t.Fatal(err)
		}
	}
	return m
}

func (b *bench) mustPrune(t *testing.T) {
	if _, err := b.Prune(t.Context(), b.volume, keep(t, "1y")); err != nil {
		t.Error(err)
	}
}

func (b *bench) holds(t *testing.T, m *Manifest, d *disk) {
	t.Helper()
	if got, err := b.restored(t, m); err != nil || !bytes.Equal(got, d.data) {
		t.Errorf("the backup of %v is not what was there: %v", m.Taken, err)
	}
}

func wantChunks(t *testing.T, m *Manifest, stored, reused int64) {
	t.Helper()
	if m.StoredBytes/block.ChunkBytes != stored || m.ReusedBytes/block.ChunkBytes != reused {
		t.Errorf("%d bytes were stored and %d reused, want %d and %d chunks", m.StoredBytes, m.ReusedBytes, stored,
			reused)
	}
}

// TestResume: a backup reuses what interrupted ones have stored, unless it has changed or is lost.
func TestResume(t *testing.T) {
	b, d := newBench(1), noisy(4)
	// This block ends with its own CRC, so that its CRC is the same whatever it holds.
	sealed := func(first byte) uint32 {
		p := blockAt(d.data, 0)
		p[0] = first
		binary.LittleEndian.PutUint32(p[block.Size-4:], block.CRC(p[:block.Size-4]))
		return block.CRC(p)
	}
	crc := sealed(1)
	first := b.after(t, 0, d, nil, true)
	if sealed(2) != crc {
		t.Fatal("the CRC has changed")
	}
	wantChunks(t, b.after(t, 19*time.Hour, d, nil, true), 1, 3)
	if err := b.bucket.Delete(t.Context(), objectName(b.volume, 3, first.ID)); err != nil {
		t.Fatal(err)
	}
	b.time = b.time.Add(19 * time.Hour)
	b.mustPrune(t)
	m := b.after(t, 0, d, nil, false)
	wantChunks(t, m, 1, 3)
	wantChunks(t, b.after(t, time.Hour, d, nil, true), 4, 0) // as with --full
	for range 3 {
		b.time = b.time.Add(25 * time.Hour)
		b.mustPrune(t)
		b.holds(t, m, d)
	}
	if left := b.bucket.Names(); len(left) != 4+2+2 {
		t.Errorf("beside 4 objects, a table, a manifest and the notes of two earlier backups, something is left: %v",
			left)
	}
}

// TestResumeTooLate: objects that a prune may be deleting are not reused.
func TestResumeTooLate(t *testing.T) {
	b, d := newBench(1), noisy(1)
	b.after(t, 0, d, nil, true)
	wantChunks(t, b.after(t, resumeFor+time.Second, d, nil, false), 1, 0)
}

// TestResumeBesidePrune lets a backup take days, with a prune before each of its steps. The one that it
// resumes is dead, or completes meanwhile and is removed.
func TestResumeBesidePrune(t *testing.T) {
	for _, completes := range []bool{false, true} {
		b, d := newBench(1), noisy(2)
		first := b.after(t, 0, d, nil, true)
		m := &Manifest{ID: block.NewUUID(), Volume: b.volume, Name: "vm1", SizeBytes: int64(len(d.data)), Taken: b.time}
		w := &backupWriter{Store: b.Store, m: m}
		var err error
		if w.resumed, err = w.unfinished(t.Context()); err != nil || !slices.Equal(w.resumed, []ID{first.ID}) {
			t.Fatal(w.resumed, err)
		}
		for day := range 4 {
			if err := w.protect(t.Context()); err != nil {
				t.Fatal(err)
			}
			if completes && day == 0 {
				if err := b.Write(t.Context(), first, nil, d, func(int64, int64) {}); err != nil {
					t.Fatal(err)
				}
				b.after(t, time.Hour, noisy(1), nil, false)
			}
			b.time = b.time.Add(20 * time.Hour)
			b.mustPrune(t)
		}
		if !slices.Contains(b.bucket.Names(), objectName(b.volume, 1, first.ID)) {
			t.Errorf("completes %v: an object that is being reused was deleted", completes)
		}
	}
}

// TestKilledResumes: a backup that dies without a last word has receipts for most of what it stored.
func TestKilledResumes(t *testing.T) {
	const chunks = receiptBytes/block.ChunkBytes + 2
	b, d := newBench(1), noisy(chunks)
	var mu sync.Mutex
	dead := false
	b.Store.bucket = watched{b.bucket, func(name string) error {
		mu.Lock()
		defer mu.Unlock()
		if dead {
			return block.Errorf(block.Canceled, "the process has died")
		}
		dead = strings.Contains(name, receiptPrefix)
		return nil
	}}
	if _, err := b.backup(t, d, nil); err == nil {
		t.Fatal("the backup is complete")
	}
	b.Store.bucket = b.bucket
	m := b.after(t, time.Hour, d, nil, false)
	wantChunks(t, m, 2, chunks-2)
	b.holds(t, m, d)
}

// TestLongChain: when a chunk has its most objects, small ones are merged, and the large one stays.
func TestLongChain(t *testing.T) {
	b, d := newBench(1), noisy(1)
	r := rand.New(rand.NewPCG(1, 1))
	base := b.after(t, 0, d, nil, false)
	var changed, stored int64
	for i := range 4 * MaxObjects {
		d.write(r, 1)
		for _, is := range d.changed {
			if is {
				changed += block.Size
			}
		}
		if i == 3*MaxObjects { // the newest object is about to be merged, or will be
			table, err := b.table(t.Context(), base, 0)
			if err != nil {
				t.Fatal(err)
			}
			if stored > 2*changed {
				t.Errorf("%d bytes were stored for %d that changed", stored, changed)
			}
			for len(table[0]) < MaxObjects {
				base = b.after(t, 24*time.Hour, d, base, false)
				if table, err = b.table(t.Context(), base, 0); err != nil {
					t.Fatal(err)
				}
				d.write(r, 1)
			}
			if err := b.bucket.Put(t.Context(), objectName(b.volume, 0, table[0][0].Backup),
				[]byte("rot")); err != nil {
				t.Fatal(err)
			}
		}
		base = b.after(t, 24*time.Hour, d, base, false)
		stored += base.StoredBytes
		b.holds(t, base, d)
	}
}
