package tcp

import (
	"bufio"
	"net"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/transport/link"
	"firn.io/firn/internal/block"
)

const (
	// The read buffer of a connection grows from firstReadBytes to readBytes once a read has filled it. It then
	// holds about 32 small requests, which share a turn of the loop. Payloads beyond it are read straight into
	// their own buffers.
	firstReadBytes, readBytes = 32 << 10, 128 << 10
	// beatTime is how often an idle connection sends an empty frame. After maxSilent intervals without a byte
	// from the other side, the connection is closed: the other process hangs, or its machine is gone.
	beatTime  = 3 * time.Second
	maxSilent = 4
	// unackedTime bounds how long the other machine may leave bytes unacknowledged or unread.
	// Without this limit, a peer would be dialled again only at TCP's next retransmission, which
	// may be long after the network has healed.
	unackedTime = 5 * time.Second
)

// conn implements link.Conn over a TCP connection.
type conn struct {
	raw    net.Conn // closing it does not wait, unlike closing TLS
	stream net.Conn // raw, or TLS on it
	in     *bufio.Reader
	filled bool // a read has returned firstReadBytes or more
	frames link.Frames

	mu      sync.Mutex // held while a frame is written
	head    []byte
	parts   net.Buffers // the parts of a frame; the slice is reused
	unsent  net.Buffers
	records *bufio.Writer // joins small parts into one TLS record; nil without TLS
	// rest is the end of a frame that TrySend could not write. It goes before the next frame.
	rest []byte
	// socket is the raw socket for TrySend. It is nil with TLS, which has no non-blocking write. writeOnce
	// makes a single attempt to write c.parts to the socket, and stores the byte count in c.written.
	socket    syscall.RawConn
	writeOnce func(fd uintptr) bool
	written   int

	beat                time.Duration
	heard, said, closed atomic.Bool
	silent              atomic.Int32 // beats since a byte was heard
}

func newConn(raw, stream net.Conn, beat time.Duration) *conn {
	c := &conn{raw: raw, stream: stream, beat: beat}
	c.in = bufio.NewReaderSize(livenessReader{c}, firstReadBytes)
	if stream != raw {
		c.records = bufio.NewWriterSize(stream, 16<<10)
	} else if t, ok := raw.(*net.TCPConn); ok {
		c.socket, _ = t.SyscallConn()
		c.writeOnce = func(fd uintptr) bool {
			c.written, _ = unix.Writev(int(fd), c.parts) // after an error, Send fails too
			return true
		}
	}
	time.AfterFunc(beat, c.tick)
	return c
}

// livenessReader reads from a connection, and notes that the other side is alive.
type livenessReader struct{ c *conn }

// Read implements io.Reader.
func (e livenessReader) Read(p []byte) (int, error) {
	n, err := e.c.stream.Read(p)
	e.c.heard.Store(true)
	e.c.filled = e.c.filled || n >= firstReadBytes
	return n, err
}

// tick runs on every beat until the connection is closed.
func (c *conn) tick() {
	if c.closed.Load() {
		return
	}
	if c.heard.Swap(false) {
		c.silent.Store(0)
	} else if c.silent.Add(1) == maxSilent {
		c.raw.Close() // the reader finds out
		return
	}
	time.AfterFunc(c.beat, c.tick) // first, since the write may block
	// A frame that is being written is a sign of life, too.
	if !c.said.Swap(false) && c.mu.TryLock() {
		_ = c.write(nil) // the reader finds out
		c.mu.Unlock()
	}
}

// Send implements link.Conn.
func (c *conn) Send(ms []transport.Message) error {
	defer link.Release(ms)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.said.Store(true)
	if err := c.write(ms); err != nil {
		return c.lost(err)
	}
	return nil
}

// TrySend implements link.Direct.
func (c *conn) TrySend(ms []transport.Message) (taken, finished bool) {
	if c.socket == nil || !c.mu.TryLock() {
		return false, false
	}
	defer c.mu.Unlock()
	if c.rest != nil {
		return false, false
	}
	c.fillParts(ms)
	defer clear(c.parts)
	if c.socket.Write(c.writeOnce) != nil || c.written <= 0 {
		return false, false
	}
	c.said.Store(true)
	skip := c.written
	for _, part := range c.parts {
		n := min(skip, len(part))
		c.rest, skip = append(c.rest, part[n:]...), skip-n
	}
	link.Release(ms)
	return true, c.rest == nil
}

// fillParts fills c.parts with the buffers to write: c.rest, if any, followed by a new frame that holds
// ms. c.mu must be held.
func (c *conn) fillParts(ms []transport.Message) {
	c.parts = c.parts[:0]
	if c.rest != nil {
		c.parts, c.rest = append(c.parts, c.rest), nil
	}
	c.head = link.AppendHead(c.head[:0], ms)
	c.parts = append(c.parts, c.head)
	for i := range ms {
		for _, p := range ms[i].Payloads {
			c.parts = append(c.parts, p.Bytes())
		}
	}
}

// write writes one frame. Without TLS, it uses a single writev. c.mu must be held.
func (c *conn) write(ms []transport.Message) error {
	c.fillParts(ms)
	c.unsent = c.parts
	var err error
	if c.records == nil {
		_, err = c.unsent.WriteTo(c.raw)
	} else if _, err = c.unsent.WriteTo(c.records); err == nil {
		err = c.records.Flush()
	}
	clear(c.parts)
	return err
}

// Receive implements link.Conn. After the first frame, it also returns any complete frames that are
// already buffered (at most readBytes). Their messages then share one turn of the loop, one log batch
// and one frame of answers.
func (c *conn) Receive(spare []transport.Message) ([]transport.Message, error) {
	if c.filled && c.in.Size() < readBytes && c.in.Buffered() == 0 {
		c.in = bufio.NewReaderSize(livenessReader{c}, readBytes)
	}
	ms, err := c.frames.Append(spare[:0], c.in, link.FullLimits)
	for err == nil && link.HoldsFrame(c.in) {
		ms, err = c.frames.Append(ms, c.in, link.FullLimits)
	}
	if err != nil {
		link.Release(ms)
		return nil, c.lost(err)
	}
	return ms, nil
}

func (c *conn) lost(err error) error {
	if c.silent.Load() >= maxSilent {
		return block.Errorf(block.Unavailable, "connection lost: the other side was silent for %v", maxSilent*c.beat)
	}
	return link.Lost(err)
}

// Packets implements transport.PacketCounter.
func (c *conn) Packets() (sent, lost uint64) {
	if t, ok := c.raw.(*net.TCPConn); ok {
		if raw, err := t.SyscallConn(); err == nil {
			_ = raw.Control(func(fd uintptr) { // fails only if it is closed
				if info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO); err == nil {
					sent, lost = uint64(info.Data_segs_out), uint64(max(info.Total_retrans, info.Dsack_dups)-info.Dsack_dups)
				}
			})
		}
	}
	return sent, lost
}

// Close implements link.Conn.
func (c *conn) Close() {
	c.closed.Store(true)
	c.raw.Close()
}

// limitUnacked makes a TCP connection fail if sent bytes stay unacknowledged for longer than limit (see
// unackedTime).
func limitUnacked(nc net.Conn, limit time.Duration) {
	t, ok := nc.(*net.TCPConn)
	if !ok {
		return
	}
	if raw, err := t.SyscallConn(); err == nil {
		// If this fails, conn.tick still detects a dead peer by its silence, but later.
		_ = raw.Control(func(fd uintptr) {
			_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(limit/time.Millisecond))
		})
	}
}
