package nbd

import (
	"crypto/tls"
	"net"
	"runtime"
	"sync"
	"sync/atomic"
	"time"
)

// With more than deepQueue requests in flight, several tend to end at once. The writer then yields before it writes,
// so that their replies share a system call.
const deepQueue = 4

// outgoingData is data that must be written to the connection contiguously.
type outgoingData interface {
	// segments appends the data to dst.
	segments(dst net.Buffers) net.Buffers
	// bytes returns the length of the data.
	bytes() int
	// sent is called once, after the data has been written or discarded.
	sent()
}

// replyWriter is the combining writer of a connection. A goroutine that finds it idle becomes the
// writer and continues until the queue is empty. The others only append to the queue. Replies that
// are ready at the same time thus leave in one system call.
type replyWriter struct {
	nc    net.Conn
	now   func() time.Time
	stall time.Duration

	mu      sync.Mutex
	moved   sync.Cond
	queue   []outgoingData
	writing bool
	err     error
	// broken is true once err is not nil. The reading goroutine checks it often, so it is atomic.
	broken atomic.Bool
	// deep means that more than deepQueue requests were in flight when the last one ended.
	deep atomic.Bool
	// queued counts the items given to the writer, and done counts those that it has finished. Items
	// finish in the order in which they were queued.
	queued, done uint64

	// The fields below belong to the current writer.
	batch    []outgoingData
	vec      net.Buffers
	space    net.Buffers
	deadline time.Time
	// coalesced is used with TLS: it joins the segments into one write. A TLS record for each
	// segment would cost more than the copy.
	coalesced []byte
}

func newReplies(nc net.Conn, now func() time.Time, stall time.Duration) *replyWriter {
	w := &replyWriter{nc: nc, now: now, stall: stall}
	w.moved.L = &w.mu
	if _, ok := nc.(*tls.Conn); ok {
		w.coalesced = make([]byte, 0, coalesceBytes)
	}
	return w
}

// send queues o. If nobody is writing, the calling goroutine becomes the writer.
func (w *replyWriter) send(o outgoingData) {
	w.mu.Lock()
	w.enqueue(o, true)
}

// sendAndWait queues o and waits until it has been written. The goroutine that reads the connection uses it
// instead of send, which limits how much that goroutine can queue.
func (w *replyWriter) sendAndWait(o outgoingData) error {
	w.mu.Lock()
	ticket := w.queued + 1
	w.enqueue(o, false)
	w.mu.Lock()
	defer w.mu.Unlock()
	for w.done < ticket {
		w.moved.Wait()
	}
	return w.err
}

// enqueue is called with w.mu locked and unlocks it. With yield, it lets other goroutines add their replies first.
func (w *replyWriter) enqueue(o outgoingData, yield bool) {
	w.queue = append(w.queue, o)
	w.queued++
	if w.writing {
		w.mu.Unlock()
		return
	}
	w.writing = true
	for len(w.queue) > 0 {
		if yield && w.deep.Load() {
			w.mu.Unlock()
			runtime.Gosched()
			w.mu.Lock()
		}
		w.queue, w.batch = w.batch[:0], w.queue
		failed := w.err != nil
		w.mu.Unlock()
		var err error
		if !failed {
			err = w.write()
		}
		for i, o := range w.batch {
			o.sent()
			w.batch[i] = nil
		}
		if err != nil {
			w.hangUp(err)
		}
		w.mu.Lock()
		w.done += uint64(len(w.batch))
		w.moved.Broadcast()
	}
	w.writing = false
	w.mu.Unlock()
}

// hangUp closes the connection. Unwritten replies are discarded, and the reader gets an error. Only the
// first reason is recorded.
func (w *replyWriter) hangUp(why error) {
	w.mu.Lock()
	first := w.err == nil
	if first {
		w.err = why
		w.broken.Store(true)
	}
	w.mu.Unlock()
	if first {
		w.nc.Close()
	}
}

