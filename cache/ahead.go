package cache

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
)

// Limits of readahead, in blocks unless noted otherwise.
const (
	// maxStreams bounds the sequential readers of one volume that get readahead at the same time.
	maxStreams = 4
	// firstWindow is how far ahead a new stream fetches. The window grows with the number of fetched
	// blocks that the stream has read, up to maxWindow. The largest window hides an object store's
	// latency of 20 ms at 400 MB/s.
	firstWindow = 128 << 10 / block.Size
	maxWindow   = 8 << 20 / block.Size
	// maxFetch bounds the size of one request to the cluster. No request crosses a multiple of maxFetch, and
	// therefore none crosses a chunk boundary.
	maxFetch = block.MaxEntryBytes / block.Size
	// near is the largest distance between a read and a stream's position at which the read still counts as
	// part of the stream. Some slack is needed because a client's reads may arrive out of order.
	near = maxFetch
	// A stream starts after minReads adjacent reads. If earlier streams fetched too many blocks that clients
	// never read, more adjacent reads are required, up to maxReads.
	minReads, maxReads = 2, 64
	// recentReads is how many recent reads are remembered. A new read is compared with them to detect adjacent reads.
	recentReads = 16
	// A stream may be evicted once the volume has had idleReads reads since the stream's last read. A stream
	// ends after idleTicks ticks without a read. Ticks are aheadTick apart.
	idleReads = 64
	idleTicks = 3
	aheadTick = time.Second
)

// Ahead is the memory for readahead, which all volumes of a Cache share.
type Ahead struct {
	size       int // capacity, in blocks
	freeBlocks int // unused capacity, in blocks

	// clients counts the reads of clients, and warming counts the reads that a Prefetch issues.
	clients, warming aheadCounts
}

// aheadCounts holds the counters behind AheadStats. Amounts of data are in blocks instead of bytes.
type aheadCounts struct{ fetches, fetched, used, reads atomic.Uint64 }

// NewAhead returns an Ahead that holds at most the given number of bytes.
func NewAhead(bytes int64) *Ahead {
	return &Ahead{size: int(bytes / block.Size), freeBlocks: int(bytes / block.Size)}
}

// AheadStats reports what an Ahead has done for clients.
type AheadStats struct {
	// Fetches counts requests to the cluster. FetchedBytes is the amount of data requested, and
	// UsedBytes the part of it that clients have read.
	Fetches, FetchedBytes, UsedBytes uint64
	// Reads counts the client reads that were answered from fetched data.
	Reads uint64
}

// Stats returns the current counts. Any goroutine may call it.
func (a *Ahead) Stats() AheadStats {
	c := &a.clients
	return AheadStats{Fetches: c.fetches.Load(), FetchedBytes: c.fetched.Load() * block.Size,
		UsedBytes: c.used.Load() * block.Size, Reads: c.reads.Load()}
}

// readahead fetches what the sequential readers of one volume will read next.
//
// It never serves a block that is older than the last acknowledged change (K1):
//   - It does not fetch blocks that a change in flight covers.
//   - Before a change is sent, its blocks are dropped from fetched data and from fetches in flight.
//     Only reads that began earlier still get them.
//   - Fetched data are served only if the lease is still valid. That check comes last.
type readahead struct {
	of    *Volume
	ahead *Ahead

	streams []*readStream     // in the order in which they started
	flying  []*readaheadFetch // fetches that are not answered yet
	ticking bool

	reads  int // number of reads so far
	recent [recentReads]recentRead
	oldest int // index of the oldest entry in recent
	need   int // how many adjacent reads start a stream
}

// recentRead is a series of adjacent reads. end is where the last one ended.
type recentRead struct {
	end   uint64
	reads int
}

// readStream is a sequential reader.
type readStream struct {
	at      uint64            // where its furthest read ended
	end     uint64            // where the fetched blocks end
	fetches []*readaheadFetch // in order, disjoint
	// used counts the fetched blocks that were read, wasted those that were dropped unread.
	used, wasted int
	seen         int // the value of readahead.reads at its last read
	idle         int // ticks since its last read
}

// drop invalidates the blocks [from, to) in all streams.
func (v *readahead) drop(from, to uint64) {
	for _, s := range v.streams {
		if len(s.fetches) > 0 && s.fetches[0].from < to && from < s.end {
			s.drop(from, to)
		}
	}
}

