package nbd

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"firn.io/firn/internal/hangup"
)

// This file keeps the backlog of a client that has left from landing on newer data (rule F10).
//
// If the hangup has arrived, all other connections wait for that backlog. But a hangup may be stuck behind data that
// the socket has no room for, and a host that loses power sends none. So a connection's first change also waits for
// the backlogs of clients that seem alive.

const (
	// maxDepartureWait is how long a departed client may hold up others. Then the rest of its backlog is dropped.
	maxDepartureWait = 5 * time.Second
	// pollShare, times the number of an export's writers, is the least time between two polls of their sockets.
	pollShare = 50 * time.Microsecond
	// backlogRounds limits how often a first change waits for one socket, which a busy client keeps full. If the
	// client has left, its kernel answers the replies of the first round with a reset, which arrives in the second.
	backlogRounds = 2
	// handOverTime is how long a round waits for changes that workers have. They have reached the Backend by then,
	// which keeps their order, but may not answer for hours.
	handOverTime = time.Second
	// tlsBuffered is more than crypto/tls reads ahead.
	tlsBuffered = 128 << 10
)

// writerSet holds the connections that may change one export. Its slices are replaced or appended to, never changed.
type writerSet struct {
	key string // in Server.writers
	now func() time.Time

	mu       sync.Mutex
	all      []*exportWriter
	active   []*exportWriter // those that have sent a change, in the order of their first one
	departed []*exportWriter // in the order in which their hangups were seen
	polled   time.Time
}

// exportWriter is a connection in a writerSet. A read-only connection is not listed there, and only waits.
type exportWriter struct {
	c      *conn
	set    *writerSet
	device [16]byte // the ID of its Session, or zero
	// begun is set at the first change. Only the reading goroutine uses it.
	begun bool
	// finished is set when no more requests are read.
	finished atomic.Bool

	mu      sync.Mutex
	last    uint64   // number of the newest piece of a change
	running []uint64 // numbers of those that have not ended, ascending
}

// joinWriters adds c to the writers of its export. That must precede the end of the handshake: from then on, the client
// can write and leave.
func (c *conn) joinWriters(export Info) {
	s, key := c.s, cmp.Or(export.ID, export.Name)
	client, _ := c.identity()
	s.mu.Lock()
	defer s.mu.Unlock()
	set := cmp.Or(s.writers[key], &writerSet{key: key, now: s.opt.Now})
	c.writer = &exportWriter{c: c, set: set, device: client.SessionID}
	if export.ReadOnly {
		return
	}
	s.writers[key] = set
	set.mu.Lock()
	defer set.mu.Unlock()
	set.all = append(set.all, c.writer)
}

func (c *conn) leaveWriters() {
	if c.writer == nil {
		return
	}
	c.writer.finished.Store(true)
	s, set := c.s, c.writer.set
	s.mu.Lock()
	defer s.mu.Unlock()
	set.mu.Lock()
	defer set.mu.Unlock()
	for _, list := range []*[]*exportWriter{&set.all, &set.active, &set.departed} {
		*list = slices.DeleteFunc(slices.Clone(*list), func(o *exportWriter) bool { return o == c.writer })
	}
	if len(set.all) == 0 && s.writers[set.key] == set {
		delete(s.writers, set.key)
	}
}

// AwaitBacklog waits until the changes that clients have sent to an export have reached its Backend, or never will.
// Call it before changing the export's data by other means than this server. id is [Info.ID], or else the name.
func (s *Server) AwaitBacklog(ctx context.Context, id string) error {
	set := s.writersOf(id)
	if set == nil {
		return nil
	}
	set.mu.Lock()
	earlier := set.active
	set.mu.Unlock()
	for _, o := range earlier {
		o.awaitBacklog(ctx, func() bool { return false })
	}
	if err := awaitDeparted(ctx, set.departedBefore(nil, true)); err != nil {
		return fmt.Errorf("an NBD client still has earlier writes waiting for storage: %w", err)
	}
	return nil
}

