package iscsi

import (
	"encoding/binary"
	"net"
	"sync"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/iscsi/pdu"
)

const (
	// Data shorter than copyBelow is copied into the batch, after its header. Longer data is written from its
	// own buffer, which stays in use until the write. A few bytes are not worth tying up a whole buffer.
	copyBelow = 16 << 10
	// copyLentBelow replaces copyBelow for a loan, which is memory borrowed from the device (block.Lent). At 4
	// KiB, writing straight from the loan costs less than copying.
	copyLentBelow = 2 << 10
	// batchBytes is how much may be queued before the connection's reader has to wait.
	batchBytes = 512 << 10
	// writeBytes limits the bytes of one system call, so that the write deadline catches a stalled initiator
	// rather than a long transfer.
	writeBytes = 1 << 20
)

// pduSender is the combining writer of a connection. A goroutine that finds the sender idle writes
// until the queue is empty. Meanwhile, other goroutines only append to the queue. Responses get their
// StatSN and command window in the order in which they are sent.
type pduSender struct {
	nc     net.Conn
	now    func() time.Time
	stall  time.Duration
	p      *sessionParams
	window func() (expCmdSN, maxCmdSN uint32)

	// scratch is a reusable header in which the reading goroutine builds its responses.
	scratch pdu.Header

	mu      sync.Mutex
	drained sync.Cond
	statSN  uint32
	cur     *outBatch
	spare   *outBatch
	writing bool
	err     error
}

// outBatch is data that is written together.
type outBatch struct {
	buf   []byte // copied data, which segs refer to
	from  int
	segs  net.Buffers
	space net.Buffers
	vec   net.Buffers // a part of space: what is left to write
	done  []func()
	loans []block.Lent
	n     int
}

func (b *outBatch) copy(p []byte) {
	b.buf = append(b.buf, p...)
	b.n += len(p)
}

func (b *outBatch) digest(sum uint32) {
	b.buf = binary.LittleEndian.AppendUint32(b.buf, sum)
	b.n += pdu.DigestLen
}

// put appends data to the batch. If len(data) < below, the data is copied. Otherwise it is kept by reference, kept
// is true, and the data must not change until it has been written.
func (b *outBatch) put(data []byte, below int) (kept bool) {
	if len(data) < below {
		b.copy(data)
		return false
	}
	b.seal()
	b.segs = append(b.segs, data)
	b.n += len(data)
	return true
}

func (b *outBatch) seal() {
	if len(b.buf) > b.from {
		b.segs = append(b.segs, b.buf[b.from:])
		b.from = len(b.buf)
	}
}

// sent releases the batch's resources once it has been written or discarded. The caller must hold no lock.
func (b *outBatch) sent() {
	for _, f := range b.done {
		f()
	}
	for _, l := range b.loans {
		l.Release()
	}
	clear(b.segs)
	clear(b.done)
	clear(b.loans)
	b.buf, b.from, b.segs, b.done, b.loans, b.n = b.buf[:0], 0, b.segs[:0], b.done[:0], b.loans[:0], 0
}

func newSender(nc net.Conn, opt *Options) *pduSender {
	o := &pduSender{nc: nc, now: opt.Now, stall: opt.StallTimeout, p: &sessionParams{}, cur: &outBatch{},
		spare: &outBatch{}}
	o.drained.L = &o.mu
	o.window = func() (uint32, uint32) { return 0, 0 }
	return o
}

// padding fills data segments up to a multiple of 4 bytes.
var padding [3]byte

// outFlags say how a PDU is sent.
type outFlags uint8

const (
	// takesStatSN gives the PDU a StatSN of its own.
	takesStatSN outFlags = 1 << iota
	// hasStatSN puts the next StatSN into the PDU without consuming it.
	hasStatSN
	// later queues the PDU without writing it yet. It goes out with the next write to the connection.
	later
)

// send appends a PDU. If done is not nil, it is called once the sender no longer needs the data of this
// PDU or of any earlier one. No lock is held then, so done may call send.
func (o *pduSender) send(h *pdu.Header, data []byte, f outFlags, done func()) {
	o.mu.Lock()
	over := o.err != nil
	if !over {
		o.head(h, len(data), f)
		sum := uint32(0)
		if o.p.dataDigest {
			sum = block.CRC(data)
		}
		o.cur.put(data, copyBelow)
		o.tail(len(data), sum)
		if done != nil {
			o.cur.done = append(o.cur.done, done)
		}
	}
	o.release(f)
	if over && done != nil {
		done()
	}
}

