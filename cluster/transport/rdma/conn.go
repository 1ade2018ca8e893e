package rdma

import (
	"context"
	"fmt"
	"net"
	"slices"
	"sync/atomic"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/transport/link"
	"firn.io/firn/internal/payload"
)

const (
	// maxFrameParts bounds the payloads of a frame that leave TCP. With windowParts and pacedEvery, it must
	// stay below maxParts.
	maxFrameParts = 64
	// A frame with more than maxFrameMessages stays on TCP, since it might have no room for a note.
	maxFrameMessages = 4096
	// maxNotes is more than the notes that one side says before it hears an answer.
	maxNotes = 8
)

// conn implements link.Conn and link.Direct. It begins on TCP, and gets a channel once a trial has succeeded. It
// ends if that channel breaks: the next connection is the fallback.
type conn struct {
	service *Service
	stream  link.Stream
	remote  link.Remote
	ctx     context.Context
	end     context.CancelCauseFunc
	notes   chan note // from Receive to negotiate

	// Only negotiate stores these. It sets in before out, to the same channel.
	in, out atomic.Pointer[channel]
	state   atomic.Pointer[Connection]
}

func newConn(s *Service, stream link.Stream, r link.Remote) *conn {
	c := &conn{service: s, stream: stream, remote: r, notes: make(chan note, maxNotes)}
	c.ctx, c.end = context.WithCancelCause(s.ctx)
	context.AfterFunc(c.ctx, stream.Close)
	peer, _, _ := net.SplitHostPort(r.Addr)
	if r.Node != 0 {
		peer = fmt.Sprint("node ", r.Node)
	}
	c.state.Store(&Connection{Peer: peer, Transport: TCP, Reason: "the other side runs without --rdma"})
	return c
}

// Close implements link.Conn.
func (c *conn) Close() {
	c.end(errClosed)
	c.stream.Close()
}

func (c *conn) isLong(p *payload.Buf) bool {
	return p.Len() >= c.service.opts.MinBytes && p.Len() <= payload.SlabBytes
}

// channelFor returns nil if the frame of ms stays on TCP.
func (c *conn) channelFor(ms []transport.Message) *channel {
	if ch := c.out.Load(); ch != nil && len(ms) <= maxFrameMessages {
		for i := range ms {
			if slices.ContainsFunc(ms[i].Payloads, c.isLong) {
				return ch
			}
		}
	}
	return nil
}

// TrySend implements link.Direct. A loop never writes to the driver, which may hang.
func (c *conn) TrySend(ms []transport.Message) (taken, finished bool) {
	if c.channelFor(ms) != nil {
		return false, false
	}
	return c.stream.TrySend(ms)
}

// Send implements link.Conn.
func (c *conn) Send(ms []transport.Message) error {
	ch := c.channelFor(ms)
	if ch == nil {
		return c.stream.Send(ms)
	}
	parts, rows, bytes := c.takeParts(ms)
	if len(parts) == 0 {
		return c.stream.Send(ms)
	}
	limit := ch.limit(c.service.times.stall)
	err := ch.send(parts...)
	limit.Stop()
	release(parts)
	if err != nil {
		link.Release(ms)
		return link.Lost(err)
	}
	c.service.sent.Add(int64(bytes))
	return c.stream.Send(append([]transport.Message{note{noteParts, rows}.message()}, ms...))
}

// takeParts removes the long payloads from ms, as far as the arena has room for them.
func (c *conn) takeParts(ms []transport.Message) (parts []*payload.Buf, rows []byte, bytes int) {
	for i := range ms {
		var kept []*payload.Buf // the sender may share the old slice among messages
		for j, p := range ms[i].Payloads {
			if c.isLong(p) && len(parts) < maxFrameParts {
				if b := c.service.moveToArena(p); b != nil {
					parts, rows, bytes = append(parts, b), appendPartRow(rows, i, j, b.Len()), bytes+b.Len()
					continue
				}
			}
			kept = append(kept, p)
		}
		ms[i].Payloads = kept
	}
	return parts, rows, bytes
}

// moveToArena trades p for a buffer of the arena with the same bytes. If it returns nil, the caller keeps p.
func (s *Service) moveToArena(p *payload.Buf) *payload.Buf {
	if _, ok := s.arena.Offset(p); ok {
		return p
	}
	b := s.arena.New(p.Len())
	if b != nil {
		s.copied.Add(int64(copy(b.Bytes(), p.Bytes())))
		p.Release()
	}
	return b
}

func release(bufs []*payload.Buf) {
	for _, b := range bufs {
		b.Release()
	}
}

// Receive implements link.Conn. Notes stay among the messages: the session drops them.
func (c *conn) Receive(spare []transport.Message) ([]transport.Message, error) {
	ms, err := c.stream.Receive(spare)
	if err != nil {
		if c.ctx.Err() != nil {
			err = link.Lost(context.Cause(c.ctx))
		}
		return nil, err
	}
	if err := c.complete(ms); err != nil {
		link.Release(ms)
		return nil, link.Lost(err)
	}
	return ms, nil
}

// complete acts on the notes among ms.
func (c *conn) complete(ms []transport.Message) error {
	for i := range ms {
		if n, ok := noteOf(&ms[i]); ok && n.kind != noteParts {
			if len(n.body) > maxData || len(c.notes) == maxNotes {
				return errProtocol
			}
			c.notes <- n
		}
	}
	parts, err := missingParts(ms)
	if len(parts) == 0 {
		return err
	}
	ch := c.in.Load()
	if ch == nil {
		return errProtocol
	}
	for len(parts) > 0 {
		bufs, err := c.fetch(ch, parts)
		if err != nil {
			release(bufs)
			return err
		}
		for i, b := range bufs {
			m := parts[i].message
			m.Payloads = slices.Insert(m.Payloads, parts[i].index, b)
			c.service.received.Add(int64(b.Len()))
		}
		parts = parts[len(bufs):]
	}
	return nil
}

// fetch receives as many parts as the arena has room for, and at least one.
func (c *conn) fetch(ch *channel, parts []part) (bufs []*payload.Buf, err error) {
	s := c.service
	defer ch.limit(s.times.stall).Stop()
	for _, p := range parts {
		b := s.arena.New(p.length)
		if b == nil {
			break
		}
		bufs = append(bufs, b)
	}
	if len(bufs) > 0 {
		return bufs, ch.receive(bufs...)
	}
	// Waiting for room could last forever: the holders of the buffers may be waiting for this very message.
	if err := s.bounces.acquire(ch.ctx); err != nil {
		return nil, err
	}
	defer s.bounces.release()
	b, err := ch.reserved(parts[0].length)
	if err != nil {
		return nil, err
	}
	defer b.Release()
	if err := ch.receive(b); err != nil {
		return nil, err
	}
	s.copied.Add(int64(b.Len()))
	return []*payload.Buf{payload.Copy(b.Bytes())}, nil
}

// reserved returns a buffer for a moment. If even the reserve is gone, broken transfers hold it.
func (c *channel) reserved(n int) (*payload.Buf, error) {
	s := c.driver.service
	if b := s.arena.NewReserved(n); b != nil {
		return b, nil
	}
	s.sharedMu.Lock()
	defer s.sharedMu.Unlock()
	if s.shared != nil {
		s.shared.stop(errHeld)
	}
	return nil, errHeld
}
