package cache

import (
	"sync/atomic"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

const (
	// A Volume tracks changes per cell. It invalidates large ranges per region instead of block by block. The
	// constants cells and regions are the sizes of the tables, so cell and region numbers are taken modulo
	// these sizes. A collision only costs a miss.
	cellBlocks   = block.MaxExtentBlocks
	cells        = 4096
	regionBlocks = 16 * block.BlocksPerChunk
	regions      = 1024
	// maxDrops is the largest number of blocks that a change drops one by one. A larger change invalidates
	// whole regions.
	maxDrops = 2 * block.BlocksPerChunk
	// maxKept is the longest read, in blocks, whose answer is cached. Longer reads are taken to be
	// sequential, and caching them would evict data that are read at random.
	maxKept = 16
	// leaseTrust is how long the loop's last check of the lease stays good for reads that run outside the loop
	// (ReadMemory). After that, a read must go through the loop.
	leaseTrust = 500 * time.Millisecond
)

// Volume caches one attachment, from its beginning to its end. It implements gateway.Cache.
//
// It never serves a block that is older than the last acknowledged change (K1):
//   - A change drops its blocks before it is sent.
//   - An answer from the cluster is cached only if no change of its cells was in flight between request and
//     answer. watch detects changes in flight at the time of the request, and Drop records later ones.
//   - A hit is served only if the lease is still valid after the look-up.
type Volume struct {
	cache  *Cache
	mem    *Memory
	source Source
	home   loop.Loop   // the volume's loop
	loop   loop.Loop   // runs callbacks on home, and holds the cache meanwhile
	clock  clock.Clock // may be read from any goroutine

	spaces *keySpaces   // the spaces in the keys of its blocks; set by Begin
	until  atomic.Int64 // a clock.Instant: ReadMemory may answer until then

	copied, fromSSD atomic.Uint64 // like the counters in Memory, but for this attachment only

	// Used only on the volume's loop.
	changing  func(from, to uint64) bool
	readahead readahead
	over      bool
	size      int64
	notes     uint64        // number of calls of note
	noted     [cells]uint64 // for each cell, the value of notes at its last recorded change
	polling   bool          // a check for slow reads of the SSD is scheduled
	late      int           // successive checks that abandoned reads
}

// For returns the cache of an attachment that runs on l. The argument now is the clock of l. Any goroutine may call
// For.
func (c *Cache) For(l loop.Loop, now clock.Clock, s Source) *Volume {
	v := &Volume{cache: c, mem: c.Memory, source: s, home: l, loop: c.Loop(l), clock: now}
	v.readahead = readahead{of: v, ahead: c.Ahead, need: minReads}
	return v
}

func (v *Volume) take()    { v.cache.take(v.home) }
func (v *Volume) release() { v.cache.release() }

func blockAt(c block.Chunk, at block.Index) uint64 {
	return uint64(c)*block.BlocksPerChunk + uint64(at)
}

func (v *Volume) space(b uint64) uint64 { return v.spaces[b/regionBlocks%regions].Load() }

// Begin implements gateway.Cache.
func (v *Volume) Begin(changing func(from, to uint64) bool) {
	v.take()
	defer v.release()
	g := v.source.Geometry()
	v.changing, v.size, v.spaces = changing, g.SizeBytes, v.mem.resume(g.ID, v.source.Replaced())
	v.mem.attached[g.ID] = v.spaces
}

// End implements gateway.Cache. From now on nothing is cached, since the next attachment may use the
// same spaces. It is safe to keep the blocks after a detach: the blocks of changes in flight were
// already dropped, and none of those changes can take effect after the next attachment's Fence.
func (v *Volume) End(detached bool) {
	if v.over {
		return
	}
	v.take()
	defer v.release()
	v.over = true
	v.until.Store(0)
	v.readahead.endAll()
	if v.spaces != nil { // the view of a clone's parent may end before Begin
		v.mem.leave(v.source.Geometry().ID, v.source.AttachEpoch(), v.spaces, detached)
	}
}

// Resize implements gateway.Cache. It drops the blocks between the old and the new size, because
// the cluster zeroes that range by itself.
func (v *Volume) Resize(size int64) {
	if size == v.size {
		return
	}
	v.take()
	defer v.release()
	from, to := uint64(min(size, v.size)/block.Size), uint64((max(size, v.size)+block.Size-1)/block.Size)
	v.size = size
	v.forget(from, to)
	v.note(from, to)
	v.readahead.endAll()
}

// Drop implements gateway.Cache.
func (v *Volume) Drop(from, to uint64) {
	v.take()
	defer v.release()
	v.forget(from, to)
	v.note(from, to)
	v.readahead.drop(from, to)
}

// Forget implements gateway.Cache.
func (v *Volume) Forget() {
	if v.over { // the next attachment may use the same spaces
		return
	}
	v.take()
	defer v.release()
	v.forget(0, regions*regionBlocks)
	v.readahead.endAll()
}

// forget removes the blocks [from, to) from memory and from the SSD.
func (v *Volume) forget(from, to uint64) {
	if to-from <= maxDrops {
		for b := from; b < to; b++ {
			v.mem.drop(v.space(b), b)
		}
		return
	}
	space := v.mem.newSpace()
	first := from / regionBlocks
	for r := first; r <= (to-1)/regionBlocks && r < first+regions; r++ {
		v.mem.rename(v.spaces, int(r%regions), space)
	}
}

// note records a change to the cells of the blocks [from, to), so that reads in flight do not cache those
// cells.
func (v *Volume) note(from, to uint64) {
	v.notes++
	first := from / cellBlocks
	for i := first; i <= (to-1)/cellBlocks && i < first+cells; i++ {
		v.noted[i%cells] = v.notes
	}
}

// watch must be called before reading n blocks starting at b. It returns the current change counter, which the
// caller passes to Volume.unchanged after the read. If one of the cells has a change in flight, watch records
// that change now, because the change may end before the read does.
func (v *Volume) watch(b uint64, n int) (asked uint64) {
	asked = v.notes
	for at := b - b%cellBlocks; at < b+uint64(n); at += cellBlocks {
		if v.changing(at, at+cellBlocks) {
			v.note(at, at+cellBlocks)
		}
	}
	return asked
}

// unchanged reports whether the n blocks starting at b are safe to cache: none of their cells has had a change
// in flight since the call of Volume.watch, and the attachment has not ended. The parameter asked is the result
// of that call.
func (v *Volume) unchanged(asked, b uint64, n int) bool {
	for i := b / cellBlocks; i <= (b+uint64(n)-1)/cellBlocks; i++ {
		if v.noted[i%cells] > asked {
			return false
		}
	}
	return !v.over
}