// reason returns why the connection was hung up, or nil.
func (w *replyWriter) reason() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.err
}

// write writes w.batch in steps of about 1 MiB. Each step must finish within the stall time.
func (w *replyWriter) write() error {
	for rest := w.batch; len(rest) > 0; {
		w.vec = w.space[:0]
		n := 0
		for len(rest) > 0 && (n == 0 || n+rest[0].bytes() <= maxQueuedBytes) {
			n += rest[0].bytes()
			w.vec = rest[0].segments(w.vec)
			rest = rest[1:]
		}
		w.space = w.vec
		if n == 0 {
			continue
		}
		// Setting the deadline costs more than reading the clock, so renew it only when half of it has passed.
		if now := w.now(); w.deadline.Sub(now) < w.stall/2 {
			w.deadline = now.Add(w.stall)
			if err := w.nc.SetWriteDeadline(w.deadline); err != nil {
				return err
			}
		}
		if w.coalesced != nil {
			if err := w.coalesce(); err != nil {
				return err
			}
			continue
		}
		if len(w.vec) == 1 {
			if _, err := w.nc.Write(w.vec[0]); err != nil {
				return err
			}
			continue
		}
		if _, err := w.vec.WriteTo(w.nc); err != nil {
			return err
		}
	}
	return nil
}

// coalesce writes w.vec in as few writes as the capacity of w.gathered allows.
func (w *replyWriter) coalesce() error {
	flush := func() error {
		if len(w.coalesced) == 0 {
			return nil
		}
		_, err := w.nc.Write(w.coalesced)
		w.coalesced = w.coalesced[:0]
		return err
	}
	for _, p := range w.vec {
		if len(w.coalesced)+len(p) > cap(w.coalesced) {
			if err := flush(); err != nil {
				return err
			}
		}
		if len(p) >= cap(w.coalesced) {
			if _, err := w.nc.Write(p); err != nil {
				return err
			}
			continue
		}
		w.coalesced = append(w.coalesced, p...)
	}
	return flush()
}

// replyBatch collects the replies of the goroutine that reads the connection. It copies short data into one
// buffer, and writes long loans without copying.
type replyBatch struct {
	buf   []byte
	from  int
	segs  net.Buffers
	loans []Loan
	n     int
}

func newBatch() *replyBatch { return &replyBatch{buf: make([]byte, 0, batchCopied)} }

// fits reports whether a reply of n bytes may be added before the next flush.
func (b *replyBatch) fits(n int) bool {
	return len(b.buf)+min(n, headroom+copyBelow) <= cap(b.buf) && (b.n == 0 || b.n+n <= batchBytes) &&
		len(b.loans) < maxBatchLoans
}

// head returns the buffer to append a header to. The caller passes the result to setHead.
func (b *replyBatch) head() []byte { return b.buf }

func (b *replyBatch) setHead(buf []byte) {
	b.n += len(buf) - len(b.buf)
	b.buf = buf
}

// lend adds a loan's bytes and takes over the loan.
func (b *replyBatch) lend(l Loan) {
	p := l.Bytes()
	b.n += len(p)
	if len(p) < copyBelow {
		b.buf = append(b.buf, p...)
		l.Release()
		return
	}
	b.seal()
	b.segs = append(b.segs, p)
	b.loans = append(b.loans, l)
}

// seal ends the current run of copied bytes.
func (b *replyBatch) seal() {
	if len(b.buf) > b.from {
		b.segs = append(b.segs, b.buf[b.from:])
		b.from = len(b.buf)
	}
}

func (b *replyBatch) segments(dst net.Buffers) net.Buffers {
	b.seal()
	return append(dst, b.segs...)
}

func (b *replyBatch) bytes() int { return b.n }

func (b *replyBatch) sent() {
	for i, l := range b.loans {
		l.Release()
		b.loans[i] = nil
	}
	clear(b.segs)
	b.buf, b.from, b.segs, b.loans, b.n = b.buf[:0], 0, b.segs[:0], b.loans[:0], 0
}