// read reads count blocks: from prefetched data if possible, or else from the cluster.
func (v *readahead) read(ctx context.Context, from uint64, count int, counts *aheadCounts,
	done func([]payload.Piece, error)) {
	to := from + uint64(count)
	if s := v.follow(from, to); s != nil && !v.of.over && v.leased() {
		v.extend(s, count, counts)
		if r := s.join(from, to); r != nil {
			r.v, r.ctx, r.counts, r.done = v, ctx, counts, done
			r.start()
			return
		}
	}
	v.of.readSource(ctx, from, count, done)
}

func (v *readahead) leased() bool { return v.of.clock.Now() < v.of.source.ValidUntil() }

// follow returns the stream that a read belongs to, or nil. The read may start a new stream.
func (v *readahead) follow(from, to uint64) *readStream {
	v.reads++
	var best *readStream
	for _, s := range v.streams { // a read may continue more than one stream
		if from+near >= s.at && (from <= s.at+near || from < s.end) &&
			(best == nil || distance(from, s.at) < distance(from, best.at)) {
			best = s
		}
	}
	if s := best; s != nil {
		if from <= s.at+near {
			s.at = max(s.at, to)
		}
		s.seen, s.idle = v.reads, 0
		return s
	}
	for i := range v.recent {
		if r := &v.recent[i]; r.end == from && r.reads > 0 {
			r.end, r.reads = to, r.reads+1
			if r.reads < v.need || len(v.streams) == maxStreams && !v.vacate() {
				return nil
			}
			*r = recentRead{}
			s := &readStream{at: to, end: to, seen: v.reads}
			v.streams = append(v.streams, s)
			v.tickLater()
			return s
		}
	}
	v.recent[v.oldest] = recentRead{to, 1}
	v.oldest = (v.oldest + 1) % recentReads
	return nil
}

func distance(a, b uint64) uint64 { return max(a, b) - min(a, b) }

// vacate ends the least recently read stream if it seems idle, and reports whether it did.
func (v *readahead) vacate() bool {
	last := v.streams[0]
	for _, s := range v.streams {
		if s.seen < last.seen {
			last = s
		}
	}
	if v.reads-last.seen < idleReads {
		return false
	}
	v.end(last)
	return true
}

// extend fetches what a stream needs next, after a read of count blocks.
func (v *readahead) extend(s *readStream, count int, counts *aheadCounts) {
	for len(s.fetches) > 0 && s.fetches[0].to+near < s.at {
		s.release(0)
	}
	if s.wasted > s.used+firstWindow {
		v.end(s)
		return
	}
	if s.used+s.wasted > 4*maxWindow { // so that recent reads weigh more
		s.used, s.wasted = s.used/2, s.wasted/2
	}
	window := uint64(max(count, min(max(s.used, firstWindow), maxWindow)))
	last := uint64((v.of.size + block.Size - 1) / block.Size)
	s.end = max(s.end, s.at)
	goal := s.at + window
	if window == maxWindow { // a node fetches a cold chunk in one call if all of it is requested at once
		goal = (goal + block.BlocksPerChunk/2) / block.BlocksPerChunk * block.BlocksPerChunk
	}
	for goal = min(goal, last); s.end < goal; {
		border := min((s.end/maxFetch+1)*maxFetch, last)
		to := min(goal, border)
		// Prefer a few large requests to one for each read.
		if to < border && to-s.end < window/2 || v.of.changing(s.end, to) {
			return
		}
		for v.ahead.freeBlocks < int(to-s.end) {
			if !v.vacate() {
				return
			}
		}
		v.fetch(s, s.end, to, counts)
		s.end = to
	}
}

// end ends a stream. If the stream wasted too much, the next one needs more adjacent reads to
// start.
func (v *readahead) end(s *readStream) {
	v.streams = slices.DeleteFunc(v.streams, func(o *readStream) bool { return o == s })
	for len(s.fetches) > 0 {
		s.release(0)
	}
	if s.wasted > s.used+firstWindow {
		v.need = min(2*v.need, maxReads)
	} else if s.used > s.wasted {
		v.need = minReads
	}
}

func (v *readahead) endAll() {
	for len(v.streams) > 0 {
		v.end(v.streams[0])
	}
}

// tickLater schedules the next tick. Ticks go on while there are streams or unanswered fetches.
func (v *readahead) tickLater() {
	if !v.ticking {
		v.ticking = true
		v.of.loop.After(aheadTick, v.tick)
	}
}

func (v *readahead) tick() {
	v.ticking = false
	for _, s := range slices.Clone(v.streams) {
		if s.idle++; s.idle >= idleTicks {
			v.end(s)
		}
	}
	for _, f := range slices.Clone(v.flying) {
		for _, r := range f.waiting {
			r.giveUp()
		}
	}
	if len(v.streams)+len(v.flying) > 0 {
		v.tickLater()
	}
}
