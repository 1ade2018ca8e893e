package server

import (
	"log/slog"
	"runtime/debug"

	"github.com/KimMachineGun/automemlimit/memlimit"
	"github.com/prometheus/client_golang/prometheus"

	"firn.io/firn/cache"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/units"
)

// MemoryConfig is the size of a gateway's cache in memory. With 0 there is no cache, not even on an SSD.
type MemoryConfig struct{ Bytes units.Size }

func (m *MemoryConfig) check() error {
	if m.Bytes == 0 {
		return nil
	}
	if m.Bytes < cache.MinBytes {
		return block.Errorf(block.Invalid,
			"--memory %s is too little to be useful: give at least %s, or 0 for no cache",
			m.Bytes.String(), units.FormatSize(cache.MinBytes))
	}
	has, err := usableMemory()
	if err == nil && int64(m.Bytes) > has {
		err = block.Errorf(block.Invalid, "--memory %s is more than the %s that this machine or container has",
			m.Bytes.String(), units.FormatSize(has))
	}
	return err
}

// usableMemory returns how much memory this process may use: the machine's, or the limit of its
// container or service.
func usableMemory() (int64, error) {
	n, err := memlimit.FromSystem()
	if err != nil {
		return 0, block.Wrap(block.Internal, err, "find out how much memory this machine has")
	}
	if limit, err := memlimit.FromCgroup(); err == nil {
		n = min(n, limit)
	}
	return int64(n), nil
}

// open creates the cache. l is the gateway's first loop, and several is true if the gateway has more than one
// loop. The result is nil if the cache is disabled.
func (m *MemoryConfig) open(l *loop.System, several bool, below *SSDConfig, log *slog.Logger) (*gatewayCaches, error) {
	if m.Bytes == 0 {
		below.remove(log)
		return nil, nil
	}
	memory, err := cache.NewMemory(int64(m.Bytes))
	if err != nil {
		return nil, err
	}
	c := &gatewayCaches{bytes: int64(m.Bytes), loop: l}
	c.Memory, c.Ahead = memory, cache.NewAhead(c.bytes/aheadShare)
	if several {
		c.Shared = &loop.Shared{}
	}
	on := c.Loop(l)
	ssd, trouble, err := below.open(on, log)
	if err != nil {
		return nil, err
	}
	c.ssdTrouble = trouble
	if ssd != nil {
		memory.Extend(ssd)
	}
	if crowds(memory, debug.SetMemoryLimit(-1)) { // -1 reads the limit without changing it
		log.Warn("the cache leaves this process little of its memory limit, so it may be slow; --memory sets its size",
			"bytes", int64(m.Bytes))
	}
	l.Post(func() { c.Run(l, func() { cache.Pace(on, memory, c.Ahead) }) })
	return c, nil
}

// leastRest is the memory that a gateway needs besides its cache. If the memory limit leaves less, the
// garbage collector runs all the time.
const leastRest = 64 << 20

// crowds reports whether a cache leaves too little of a memory limit for the rest of the process.
func crowds(m *cache.Memory, limit int64) bool { return limit-m.MostBytes() < leastRest }

var (
	cacheReads = daemon.Describe("cache_reads_total",
		"Reads of volumes, by answer: lent (from memory, at once), copied (from memory, in the gateway's turn), ssd (from the SSD), cluster (not cached).", "answer")
	cacheHeld = daemon.Describe("cache_held_bytes",
		"Volumes' bytes that the cache holds in each layer (memory, ssd), including outdated ones that are never served.", "layer")
	cacheDamaged = daemon.Describe("cache_damaged_blocks_total",
		"Blocks in the cache that did not match their checksum, and were read from the cluster instead.", "layer")
	cacheWritten  = daemon.Describe("cache_ssd_written_bytes_total", "Bytes that were written to the SSD cache.")
	cacheBypassed = daemon.Describe("cache_ssd_bypassed_total",
		"How often the SSD cache was left alone for a while, because its device failed or did not answer in time.")
)

// cacheMetrics returns the metrics of a gateway's caches. There are none if c is nil.
func cacheMetrics(c *gatewayCaches) daemon.Collector {
	return func(emit func(*prometheus.Desc, prometheus.ValueType, float64, ...string)) {
		if c == nil {
			return
		}
		aheadMetrics(c.Ahead, emit)
		s := c.Memory.Stats()
		emit(cacheReads, prometheus.CounterValue, float64(s.Lent), "lent")
		emit(cacheReads, prometheus.CounterValue, float64(s.Copied), "copied")
		emit(cacheReads, prometheus.CounterValue, float64(s.SSD), "ssd")
		emit(cacheReads, prometheus.CounterValue, float64(s.Missed), "cluster")
		emit(cacheHeld, prometheus.GaugeValue, float64(s.Blocks)*block.Size, "memory")
		emit(cacheHeld, prometheus.GaugeValue, float64(s.SSDBlocks)*block.Size, "ssd")
		emit(cacheDamaged, prometheus.CounterValue, float64(s.Damaged), "memory")
		emit(cacheDamaged, prometheus.CounterValue, float64(s.SSDDamaged), "ssd")
		emit(cacheWritten, prometheus.CounterValue, float64(s.SSDWritten)*block.Size)
		emit(cacheBypassed, prometheus.CounterValue, float64(s.SSDBypassed))
	}
}
