package backup

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"firn.io/firn/internal/block"
	"firn.io/firn/tier"
)

// readerChain makes backups of a disk that changes, shrinks and grows, and returns them with their contents.
func readerChain(t *testing.T, b *bench, r *rand.Rand) (made []*Manifest, was [][]byte) {
	d := &disk{data: make([]byte, 9<<20+512)}
	var base *Manifest
	for i := range 12 {
		d.write(r, 20)
		switch i {
		case 4:
			d.data, d.changed = d.data[:6<<20+1024], nil
		case 6:
			d.data, d.changed = append(d.data, make([]byte, 7<<20)...), nil
		case 11:
			clear(d.data[4<<20 : 8<<20])
			d.changed = nil
		}
		m, err := b.backup(t, d, base)
		if err != nil {
			t.Fatal(err)
		}
		made, was, base = append(made, m), append(was, slices.Clone(d.data)), m
	}
	return made, was
}

// noisyBackup makes a backup of a disk that does not compress.
func noisyBackup(t *testing.T, size int) (*bench, *disk, *Manifest) {
	b, d := newBench(1), &disk{data: make([]byte, size)}
	rand.NewChaCha8([32]byte{}).Read(d.data)
	m, err := b.backup(t, d, nil)
	if err != nil {
		t.Fatal(err)
	}
	return b, d, m
}

// heldGets counts gets, and holds them until its gate, if any, is closed.
type heldGets struct {
	tier.Bucket
	gate chan struct{}
	gets atomic.Int64
}