// AwaitDeparted is like AwaitBacklog, but only for clients that have hung up. It is cheap enough for every change.
func (s *Server) AwaitDeparted(ctx context.Context, id string) error {
	if set := s.writersOf(id); set != nil {
		if departed := set.departedBefore(nil, false); len(departed) > 0 {
			return awaitDeparted(ctx, departed)
		}
	}
	return nil
}

func (s *Server) writersOf(id string) *writerSet {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.writers[id]
}

// awaitTurn waits until the connection may begin a change.
func (s *session) awaitTurn() error {
	w := s.writer
	first := !w.begun
	if first {
		w.begun = true
		w.set.mu.Lock()
		earlier := w.set.active
		w.set.active = append(earlier, w)
		w.set.mu.Unlock()
		for _, o := range earlier {
			if w.device == [16]byte{} || w.device != o.device {
				_ = s.flush() // the next read reports a broken connection
				// Once this client has left, o waits for it.
				o.awaitBacklog(s.ctx, w.hungUp)
			}
		}
	}
	departed := w.set.departedBefore(w, first)
	if len(departed) == 0 {
		return nil
	}
	_ = s.flush() // as above
	return awaitDeparted(s.ctx, departed)
}

// departedBefore returns the writers that have hung up, and did so before w. w may be nil. Unless fresh is set, a
// very recent poll counts.
func (set *writerSet) departedBefore(w *exportWriter, fresh bool) []*exportWriter {
	set.mu.Lock()
	defer set.mu.Unlock()
	if len(set.all) == 1 && set.all[0] == w {
		return nil
	}
	if now := set.now(); fresh || now.Sub(set.polled) >= time.Duration(len(set.all))*pollShare {
		set.polled = now
		for _, o := range set.all {
			if !slices.Contains(set.departed, o) && (o.finished.Load() || o.hungUp()) {
				set.departed = append(set.departed, o)
			}
		}
	}
	if at := slices.Index(set.departed, w); at >= 0 {
		return set.departed[:at]
	}
	return set.departed
}

// awaitDeparted waits until none of the writers can change anything any more.
func awaitDeparted(ctx context.Context, departed []*exportWriter) error {
	patience, cancel := context.WithTimeout(ctx, maxDepartureWait)
	defer cancel()
	for _, o := range departed {
		settled := func() bool { return o.finished.Load() && o.endedUpTo(o.newest()) }
		if !pollUntil(patience, settled) && ctx.Err() == nil {
			o.c.end()
			pollUntil(ctx, settled)
		}
	}
	return ctx.Err()
}

// awaitBacklog waits until the requests that w has received are carried out, w hangs up, or giveUp returns true.
func (w *exportWriter) awaitBacklog(ctx context.Context, giveUp func() bool) {
	in := w.c.in
	over := func() bool { return w.finished.Load() || w.hungUp() || giveUp() }
	idle := func() bool { return hangup.Unread(w.c.raw) == 0 && in.reading.Load() }
	for range backlogRounds {
		if idle() {
			return
		}
		end := int64(hangup.Unread(w.c.raw)) + in.received.Load()
		if w.c.nc != w.c.raw {
			end += tlsBuffered
		}
		pollUntil(ctx, func() bool { return in.handled.Load() >= end || idle() || over() })
		last := w.newest()
		handOver, cancel := context.WithTimeout(ctx, handOverTime)
		pollUntil(handOver, func() bool { return w.endedUpTo(last) || over() })
		cancel()
	}
}

// pollUntil waits until done returns true, or returns false when ctx ends. Sockets signal nothing to those who do
// not read them.
func pollUntil(ctx context.Context, done func() bool) bool {
	for pause := pollShare; !done(); pause = min(2*pause, hangupPoll) {
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return false
		}
	}
	return true
}

func (w *exportWriter) hungUp() bool { return hangup.Seen(w.c.raw) }

// begin numbers a piece of a change.
func (w *exportWriter) begin() uint64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.last++
	w.running = append(w.running, w.last)
	return w.last
}

func (w *exportWriter) end(piece uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	at, _ := slices.BinarySearch(w.running, piece)
	w.running = slices.Delete(w.running, at, at+1)
}

func (w *exportWriter) newest() uint64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.last
}

func (w *exportWriter) endedUpTo(piece uint64) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.running) == 0 || w.running[0] > piece
}