// lend appends a PDU that takes a StatSN and carries the n bytes held by loans. It releases the loans when they
// are no longer needed. The PDU is queued but not written yet, as if it had the flag "later".
func (o *pduSender) lend(h *pdu.Header, loans []block.Lent, n int) {
	o.mu.Lock()
	if o.err != nil {
		o.mu.Unlock()
		for _, l := range loans {
			l.Release()
		}
		return
	}
	o.head(h, n, takesStatSN)
	sum := uint32(0)
	for _, l := range loans {
		p := l.Bytes()
		if o.p.dataDigest {
			sum = block.UpdateCRC(sum, p)
		}
		if o.cur.put(p, copyLentBelow) {
			o.cur.loans = append(o.cur.loans, l)
		} else {
			l.Release()
		}
	}
	o.tail(n, sum)
	o.release(later)
}

// head appends the header of a PDU with n bytes of data. o.mu must be locked.
func (o *pduSender) head(h *pdu.Header, n int, f outFlags) {
	if f&(takesStatSN|hasStatSN) != 0 {
		h.SetWord(pdu.AtStatSN, o.statSN)
		if f&takesStatSN != 0 {
			o.statSN++
		}
	}
	exp, max := o.window()
	h.SetWord(pdu.AtExpCmdSN, exp)
	h.SetWord(pdu.AtMaxCmdSN, max)
	h.SetDataLen(n)
	o.cur.copy(h[:])
	if o.p.headerDigest {
		o.cur.digest(block.CRC(h[:]))
	}
}

// tail appends the padding and digest that follow n bytes of data. sum is the data's CRC. o.mu must be
// locked.
func (o *pduSender) tail(n int, sum uint32) {
	if n == 0 {
		return
	}
	pad := padding[:pdu.Padded(n)-n]
	o.cur.copy(pad)
	if o.p.dataDigest {
		o.cur.digest(block.UpdateCRC(sum, pad))
	}
}

// release writes out the queue, unless another goroutine is already writing. If f has the flag "later", release
// writes only if a full batch is queued. It is called with o.mu locked and unlocks it.
func (o *pduSender) release(f outFlags) {
	if o.writing || f&later != 0 && o.cur.n < batchBytes {
		o.mu.Unlock()
		return
	}
	o.writing = true
	for o.cur.n > 0 {
		b, err := o.cur, o.err
		o.cur, o.spare = o.spare, nil
		o.mu.Unlock()
		if err == nil {
			b.seal()
			err = o.write(b)
		}
		b.sent()
		o.mu.Lock()
		o.spare = b
		if err != nil && o.err == nil {
			o.err = err
			o.nc.Close() // the reader gets an error
		}
		o.drained.Broadcast()
	}
	o.writing = false
	o.mu.Unlock()
}

func (o *pduSender) write(b *outBatch) error {
	for rest := b.segs; len(rest) > 0; {
		n, k := 0, 0
		for k < len(rest) && (k == 0 || n+len(rest[k]) <= writeBytes) {
			n += len(rest[k])
			k++
		}
		if err := o.nc.SetWriteDeadline(o.now().Add(o.stall)); err != nil {
			return err
		}
		if k == 1 {
			if _, err := o.nc.Write(rest[0]); err != nil {
				return err
			}
		} else {
			b.space = append(b.space[:0], rest[:k]...)
			b.vec = b.space
			if _, err := b.vec.WriteTo(o.nc); err != nil {
				return err
			}
		}
		rest = rest[k:]
	}
	return nil
}

// flush writes what is queued and then calls o.room, which blocks while the queue is too long. The reader calls
// flush before it waits for input.
func (o *pduSender) flush() error {
	o.mu.Lock()
	if o.cur.n == 0 && !o.writing {
		err := o.err
		o.mu.Unlock()
		return err
	}
	o.release(0)
	return o.awaitSpace()
}

// awaitSpace makes the reader wait while more than a batch is queued. So the server stops reading from an
// initiator that does not read its responses.
func (o *pduSender) awaitSpace() error {
	o.mu.Lock()
	defer o.mu.Unlock()
	for o.writing && o.cur.n > batchBytes && o.err == nil {
		o.drained.Wait()
	}
	return o.err
}
