package cache

import (
	"math"
	"runtime/debug"
	"runtime/metrics"
	"time"
	"unsafe"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// gcPacer tunes Go's garbage collector so that a cache does not take twice its size in memory. Go lets garbage
// grow to GOGC percent of the live memory, and the cache counts as live. So the pacer lowers GOGC to allow only
// as much garbage as there would be without the cache. In that calculation, the live memory outside the cache
// is assumed to be at least 1/leastGarbage of the cache's size. Each cache hit leaves 4 KiB of garbage, so
// without this minimum a process with little other live memory would collect too often.
type gcPacer struct {
	loop    loop.Loop
	memory  *Memory
	ahead   *Ahead
	percent uint64 // the original GOGC
	now     int    // the current GOGC
}

const (
	paceEvery    = time.Second
	leastGarbage = 16 // as a divisor of the cache's size
)

// Pace starts a pacer, which adjusts GOGC until the process exits. m and a are the caches of the process.
// Call it on l with the Cache held, and only once in a process.
func Pace(l loop.Loop, m *Memory, a *Ahead) {
	(&gcPacer{loop: l, memory: m, ahead: a, percent: readMetric("/gc/gogc:percent")}).pace()
}

func readMetric(name string) uint64 {
	s := []metrics.Sample{{Name: name}}
	metrics.Read(s)
	return s[0].Value.Uint64()
}

func (p *gcPacer) pace() {
	if p.percent > math.MaxInt32 { // GOGC=off
		return
	}
	takes := p.memory.bytes() + p.ahead.bytes()
	if want := collectAt(p.percent, readMetric("/gc/heap/live:bytes"), uint64(takes)); want != p.now {
		p.now = want
		debug.SetGCPercent(want)
	}
	p.loop.After(paceEvery, p.pace)
}

// collectAt returns the GOGC value at which garbage may grow to the given percentage of the live memory outside
// the cache. The parameters live and cache are the sizes of all live memory and of the cache, in bytes.
func collectAt(percent, live, cache uint64) int {
	if live < cache { // there was no collection since the cache was allocated
		live += cache
	}
	return int(max(1, percent*max(live-cache, cache/leastGarbage)/live))
}

// MostBytes returns the most memory that m can add to its process: 5/4 of its size, plus the memory for its
// SSD.
func (m *Memory) MostBytes() int64 {
	n := int64(m.ring.Capacity()) / 4 * 5
	if m.ssd != nil {
		n += m.ssd.MemoryBytes()
	}
	return n
}

// bytes returns how much memory m takes, with its SSD.
func (m *Memory) bytes() int64 {
	n := int64(m.ring.Capacity()) + int64(len(m.notes))*int64(unsafe.Sizeof(m.notes[0])) +
		int64(len(m.came))*int64(unsafe.Sizeof(m.came[0]))
	if m.ssd != nil {
		n += m.ssd.MemoryBytes()
	}
	return n
}

// bytes returns how much memory the fetched data take.
func (a *Ahead) bytes() int64 { return int64(a.size-a.freeBlocks) * block.Size }
