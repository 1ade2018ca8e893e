package backup

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/tier"
)

// threeBackups makes backups of a disk of three chunks. The first is full of ones. In the second, the first block of
// chunks 0 and 1 is twos. The third is like the second. It returns them with the disk's last content.
func threeBackups(t *testing.T, b *bench) (made []*Manifest, data []byte) {
	d := &disk{data: bytes.Repeat([]byte{1}, 2*block.ChunkBytes+block.Size+512)}
	var base *Manifest
	for i := range 3 {
		if d.changed = make([]bool, 3*block.BlocksPerChunk); i == 1 {
			for _, at := range []int{0, block.BlocksPerChunk} {
				copy(blockAt(d.data, at), bytes.Repeat([]byte{2}, block.Size))
				d.changed[at] = true
			}
		}
		m, err := b.backup(t, d, base)
		if err != nil {
			t.Fatal(err)
		}
		made, base = append(made, m), m
	}
	return made, d.data
}

// salvaged reads a whole backup with Salvage.
func salvaged(ctx context.Context, s *Store, m *Manifest) ([]byte, []Hole, error) {
	c := s.Open(ctx, m)
	defer c.Close()
	c.Salvage()
	p := make([]byte, c.Size())
	err := c.Load(ctx, p, 0)
	return p, c.Holes(), err
}

// TestSalvage checks that every byte is either right, or zero and within a listed hole.
func TestSalvage(t *testing.T) {
	const chunk, one, size = block.ChunkBytes, block.Size, 2*block.ChunkBytes + block.Size + 512
	for _, c := range []struct {
		what           string
		objects        [][2]int // chunk and backup
		tables         []int
		holesFromAndTo []int64
	}{
		{"the newer object", [][2]int{{1, 1}}, nil, []int64{chunk, 2 * chunk}},
		{"the older object", [][2]int{{0, 0}}, nil, []int64{one, chunk}},
		{"the last object", [][2]int{{2, 0}}, nil, []int64{2 * chunk, size}},
		{"a table that has a twin", nil, []int{1}, nil},
		{"both tables", nil, []int{1, 2}, []int64{one, chunk, chunk + one, size}},
	} {
		for _, damage := range []bool{false, true} {
			b := newBench(1)
			made, want := threeBackups(t, b)
			var names []string
			for _, o := range c.objects {
				names = append(names, objectName(b.volume, block.Chunk(o[0]), made[o[1]].ID))
			}
			for _, i := range c.tables {
				names = append(names, tableName(b.volume, made[i].ID, 0))
			}
			for _, name := range names {
				err := b.bucket.Delete(t.Context(), name)
				if damage {
					err = b.bucket.Put(t.Context(), name, []byte("rot"))
				}
				if err != nil {
					t.Fatal(err)
				}
			}
			if _, err := b.restored(t, made[1]); err == nil || block.KindOf(err) != block.Corrupt ||
				!strings.Contains(err.Error(), "--salvage") {
				t.Errorf("without %s, a plain restore: %v", c.what, err)
			}
			got, holes, err := salvaged(t.Context(), b.Store, made[1])
			var listed []int64
			for _, h := range holes {
				listed = append(listed, h.Offset, h.Offset+h.Bytes)
				clear(want[h.Offset:][:h.Bytes])
			}
			if err != nil || !slices.Equal(listed, c.holesFromAndTo) || !bytes.Equal(got, want) {
				t.Errorf("without %s, salvage gives wrong bytes or holes: %v, %v", c.what, listed, err)
			}
		}
	}
}

// TestSalvageNeedsTheStore checks that neither an outage nor a store that has vanished becomes a hole.
func TestSalvageNeedsTheStore(t *testing.T) {
	b := newBench(1)
	made, _ := threeBackups(t, b)
	retries := 0
	b.Retrying = func(error) { retries++ }
	b.bucket.SetFaults(tier.Faults{Away: true})
	for _, s := range []*Store{b.Store, newBench(2).Store} {
		if _, holes, err := salvaged(t.Context(), s, made[0]); !errors.Is(err, block.Unavailable) || holes != nil {
			t.Errorf("%v, %v", holes, err)
		}
	}
	if retries == 0 {
		t.Error("the retries were silent")
	}
}

// TestArchivedEndsAtOnce checks that a reason that lasts is not waited for.
func TestArchivedEndsAtOnce(t *testing.T) {
	b := newBench(1)
	made, _ := threeBackups(t, b)
	b.bucket.Archive(objectName(b.volume, 2, made[0].ID))
	b.pause = func(context.Context, time.Duration) error { t.Error("it was waited for"); return nil }
	if _, err := b.restored(t, made[0]); !errors.Is(err, tier.ErrArchived) {
		t.Error(err)
	}
}

// TestVerifySkipsEmptyParts checks that the work of Verify does not grow with the size of the disk.
func TestVerifySkipsEmptyParts(t *testing.T) {
	b, m := newBench(1), &Manifest{SizeBytes: maxDiskBytes}
	allocations := testing.AllocsPerRun(1, func() {
		found, err := b.Verify(t.Context(), []*Manifest{m}, func(int64, int64) {})
		if err != nil || found[0].Err != nil {
			t.Error(found, err)
		}
	})
	if int(allocations) >= parts(m.SizeBytes) {
		t.Errorf("%v allocations for %d empty parts", allocations, parts(m.SizeBytes))
	}
}
