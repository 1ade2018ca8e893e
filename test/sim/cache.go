package sim

import (
	"math/rand/v2"

	"firn.io/firn/cache"
	"firn.io/firn/cluster"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

// The SSD cache of a gateway is so small that its slots are reused from time to time.
const (
	ssdFile  = 1 << 20
	ssdBytes = 4 * ssdFile
)

// newCache returns the cache of a new process. With odd seeds, its memory is so small that reads of
// the whole volume evict the hot set. The content of the SSD is reused if the previous process shut down cleanly.
func (s *seat) newCache(l loop.Loop, now clock.Clock) *cache.Memory {
	c := s.c
	bytes := int64(8 << 20)
	if c.opt.Seed%2 == 1 {
		bytes = 1 << 20
	}
	m, err := cache.NewMemory(bytes)
	if err != nil {
		panic(err)
	}
	ssd, err := cache.OpenSSD(cache.SSDConfig{FS: s.disk, Dir: "ssd", Bytes: ssdBytes, FileBytes: ssdFile, Loop: l,
		Clock: now, Log: s.c.log().With("gateway", s.name)})
	if err != nil {
		panic(err)
	}
	m.Extend(ssd)
	c.memories = append(c.memories, m)
	return m
}

// cacheOf returns the cache of an attachment. If the volume is a clone, its parent is cached too.
func (g *process) cacheOf(a *cluster.Attachment) gateway.Cache {
	a.OverParent(g.cacheParent)
	return g.cache.For(a.Loop(), a.Loop(), a)
}

func (g *process) cacheParent(p *cluster.Attachment) cluster.ParentView {
	p.OverParent(g.cacheParent)
	return g.cache.ForParent(p.Loop(), p.Loop(), p)
}

// closeCache closes the cache. Call it after the last volume has been closed.
func (g *process) closeCache(done func(error)) {
	g.cache.Run(g.loop, func() { g.cache.Memory.Close(done) })
}

// cached returns the sum of the statistics of all gateway caches.
func (c *Cluster) cached() (sum cache.Stats) {
	for _, m := range c.memories {
		s := m.Stats()
		sum.Lent, sum.Copied, sum.SSD, sum.Missed = sum.Lent+s.Lent, sum.Copied+s.Copied, sum.SSD+s.SSD,
			sum.Missed+s.Missed
	}
	return sum
}

// hotBlocks is the number of blocks at each end of the volume that are used repeatedly. It is
// small, so that reads and changes of the same block often overlap.
const hotBlocks = 5

// hot picks one or two random blocks of the hot set. Some hot blocks are at the end of the volume, so
// that a shrink cuts them off.
func hot(r *rand.Rand, sectors int64) (from, n int64) {
	const unit = 8
	from, n = unit*r.Int64N(hotBlocks), unit*(1+r.Int64N(2))
	if r.IntN(2) == 0 {
		from = sectors/unit*unit - n - from
	}
	return from, n
}

// readNear reads as the frontends do: from memory if possible, or else through the volume.
func (a *attachment) readNear(off int64, n int, done func([]byte, error)) {
	if l, ok := a.volume.ReadMemory(off, n); ok {
		done(l.Bytes(), nil)
		l.Release()
		return
	}
	a.volume.ReadAsync(a.seat.c.ctx, off, n, done)
}

// aheadBytes is how much readahead may hold in a gateway. It is small, so that readahead has to
// evict data.
const aheadBytes = 2 << 20

// goOn returns the first sector of the next read. To imitate a sequential reader, that is usually the sector at
// which the previous read ended. Otherwise it is the argument from.
func (a *attachment) goOn(dice int, from, n, sectors int64) int64 {
	if dice%8 != 0 && a.at+n <= sectors {
		from = a.at
	}
	a.at = from + n
	return from
}

// readAhead returns how many reads were answered by the readahead of all gateways.
func (c *Cluster) readAhead() (reads uint64) {
	for _, a := range c.aheads {
		reads += a.Stats().Reads
	}
	return reads
}