func (h *heldGets) Get(ctx context.Context, name string, off, n int64) ([]byte, error) {
	if h.gets.Add(1); h.gate != nil {
		select {
		case <-h.gate:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	return h.Bucket.Get(ctx, name, off, n)
}

func TestReaderReadsAnywhere(t *testing.T) {
	b := newBench(1)
	made, was := readerChain(t, b, rand.New(rand.NewPCG(1, 1)))
	for i, m := range made {
		const cache = 1 << 20
		r, want := b.NewReader(m, cache), append(was[i], make([]byte, 5<<20)...)
		var readers sync.WaitGroup
		for seed := range uint64(4) {
			readers.Go(func() {
				random := rand.New(rand.NewPCG(seed, uint64(i)))
				for range 30 {
					p, off := bytes.Repeat([]byte{9}, random.IntN(1<<random.IntN(23))), random.Int64N(r.Size()+9999)
					if err := r.ReadAt(t.Context(), p, off); err != nil || !bytes.Equal(p, want[off:][:len(p)]) {
						t.Errorf("backup %d, %d bytes at %d are wrong: %v", i, len(p), off, err)
					}
				}
			})
		}
		readers.Wait()
		mapped := make([]byte, r.Size())
		err := r.Map(t.Context(), 0, 1<<60, func(from, to int64) error {
			copy(mapped[from:to], want[from:])
			return nil
		})
		if err != nil || !bytes.Equal(mapped, was[i]) {
			t.Errorf("the map of backup %d leaves out data: %v", i, err)
		}
		if r.Close(); r.frames.bytes > cache/2 {
			t.Errorf("%d bytes are cached", r.frames.bytes)
		}
	}
}

func TestReaderFetchesLittle(t *testing.T) {
	b, _, m := noisyBackup(t, 16<<20)
	r := b.NewReader(m, 0)
	defer r.Close()
	p := make([]byte, 64<<10)
	if err := r.ReadAt(t.Context(), p[:100], 5<<20); err != nil || r.Fetched() > 90<<10 {
		t.Errorf("a small read has fetched %d bytes: %v", r.Fetched(), err)
	}
	counted := &heldGets{Bucket: b.bucket}
	b.Store.bucket = counted
	for off := int64(0); off < r.Size(); off += int64(len(p)) {
		if err := r.ReadAt(t.Context(), p, off); err != nil {
			t.Fatal(err)
		}
		r.ahead.running.Wait()
	}
	if n := counted.gets.Load(); n > 40 || r.Fetched() > 17<<20 {
		t.Errorf("256 sequential reads took %d requests for %d bytes", n, r.Fetched())
	}
}

// Readers of one block share a request, and outlive the one who made it.
func TestReaderSharesFetches(t *testing.T) {
	b, d, m := noisyBackup(t, 1<<20)
	synctest.Test(t, func(t *testing.T) {
		r := b.NewReader(m, 0)
		defer r.Close()
		for _, step := range []struct{ off, gets int64 }{{0, 4}, {512 << 10, 2}} { // waiting for the table, for a frame
			held := &heldGets{Bucket: b.bucket, gate: make(chan struct{})}
			b.Store.bucket = held
			first, leave := context.WithCancel(t.Context())
			for i, ctx := range []context.Context{first, t.Context(), t.Context(), t.Context()} {
				go func() {
					p := make([]byte, 512)
					err := r.ReadAt(ctx, p, step.off)
					if good := err == nil && bytes.Equal(p, d.data[step.off:][:512]); good != (i > 0) {
						t.Errorf("reader %d: %v", i, err)
					}
				}()
				synctest.Wait()
			}
			leave()
			synctest.Wait()
			close(held.gate)
			if synctest.Wait(); held.gets.Load() != step.gets {
				t.Errorf("%d requests, want %d", held.gets.Load(), step.gets)
			}
		}
	})
}

func TestReaderMeetsDamage(t *testing.T) {
	b, d, m := noisyBackup(t, 12<<20)
	ctx, r := t.Context(), b.NewReader(m, 0)
	defer r.Close()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	read := func(off int64) error {
		p := make([]byte, block.Size)
		err := r.ReadAt(ctx, p, off)
		if err == nil && !bytes.Equal(p, d.data[off:][:len(p)]) {
			t.Errorf("wrong data at %d", off)
		}
		return err
	}
	name := func(c block.Chunk) string { return objectName(b.volume, c, m.ID) }
	good, err := b.bucket.Get(ctx, name(0), 0, 8<<20)
	must(err)
	other, err := b.bucket.Get(ctx, name(1), 0, 8<<20)
	must(err)
	const firstFrame = 16 + 64<<10 // another object's frame has a right checksum of its own
	must(b.bucket.Put(ctx, name(0), slices.Concat(other[:firstFrame], good[firstFrame:])))
	must(b.bucket.Put(ctx, name(1), good))
	must(b.bucket.Delete(ctx, name(2)))
	for _, off := range []int64{0, 4 << 20, 8 << 20} {
		if err := read(off); block.KindOf(err) != block.Corrupt {
			t.Errorf("at %d: %v", off, err)
		}
	}
	must(read(64 << 10))
	b.Store.bucket = newBench(2).bucket
	if err := read(0); !tier.Passing(err) || errors.Is(err, block.Corrupt) {
		t.Errorf("the store is not mounted: %v", err)
	}
	b.Store.bucket = b.bucket
	must(b.bucket.Put(ctx, name(0), good))
	must(read(0))
}

// checkDiff turns the disk was, which old holds, into that of next. It returns how many bytes that takes.
func checkDiff(t *testing.T, b *bench, old, next *Manifest, was, want []byte) (n int64) {
	t.Helper()
	got, end := make([]byte, len(want)), int64(0)
	copy(got, was)
	fetched := slices.Clone(got)
	r := b.NewReader(next, 0)
	defer r.Close()
	for _, span := range [][2]int64{{0, 5<<20 + 512}, {5<<20 + 512, 1 << 60}} {
		err := b.Diff(t.Context(), old, next, span[0], span[1], func(from, to int64, zero bool) error {
			if from < end || to <= from || to > span[1] {
				t.Errorf("%d to %d follows %d", from, to, end)
			}
			if clear(got[from:to]); !zero {
				copy(got[from:to], want[from:])
			}
			n, end = n+to-from, to
			return nil
		})
		write := func(_ context.Context, from, to int64, data []byte) error {
			clear(fetched[from:to])
			copy(fetched[from:], data)
			return nil
		}
		if err := errors.Join(err, r.ReadChanges(t.Context(), old, span[0], span[1], write)); err != nil {
			t.Fatal(err)
		}
	}
	if !bytes.Equal(got, want) || !bytes.Equal(fetched, want) {
		t.Errorf("the differences do not lead to the backup of %v", next.Taken)
	}
	return n
}

func TestDiffOfAnyTwo(t *testing.T) {
	b, r := newBench(1), rand.New(rand.NewPCG(2, 1))
	made, was := readerChain(t, b, r)
	checkDiff(t, b, nil, made[9], nil, was[9])
	for i := range made {
		for _, j := range []int{max(i-1, 0), r.IntN(len(made)), r.IntN(len(made))} {
			if n := checkDiff(t, b, made[j], made[i], was[j], was[i]); i == j && n > 0 {
				t.Errorf("backup %d differs from itself in %d bytes", i, n)
			}
		}
	}
}

func TestDiffIsSmallAndSurvivesLosses(t *testing.T) {
	b, d, first := noisyBackup(t, 8<<20)
	was := slices.Clone(d.data)
	d.data[5]++
	d.data[6<<20]++
	second, err := b.backup(t, d, first)
	if err != nil {
		t.Fatal(err)
	}
	for _, step := range []struct {
		lose  string
		bytes int64
	}{
		{"nothing", 2 * block.Size},
		{objectName(b.volume, 0, second.ID), block.ChunkBytes + block.Size},
		{tableName(b.volume, second.ID, 0), 8 << 20},
	} {
		if err := b.bucket.Delete(t.Context(), step.lose); err != nil {
			t.Fatal(err)
		}
		if n := checkDiff(t, b, second, first, d.data, was); n != step.bytes {
			t.Errorf("without %s, %d bytes differ", step.lose, n)
		}
	}
}

func TestDiffAcrossVolumes(t *testing.T) {
	b, d, template := noisyBackup(t, 8<<20)
	was := slices.Clone(d.data)
	d.data[6<<20]++
	b.volume = block.NewUUID()
	clone, err := b.backup(t, d, template)
	if err != nil {
		t.Fatal(err)
	}
	there, back := checkDiff(t, b, template, clone, was, d.data), checkDiff(t, b, clone, template, d.data, was)
	if there != block.Size || back != block.Size {
		t.Errorf("for one block, %d bytes differ, and %d on the way back", there, back)
	}
}
