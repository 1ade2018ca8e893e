package cache

import (
	"context"
	"slices"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
)

// readaheadFetch is one request for blocks that a stream is expected to read. It also holds the answer.
type readaheadFetch struct {
	v *readahead
	// first is the first block that was requested. [from, to) is the part of the requested blocks that may
	// still be served.
	from, to, first uint64
	count           int // blocks that were requested
	unread          int // blocks in [from, to) that no read has used
	cancel          context.CancelFunc
	counts          *aheadCounts // the counters of the read that caused the fetch
	// holders counts the references to the fetch: one for the stream, and one for each read that waits for
	// the fetch or copies from it.
	holders int

	responded bool
	err       error
	pieces    []payload.Piece
	waiting   []*joinedRead
}

func (v *readahead) fetch(s *readStream, from, to uint64, counts *aheadCounts) {
	n := int(to - from)
	ctx, cancel := context.WithCancel(context.Background())
	f := &readaheadFetch{v: v, from: from, to: to, first: from, count: n, unread: n, cancel: cancel, counts: counts,
		holders: 1}
	s.fetches = append(s.fetches, f)
	v.flying = append(v.flying, f)
	v.ahead.freeBlocks -= n
	counts.fetches.Add(1)
	counts.fetched.Add(uint64(n))
	v.of.readSource(ctx, from, n, f.done)
}

func (f *readaheadFetch) done(got []payload.Piece, err error) {
	f.v.of.take()
	defer f.v.of.release()
	f.cancel()
	f.responded, f.err, f.pieces = true, err, slices.Clone(got)
	f.v.flying = slices.DeleteFunc(f.v.flying, func(o *readaheadFetch) bool { return o == f })
	waiting := f.waiting
	f.waiting = nil
	if f.holders == 0 {
		f.free()
	}
	for _, r := range waiting {
		if r.left--; r.left == 0 {
			r.finish()
		}
	}
}

// leave drops one reference to f. Dropping the last reference frees f's data, or cancels f if it is
// still in flight.
func (f *readaheadFetch) leave() {
	if f.holders--; f.holders > 0 {
		return
	}
	if f.responded {
		f.free()
	} else {
		f.cancel()
	}
}

func (f *readaheadFetch) free() {
	f.v.ahead.freeBlocks += f.count
	for _, p := range f.pieces {
		if p.Buf != nil {
			p.Buf.Release()
		}
	}
	f.pieces = nil
}

// release removes fetch i from the stream.
func (s *readStream) release(i int) {
	f := s.fetches[i]
	s.wasted += f.unread
	s.fetches = slices.Delete(s.fetches, i, i+1)
	f.leave()
}

// drop invalidates the blocks [from, to) in the stream's fetches. If a fetch has blocks on both sides of that
// range, drop keeps only those after it, because the reader has yet to reach them.
func (s *readStream) drop(from, to uint64) {
	for i := 0; i < len(s.fetches); i++ {
		f := s.fetches[i]
		if f.to <= from || to <= f.from {
			continue
		}
		if to < f.to {
			f.from = to
		} else {
			f.to = max(from, f.from)
		}
		if f.unread = min(f.unread, int(f.to-f.from)); f.unread == 0 {
			s.release(i)
			i--
		}
	}
}

// joinedRead is a read that is answered from fetched data, or waits for fetches in flight.
type joinedRead struct {
	v        *readahead
	ctx      context.Context
	from, to uint64
	counts   *aheadCounts                 // where the read is counted
	done     func([]payload.Piece, error) // nil once it has been called

	fetches []*readaheadFetch // the fetches that cover the read, in order
	left    int               // how many of them are unanswered
}

// join returns a read that takes the blocks [from, to) from the stream's fetches. It returns nil unless all
// of these blocks are fetched or being fetched.
func (s *readStream) join(from, to uint64) *joinedRead {
	first, at := 0, from
	for first < len(s.fetches) && s.fetches[first].to <= from {
		first++
	}
	last := first
	for ; at < to; last++ {
		if last == len(s.fetches) || s.fetches[last].from > at || s.fetches[last].err != nil {
			return nil
		}
		at = s.fetches[last].to
	}
	r := &joinedRead{from: from, to: to, fetches: slices.Clone(s.fetches[first:last])}
	for i := last - 1; i >= first; i-- {
		f := s.fetches[i]
		n := min(f.unread, int(min(to, f.to)-max(from, f.from)))
		s.used += n
		f.counts.used.Add(uint64(n))
		f.holders++
		if !f.responded {
			f.waiting = append(f.waiting, r)
			r.left++
		}
		if f.unread -= n; f.unread == 0 {
			s.release(i)
		}
	}
	return r
}

// start starts the read. The caller must first set the fields that join left empty.
func (r *joinedRead) start() {
	if r.left == 0 {
		r.v.of.loop.Post(r.finish)
		return
	}
	r.v.tickLater()
}

// giveUp fails the read with kind Canceled if its caller has given up. Otherwise it does nothing.
func (r *joinedRead) giveUp() {
	if r.done != nil && r.ctx.Err() != nil {
		r.respond(nil, block.Wrap(block.Canceled, context.Cause(r.ctx), "the caller gave up"))
	}
}

func (r *joinedRead) respond(got []payload.Piece, err error) {
	done := r.done
	r.done = nil
	r.v.of.respond(done, got, err)
}

// finish answers the read when all its fetches are answered.
func (r *joinedRead) finish() {
	var got []payload.Piece
	failed := r.done == nil
	for _, f := range r.fetches {
		failed = failed || f.err != nil
	}
	if !failed {
		got = r.collect()
	}
	for _, f := range r.fetches {
		f.leave()
	}
	switch {
	case r.done == nil:
	case !failed && r.v.leased():
		r.counts.reads.Add(1)
		r.respond(got, nil)
	default: // a fetch has failed or the lease has ended, so read from the cluster instead
		for _, p := range got {
			if p.Buf != nil {
				p.Buf.Release()
			}
		}
		r.v.of.readSource(r.ctx, r.from, int(r.to-r.from), r.done)
	}
}

// collect returns the pieces of the read. It takes a reference to each buffer.
func (r *joinedRead) collect() []payload.Piece {
	got := make([]payload.Piece, 0, 2)
	at := r.from
	for _, f := range r.fetches {
		b := f.first // the block where the piece begins
		for _, p := range f.pieces {
			next := b + uint64(p.Bytes/block.Size)
			if to := min(next, r.to); b <= at && at < to {
				part := payload.Piece{Bytes: int(to-at) * block.Size}
				if p.Buf != nil {
					part.Off, part.Buf = p.Off+int(at-b)*block.Size, p.Buf.Retain()
				}
				got = append(got, part)
				at = to
			}
			b = next
		}
	}
	return got
}
