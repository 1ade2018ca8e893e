package link

import (
	"context"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// The pause after a lost connection, before the next Send dials again.
const (
	minBackoff = 50 * time.Millisecond
	maxBackoff = time.Second
)

// peerEnd is one end of a connection as the Loop sees it. All fields except queued are used only on
// the loop.
type peerEnd struct {
	net     *Network
	h       transport.Handler
	node    block.NodeID // the dialled node; 0: any
	addr    string
	ctx     context.Context // the dialler's; nil for an accepted peer
	dialled bool

	session *peerSession // nil while there is no connection
	out     [2][]transport.Message
	due     bool   // a flush is due at the end of the turn
	flushFn func() // p.flush, bound once
	closed  bool
	backoff time.Duration
	retryAt clock.Instant // Send refuses until then
	queued  atomic.Int64  // bytes not yet sent
}

func newPeer(n *Network, h transport.Handler, addr string) *peerEnd {
	p := &peerEnd{net: n, h: h, addr: addr}
	p.flushFn = p.flush
	return p
}

// Addr implements transport.Peer.
func (p *peerEnd) Addr() string { return p.addr }

// QueuedBytes implements transport.Peer.
func (p *peerEnd) QueuedBytes() int { return int(p.queued.Load()) }

// Packets implements transport.PacketCounter.
func (p *peerEnd) Packets() (sent, lost uint64) {
	if s := p.session; s != nil {
		s.mu.Lock()
		c, ok := s.mu.lines[transport.Data].direct.(transport.PacketCounter)
		s.mu.Unlock()
		if ok {
			return c.Packets()
		}
	}
	return 0, 0
}

// Send implements transport.Peer.
func (p *peerEnd) Send(c transport.Class, m transport.Message) bool {
	n := int64(m.Bytes())
	switch {
	case p.closed, p.ctx != nil && p.ctx.Err() != nil,
		p.session == nil && (!p.dialled || p.net.opts.Loop.Now() < p.retryAt),
		p.queued.Load()+n > c.QueueLimit(),
		n > maxMessageBytes || len(m.Header) > transport.MaxHeaderBytes || len(m.Payloads) > transport.MaxPayloads:
		m.Release()
		return false
	}
	p.queued.Add(n)
	p.out[c] = append(p.out[c], m)
	if !p.due {
		p.due = true
		p.net.opts.Loop.Defer(p.flushFn)
	}
	return true
}

func (p *peerEnd) flush() {
	p.due = false
	if p.closed {
		p.drop()
		return
	}
	if p.session == nil {
		p.session = dialSession(p.ctx, p.net, p)
	}
	for c, ms := range p.out {
		if len(ms) > 0 {
			p.out[c] = p.session.queue(transport.Class(c), ms)
		}
	}
}

// lost records, on the loop, that a session has ended.
func (p *peerEnd) lost(s *peerSession, err error) {
	if p.session != s || p.closed {
		return
	}
	p.session = nil
	p.drop()
	if p.dialled {
		p.backoff = min(max(2*p.backoff, minBackoff), maxBackoff)
		p.retryAt = p.net.opts.Loop.Now().Add(jitter(p.backoff, p.net.opts.Loop.Rand()))
	} else {
		p.closed = true
	}
	p.h.Closed(p, err)
}

// Close implements transport.Peer.
func (p *peerEnd) Close() {
	if p.closed {
		return
	}
	p.closed = true
	p.drop()
	if s := p.session; s != nil {
		p.session = nil
		s.end(block.Errorf(block.Canceled, "closed by this side"))
	}
}

func (p *peerEnd) drop() {
	for c, ms := range p.out {
		p.discard(ms)
		p.out[c] = nil
	}
}

// discard releases messages that will not be sent.
func (p *peerEnd) discard(ms []transport.Message) {
	for i := range ms {
		p.queued.Add(-int64(ms[i].Bytes()))
		ms[i].Release()
	}
}

// jitter spreads the reconnections of many peers.
func jitter(d time.Duration, r *rand.Rand) time.Duration {
	return d/2 + time.Duration(r.Int64N(int64(d)))
}
