package cache

import (
	"context"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
)

// Read implements gateway.Cache. It tries memory, the SSD, readahead and the cluster, in that order. A
// hit in memory does not take the cache's lock.
func (v *Volume) Read(ctx context.Context, c block.Chunk, at block.Index, count int,
	done func([]payload.Piece, error)) {
	buf := v.joinCached(block.Offset(c, at), count*block.Size)
	current := v.current() // called on misses too, because it renews v.until for reads off the loop
	if buf != nil && current {
		v.mem.copied.Add(1)
		v.copied.Add(1)
		v.home.Post(func() { done([]payload.Piece{{Bytes: buf.Len(), Buf: buf}}, nil) })
		return
	}
	if buf != nil {
		buf.Release()
	}
	v.take()
	defer v.release()
	if from := blockAt(c, at); !current || !v.readSSD(ctx, from, count, done) {
		v.readMissed(ctx, from, count, done)
	}
}

// Hits implements gateway.Cache.
func (v *Volume) Hits() (memory, ssd uint64) { return v.copied.Load(), v.fromSSD.Load() }

// current reports whether the lease is valid now. Call it after looking up the blocks, not before.
func (v *Volume) current() bool {
	valid, now := v.source.ValidUntil(), v.clock.Now()
	v.until.Store(int64(min(valid, now.Add(leaseTrust))))
	return now < valid
}

// readMissed reads blocks that neither memory nor the SSD can serve, from readahead or the cluster. It
// caches the result unless the read is longer than maxKept.
func (v *Volume) readMissed(ctx context.Context, from uint64, count int, done func([]payload.Piece, error)) {
	v.mem.missed.Add(1)
	counts := &v.cache.Ahead.clients
	if count > maxKept {
		v.readahead.read(ctx, from, count, counts, done)
		return
	}
	asked := v.watch(from, count)
	v.readahead.read(ctx, from, count, counts, func(got []payload.Piece, err error) {
		if err == nil {
			v.take()
			v.keep(asked, from, got)
			v.release()
		}
		done(got, err)
	})
}

// readSource starts a read from the cluster. It unlocks the cache during the call, so other loops may use the cache.
func (v *Volume) readSource(ctx context.Context, from uint64, count int, done func([]payload.Piece, error)) {
	v.release()
	v.source.Read(ctx, block.Chunk(from/block.BlocksPerChunk), block.Index(from%block.BlocksPerChunk), count, done)
	v.take()
}

// respond calls done, the callback of a read. It unlocks the cache during the call, so other loops may
// use the cache.
func (v *Volume) respond(done func([]payload.Piece, error), got []payload.Piece, err error) {
	v.release()
	done(got, err)
	v.take()
}

// readSSD reads blocks from memory where possible, and the rest from the SSD. It returns false if a
// block is in neither. The result is served only if the lease is still valid and no change to the blocks'
// cells was in flight during the read.
func (v *Volume) readSSD(ctx context.Context, from uint64, count int, done func([]payload.Piece, error)) bool {
	s := v.mem.ssd
	if s == nil || count > maxKept || v.over || len(s.reads) == MaxSSDReads || !s.usable() {
		return false
	}
	r := &ssdRead{v: v, buf: payload.New(count * block.Size)}
	lacked := uint32(0) // one bit for each block that is not in memory
	for i := range count {
		b := from + uint64(i)
		space := v.space(b)
		if p := v.mem.get(space, b); p != nil {
			copy(r.block(i), p)
			continue
		}
		if !s.want(r, i, space, b) {
			r.buf.Release()
			return false
		}
		lacked |= 1 << i
	}
	asked := v.watch(from, count)
	s.read(r, func(ok bool) {
		if ok && v.unchanged(asked, from, count) && v.current() {
			v.mem.fromSSD.Add(1)
			v.fromSSD.Add(1)
			for i := range count {
				if b := from + uint64(i); lacked>>i&1 != 0 {
					v.mem.put(v.space(b), b, r.block(i))
				}
			}
			v.respond(done, []payload.Piece{{Bytes: r.buf.Len(), Buf: r.buf}}, nil)
			return
		}
		if ok {
			r.buf.Release()
		}
		v.readMissed(ctx, from, count, done)
	})
	return true
}

// keep offers blocks that were just read to the memory cache, except those whose cell may have changed during
// the read. The parameter got holds the data, starting at block b. The parameter asked is the value that
// Volume.watch returned before the read.
func (v *Volume) keep(asked, b uint64, got []payload.Piece) {
	for _, g := range got {
		data := g.Data()
		for i := 0; i < g.Bytes; i += block.Size {
			if v.unchanged(asked, b, 1) {
				var p []byte
				if data != nil {
					p = data[i:][:block.Size]
				}
				v.mem.put(v.space(b), b, p)
			}
			b++
		}
	}
}

// joinCached copies n bytes at off into one buffer. It returns nil if memory does not hold them all.
func (v *Volume) joinCached(off int64, n int) *payload.Buf {
	b := uint64(off / block.Size)
	p := v.mem.get(v.space(b), b)
	if p == nil {
		return nil
	}
	buf := payload.New(n)
	rest := buf.Bytes()
	for skip := off % block.Size; ; skip = 0 {
		rest = rest[copy(rest, p[skip:]):]
		if len(rest) == 0 {
			return buf
		}
		b++
		if p = v.mem.get(v.space(b), b); p == nil {
			buf.Release()
			return nil
		}
	}
}

// borrowedSlice is part of a slice that Memory.get returned. It has nothing to release.
type borrowedSlice []byte

func (l borrowedSlice) Bytes() []byte { return l }

func (l borrowedSlice) Release() {}

// ReadMemory implements gateway.Cache.
func (v *Volume) ReadMemory(off int64, n int) (block.Lent, bool) {
	if n <= 0 {
		return nil, false
	}
	l := v.lend(off, n)
	if l == nil {
		return nil, false
	}
	if int64(v.clock.Now()) >= v.until.Load() {
		l.Release()
		return nil, false
	}
	v.mem.lent.Add(1)
	return l, true
}

func (v *Volume) lend(off int64, n int) block.Lent {
	if skip := int(off % block.Size); skip+n <= block.Size {
		b := uint64(off / block.Size)
		if p := v.mem.get(v.space(b), b); p != nil {
			return borrowedSlice(p[skip:][:n])
		}
		return nil
	}
	if buf := v.joinCached(off, n); buf != nil {
		return buf
	}
	return nil
}
