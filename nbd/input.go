package nbd

import (
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"
)

// connReader reads a connection. It parses requests in place in its buffer. Payload that is not in the
// buffer yet is read straight into its destination.
type connReader struct {
	nc   net.Conn
	buf  []byte
	r, w int
	// idle, if set, is called before every read that may block.
	idle func() error
	// now is the clock. stall is the timeout of each read once a message has begun. If stall is 0, input
	// sets no deadlines.
	now   func() time.Time
	stall time.Duration

	// received counts the bytes read. handled is its value when the reader last came back for more, and reading is
	// set while it waits for them. Other connections look at these (see order.go).
	received, handled atomic.Int64
	reading           atomic.Bool

	// mu serializes deadline and interrupt, so that a later deadline cannot undo an interrupt.
	mu          sync.Mutex
	interrupted bool
}

func newInput(nc net.Conn, size int) *connReader { return &connReader{nc: nc, buf: make([]byte, size)} }

// resize moves the buffered bytes into a buffer of another size.
func (in *connReader) resize(size int) {
	buf := make([]byte, max(size, in.w-in.r))
	in.w = copy(buf, in.buf[in.r:in.w])
	in.r, in.buf = 0, buf
}

func (in *connReader) buffered() int { return in.w - in.r }

// peek returns the next n bytes without consuming them. They must fit into the buffer, and are
// valid until the next call. io.EOF means that the peer closed the connection before the first of
// them.
func (in *connReader) peek(n int) ([]byte, error) {
	if in.buffered() < n {
		if err := in.fill(n, in.buffered() > 0); err != nil {
			return nil, err
		}
	}
	return in.buf[in.r : in.r+n], nil
}

func (in *connReader) discard(n int) { in.r += n }

// fill reads until n bytes are buffered. The parameter within is true if they continue a partly received message.
func (in *connReader) fill(n int, within bool) error {
	if in.r == in.w {
		in.r, in.w = 0, 0
	} else if in.r+n > len(in.buf) {
		in.w = copy(in.buf, in.buf[in.r:in.w])
		in.r = 0
	}
	for in.buffered() < n {
		got, err := in.read(in.buf[in.w:], within)
		in.w += got
		within = within || got > 0
		if err != nil && in.buffered() < n {
			if err == io.EOF && within {
				err = io.ErrUnexpectedEOF
			}
			return err
		}
	}
	return nil
}

// full fills p with the next bytes of a message that has begun.
func (in *connReader) full(p []byte) error {
	n := copy(p, in.buf[in.r:in.w])
	in.r += n
	for n < len(p) {
		got, err := in.read(p[n:], true)
		n += got
		if err != nil && n < len(p) {
			if err == io.EOF {
				err = io.ErrUnexpectedEOF
			}
			return err
		}
	}
	return nil
}

// skip discards the next n bytes of a message that has begun.
func (in *connReader) skip(n int) error {
	for n > 0 {
		if in.buffered() == 0 {
			if err := in.fill(1, true); err != nil {
				return err
			}
		}
		k := min(n, in.buffered())
		in.r, n = in.r+k, n-k
	}
	return nil
}

// read is the only place that reads the socket. The parameter within is true in the middle of a message; the read
// then times out after in.stall.
func (in *connReader) read(p []byte, within bool) (int, error) {
	if in.idle != nil {
		if err := in.idle(); err != nil {
			return 0, err
		}
	}
	if within && in.stall != 0 {
		in.deadline(in.now().Add(in.stall))
		defer in.deadline(time.Time{})
	}
	in.handled.Store(in.received.Load())
	in.reading.Store(true)
	n, err := in.nc.Read(p)
	in.reading.Store(false)
	in.received.Add(int64(n))
	return n, err
}

// deadline sets the read deadline. Errors are ignored: they occur only on a closed socket, which the next
// read reports.
func (in *connReader) deadline(t time.Time) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if !in.interrupted {
		_ = in.nc.SetReadDeadline(t)
	}
}

// interrupt ends the current read and all later ones. Any goroutine may call it.
func (in *connReader) interrupt() {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.interrupted = true
	_ = in.nc.SetReadDeadline(time.Unix(1, 0))
}

// wasInterrupted reports whether interrupt was called.
func (in *connReader) wasInterrupted() bool {
	in.mu.Lock()
	defer in.mu.Unlock()
	return in.interrupted
}
