package cache

import (
	"context"
	"slices"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
)

const (
	// prefetchBlocks is the size of one read of a Prefetch. Readahead combines them into larger
	// requests.
	prefetchBlocks = 32
	// prefetchScans bounds how many blocks a Prefetch looks up in the cache during one turn of the loop.
	prefetchScans = 64
	// A Prefetch may fill memory faster than the SSD can take the blocks that memory evicts. The Prefetch
	// then pauses for prefetchPause, up to maxPauses times.
	prefetchPause = 5 * time.Millisecond
	maxPauses     = 200
)

// FreeSpace returns how many bytes of volume data a Memory and its SSD can hold. Any goroutine may call it.
func (m *Memory) FreeSpace() (memory, ssd int64) {
	if m.ssd != nil {
		ssd = int64(m.ssd.count.Load()) * block.Size
	}
	return int64(m.window) * block.Size, ssd
}

// Drop forgets the data of a detached volume, or everything if id is zero. Before dropping
// everything, call Volume.Forget for all attached volumes. The caller must hold the
// cache (Cache.Run).
func (m *Memory) Drop(id block.VolumeID) {
	all := id == block.VolumeID{}
	m.past = slices.DeleteFunc(m.past, func(p detachedVolume) bool {
		if !all && p.volume != id {
			return false
		}
		m.forget(p.spaces)
		return true
	})
	if all {
		_ = m.ring.Reset() // it cannot fail
		m.full = false
		if m.ssd != nil {
			m.ssd.reset()
		}
	}
}

// has reports whether a block is held, in memory or on the SSD.
func (m *Memory) has(space, b uint64) bool {
	if m.get(space, b) != nil {
		return true
	}
	if m.ssd == nil {
		return false
	}
	_, ok := m.ssd.slots.find(hashOf(space, b))
	return ok
}

// expect makes the next put of a block count as its second recent miss, so that it is admitted.
func (m *Memory) expect(space, b uint64) {
	m.note(space, b).Store(max(m.misses, wasRead+1))
}

// prefetchRun is a Prefetch in progress.
type prefetchRun struct {
	v      *Volume
	ctx    context.Context
	at, to uint64
	done   func(error)
	pauses int
}

// Prefetch reads n bytes at off into the cache, but no more than the cache can hold. The caller must have
// checked the bounds. Prefetch fails with the same kinds of errors as a read.
func (v *Volume) Prefetch(ctx context.Context, off, n int64, done func(error)) {
	v.take()
	defer v.release()
	memory, ssd := v.mem.FreeSpace()
	n = min(n, memory+ssd)
	(&prefetchRun{v: v, ctx: ctx, at: uint64(off / block.Size), to: uint64((off + n + block.Size - 1) / block.Size),
		done: done}).next()
}

func (p *prefetchRun) next() {
	v := p.v
	for range prefetchScans {
		if p.at < p.to && v.mem.has(v.space(p.at), p.at) {
			p.at++
			continue
		}
		p.read()
		return
	}
	v.loop.Post(p.next)
}

func (p *prefetchRun) read() {
	v := p.v
	if p.at >= p.to || p.ctx.Err() != nil {
		p.end(nil) // a caller that gave up ignores the result
		return
	}
	if s := v.mem.ssd; s != nil && s.behind() && p.pauses < maxPauses {
		p.pauses++
		v.loop.After(prefetchPause, p.read)
		return
	}
	from := p.at
	p.at = min(p.to, (from/prefetchBlocks+1)*prefetchBlocks)
	count := int(p.at - from)
	asked := v.watch(from, count)
	v.readahead.read(p.ctx, from, count, &v.cache.Ahead.warming, func(got []payload.Piece, err error) {
		v.take()
		defer v.release()
		if err != nil {
			p.end(err)
			return
		}
		for b := from; b < p.at; b++ {
			v.mem.expect(v.space(b), b)
		}
		s := v.mem.ssd
		if s != nil {
			s.insist = true
		}
		v.keep(asked, from, got)
		if s != nil {
			s.insist = false
		}
		for _, g := range got {
			if g.Buf != nil {
				g.Buf.Release()
			}
		}
		p.next()
	})
}

func (p *prefetchRun) end(err error) {
	p.v.release()
	p.done(err)
	p.v.take()
}
