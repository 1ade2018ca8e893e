package cache

import (
	"log/slog"
	"runtime"
	"runtime/debug"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/vfs"
)

// TestPaceOfTheCollector checks that what is live besides the cache decides how much garbage there
// may be.
func TestPaceOfTheCollector(t *testing.T) {
	const m = 1 << 20
	for _, c := range []struct {
		gogc, live, cache uint64
		want              int
	}{
		{100, 356 * m, 256 * m, 28}, // 100 of 356 MiB
		{100, 256 * m, 256 * m, 6},  // 16 of 256 MiB
		{100, 100 * m, 256 * m, 28}, // before the first collection
		{200, 356 * m, 256 * m, 56},
		{100, 10_000 * m, 256 * m, 97},
		{1, 256 * m, 256 * m, 1},
	} {
		if got := collectAt(c.gogc, c.live, c.cache); got != c.want {
			t.Errorf("GOGC=%d, %d MiB live with a cache of %d: %d, want %d", c.gogc, c.live/m, c.cache/m, got, c.want)
		}
	}
}

// TestMemoryOfAFullCache checks how much larger the collector lets the heap become with a cache,
// garbage and readahead included: by at most 5/4 of the cache's size, and what its SSD takes.
func TestMemoryOfAFullCache(t *testing.T) {
	defer debug.SetGCPercent(debug.SetGCPercent(100))
	others := make([]byte, 40<<20) // about as much as a gateway with nodes has
	p := make([]byte, block.Size)
	for _, size := range []int64{16 << 20, 64 << 20, 128 << 20} {
		debug.SetGCPercent(100)
		runtime.GC()
		without := readMetric("/gc/heap/goal:bytes")
		w := loop.NewWorld(1)
		l := w.NewLoop(nil)
		m, err := NewMemory(size)
		if err != nil {
			t.Fatal(err)
		}
		ssd, err := OpenSSD(SSDConfig{FS: vfs.NewSim(0), Dir: "ssd", Bytes: 1 << 30, Clock: l,
			Loop: &device{Loop: l, hangs: true}, Log: slog.New(slog.DiscardHandler)})
		if err != nil {
			t.Fatal(err)
		}
		m.Extend(ssd)
		m.live[1] = 1 // what is evicted goes to the SSD
		for b := range uint64(size / block.Size * 5 / 4) {
			m.put(1, b, p)
			m.put(1, b, p) // the second miss
		}
		if s := m.Stats(); s.Evicted == 0 || len(ssd.queue) != maxBatches {
			t.Errorf("the cache is not full: %+v", s)
		}
		ahead := NewAhead(size / 8)
		ahead.freeBlocks = 0
		fetched := make([]byte, size/8)
		runtime.GC()
		Pace(l, m, ahead)
		with := readMetric("/gc/heap/goal:bytes")
		for _, x := range []any{others, fetched, m} {
			runtime.KeepAlive(x)
		}
		added, most := int64(with-without), m.MostBytes()
		t.Logf("a cache of %d MiB adds %d MiB, and may add %d", size>>20, added>>20, most>>20)
		if added > most || added < size || most != size/4*5+SSDMemory(1<<30) {
			t.Errorf("a cache of %d MiB adds %d MiB to the heap; it may add %d", size>>20, added>>20, most>>20)
		}
	}
}
