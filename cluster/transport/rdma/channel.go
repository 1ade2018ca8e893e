package rdma

import (
	"context"
	"errors"
	"time"

	"firn.io/firn/internal/payload"
)

const (
	// eagerBytes is the length from which a part travels by rendezvous.
	eagerBytes = 32 << 10
	// A sender begins a frame only if less than a window is under way.
	windowParts, windowBytes = 64, 8 << 20
	// UCX keeps all eager messages that arrive, and holds no sender back. So one part in pacedEvery travels by
	// rendezvous whatever its length, and stays in the window until the receiver asks for it.
	pacedEvery = 32
)

var (
	errClosed  = errors.New("the connection was closed")
	errStalled = errors.New("payloads do not arrive over RDMA")
)

// channel carries numbered parts to and from one other channel. Each part is a buffer of the arena. One goroutine
// at a time may send, and one may receive.
type channel struct {
	driver  *driver
	id      uint64
	ctx     context.Context // ends with the first error
	fail    context.CancelCauseFunc
	answer  chan []byte
	gone    chan struct{} // closed when the driver has forgotten the channel
	in, out transfers
}

// transfers are the parts of one direction that are under way. They end in any order.
type transfers struct {
	bufs         map[uint64]*payload.Buf // by number, with a reference each
	oldest, next uint64
	bytes        int
	ended        chan struct{} // capacity 1
}

func newTransfers() transfers {
	return transfers{bufs: map[uint64]*payload.Buf{}, ended: make(chan struct{}, 1)}
}

func (t *transfers) end(number uint64) {
	b := t.bufs[number]
	if b == nil {
		return
	}
	t.bytes -= b.Len()
	b.Release()
	delete(t.bufs, number)
	for t.oldest < t.next && t.bufs[t.oldest] == nil {
		t.oldest++
	}
	select {
	case t.ended <- struct{}{}:
	default:
	}
}

func (t *transfers) idle() bool    { return t.oldest == t.next }
func (t *transfers) hasRoom() bool { return t.next-t.oldest < windowParts && t.bytes < windowBytes }

// limit breaks the channel unless the timer is stopped in time.
func (c *channel) limit(d time.Duration) *time.Timer {
	return time.AfterFunc(d, func() { c.fail(errStalled) })
}

func (c *channel) command(kind uint32, data []byte) {
	c.driver.command(record{kind: kind, channel: c.id, data: data}.append(nil))
}

// ask sends a command that has an answer.
func (c *channel) ask(kind uint32) ([]byte, error) {
	defer time.AfterFunc(c.driver.service.times.trial, func() { c.driver.stop(errHung) }).Stop()
	c.command(kind, nil)
	select {
	case data := <-c.answer:
		return data, nil
	case <-c.ctx.Done():
		return nil, context.Cause(c.ctx)
	}
}

// begin starts the transfer of parts in direction t. The caller keeps its references.
func (c *channel) begin(t *transfers, parts []*payload.Buf) error {
	d, records := c.driver, make([]byte, 0, len(parts)*recordBytes)
	d.mu.Lock()
	if c.ctx.Err() != nil {
		d.mu.Unlock()
		return context.Cause(c.ctx)
	}
	for _, b := range parts {
		offset, _ := d.service.arena.Offset(b)
		r := record{kind: doSendRendezvous, channel: c.id, number: t.next, offset: uint64(offset),
			length: uint64(b.Len())}
		if t.next++; t == &c.in {
			r.kind = doReceive
		} else if b.Len() < eagerBytes && t.next%pacedEvery != 0 {
			r.kind = doSendEager
		}
		t.bufs[r.number], t.bytes, records = b.Retain(), t.bytes+b.Len(), r.append(records)
	}
	d.mu.Unlock()
	d.command(records)
	return nil
}

// await waits until a condition holds for t, or the channel breaks.
func (c *channel) await(t *transfers, holds func(*transfers) bool) error {
	for {
		c.driver.mu.Lock()
		ok := holds(t)
		c.driver.mu.Unlock()
		if ok {
			return nil
		}
		select {
		case <-t.ended:
		case <-c.ctx.Done():
			return context.Cause(c.ctx)
		}
	}
}

// send waits for room in the window, and begins to send parts.
func (c *channel) send(parts ...*payload.Buf) error {
	if err := c.await(&c.out, (*transfers).hasRoom); err != nil {
		return err
	}
	return c.begin(&c.out, parts)
}

// receive fills buffers with the next parts, which must have the same lengths.
func (c *channel) receive(parts ...*payload.Buf) error {
	if err := c.begin(&c.in, parts); err != nil {
		return err
	}
	return c.await(&c.in, (*transfers).idle)
}

// close ends the channel. A driver that does not confirm this in time is killed.
func (c *channel) close() {
	c.fail(errClosed)
	defer time.AfterFunc(c.driver.service.times.trial, func() { c.driver.stop(errHung) }).Stop()
	c.command(doClose, nil)
	<-c.gone
}
