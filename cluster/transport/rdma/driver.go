package rdma

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"firn.io/firn/internal/payload"
)

// driver is this side of one run of firn-ucx.
type driver struct {
	service *Service
	ctx     context.Context // ends with the process, and says why
	stop    context.CancelCauseFunc
	ready   chan struct{}

	writing sync.Mutex
	pipe    io.ReadWriteCloser

	mu       sync.Mutex          // also guards the state of the channels
	channels map[uint64]*channel // until the process has confirmed their closing
	lastID   uint64
	// held has the buffers of transfers that never ended. The other side may still read or write them, until
	// the process is gone.
	held      []*payload.Buf
	heldBytes int
}

var errHung = errors.New("firn-ucx does not answer")

// startDriver starts a driver without waiting for it. If it cannot be started, it has ended already.
func (s *Service) startDriver() *driver {
	d := &driver{service: s, ready: make(chan struct{}), channels: map[uint64]*channel{}}
	d.ctx, d.stop = context.WithCancelCause(s.ctx)
	var err error
	if d.pipe, err = s.spawn(); err != nil {
		d.stop(fmt.Errorf("start firn-ucx: %w", err))
		return d
	}
	s.running.Go(d.run)
	return d
}

// run handles events until the process ends, and then releases all buffers that it had.
func (d *driver) run() {
	kill := sync.OnceValue(d.pipe.Close)
	defer context.AfterFunc(d.ctx, func() { _ = kill() })()
	late := time.AfterFunc(d.service.times.trial, func() { d.stop(errHung) })
	in := bufio.NewReader(d.pipe)
	r, err := readRecord(in)
	if late.Stop(); err == nil && (r.kind != onReady || r.number != driverVersion) {
		d.stop(errors.New("firn-ucx belongs to another release: install the same one as firn, and restart"))
	} else if err == nil {
		close(d.ready)
		for r, err = readRecord(in); err == nil; r, err = readRecord(in) {
			d.handle(r)
		}
	}
	d.stop(fmt.Errorf("firn-ucx has ended: %w", kill()))
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, c := range d.channels {
		d.forget(c)
	}
	for _, b := range d.held {
		b.Release()
	}
	d.held = nil
}

func (d *driver) handle(r record) {
	d.mu.Lock()
	defer d.mu.Unlock()
	c := d.channels[r.channel]
	if c == nil {
		return
	}
	switch r.kind {
	case onAnswer:
		select {
		case c.answer <- r.data:
		default:
		}
	case onSent:
		c.out.end(r.number)
	case onReceived:
		c.in.end(r.number)
	case onBroken:
		c.fail(fmt.Errorf("UCX: %s", r.data))
	case onClosed:
		if d.forget(c); d.heldBytes > d.service.opts.ArenaBytes/heldShare {
			d.stop(errHeld)
		}
	}
}

// heldShare: a driver is replaced when it holds back more than this fraction of the arena.
const heldShare = 4

var errHeld = errors.New("firn-ucx was restarted to free the buffers of broken transfers")

// forget removes a channel. The caller holds d.mu.
func (d *driver) forget(c *channel) {
	c.fail(errClosed)
	for _, t := range []*transfers{&c.in, &c.out} {
		for _, b := range t.bufs {
			d.held, d.heldBytes = append(d.held, b), d.heldBytes+b.Len()
		}
	}
	delete(d.channels, c.id)
	close(c.gone)
}

// command writes records. If the process hangs, it may wait until channel.close finds that out.
func (d *driver) command(records []byte) {
	d.writing.Lock()
	defer d.writing.Unlock()
	_, _ = d.pipe.Write(records) // if the process is gone, run finds out
}

// await waits until the driver has started.
func (d *driver) await() error {
	select {
	case <-d.ready:
		return nil
	case <-d.ctx.Done():
		if low := d.service.lowLimit; low != nil {
			return fmt.Errorf("%w; %w", low, context.Cause(d.ctx))
		}
		return context.Cause(d.ctx)
	}
}

// newChannel returns a channel that the caller must open, and close.
func (d *driver) newChannel() (*channel, error) {
	if err := d.await(); err != nil {
		return nil, err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.ctx.Err() != nil {
		return nil, context.Cause(d.ctx)
	}
	if len(d.channels) == maxChannels {
		return nil, fmt.Errorf("%d connections use RDMA already", maxChannels)
	}
	d.lastID++
	c := &channel{driver: d, id: d.lastID, answer: make(chan []byte, 1), gone: make(chan struct{}),
		in: newTransfers(), out: newTransfers()}
	c.ctx, c.fail = context.WithCancelCause(d.ctx)
	d.channels[c.id] = c
	return c, nil
}
