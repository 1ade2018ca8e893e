package link

import (
	"context"
	"fmt"
	"io"
	"testing"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

// stage is a Direct connection that reports each write. A Send lasts until the test lets it end.
type stage struct {
	writes       chan string
	sent, closed chan struct{}
	// taken and finished are what TrySend returns. The test sets them on the loop.
	taken, finished bool
}

func (s *stage) note(who string, ms []transport.Message) {
	for _, m := range ms {
		who += fmt.Sprintf(" %.1s", m.Header)
	}
	s.writes <- who
}

func (s *stage) TrySend(ms []transport.Message) (bool, bool) {
	if s.taken {
		s.note("loop", ms)
	}
	return s.taken, s.finished
}

func (s *stage) Send(ms []transport.Message) error {
	s.note("writer", ms)
	select {
	case <-s.sent:
	case <-s.closed:
	}
	return nil
}

func (s *stage) Receive([]transport.Message) ([]transport.Message, error) {
	<-s.closed
	return nil, Lost(io.EOF)
}

func (s *stage) Close() { close(s.closed) }

func TestWhoWrites(t *testing.T) {
	l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
	defer l.Stop()
	conn := &stage{writes: make(chan string, 8), sent: make(chan struct{}), closed: make(chan struct{}),
		taken: true, finished: true}
	n := New(Options{Loop: l, Dial: func(context.Context, string, *Greeting) (Conn, error) { return conn, nil }})
	p := n.Dial(t.Context(), 0, "there", nil).(*peerEnd)
	defer l.Call(p.Close)

	// send sends a message in a turn of its own, and returns once that has ended.
	send := func(header string, also func()) {
		flushed := make(chan struct{})
		l.Post(func() {
			also()
			p.Send(transport.Data, transport.Message{Type: transport.TypeRequest, Header: []byte(header)})
			l.Defer(func() { close(flushed) })
		})
		<-flushed
	}
	expect := func(want string) {
		t.Helper()
		if got := <-conn.writes; got != want {
			t.Fatalf("%s, want %s", got, want)
		}
	}
	// rest lets the writer's Send end, and waits until the writer has found nothing more.
	rest := func() {
		conn.sent <- struct{}{}
		for writing := true; writing; {
			l.Call(func() {
				p.session.mu.Lock()
				defer p.session.mu.Unlock()
				writing = p.session.mu.lines[transport.Data].writing
			})
		}
	}
	only := func() {}

	send("a", only) // dials
	expect("writer a")
	l.Call(func() { p.session.quiet = quietBatches })
	send("b", only) // neither may overtake a
	send("c", only)
	conn.sent <- struct{}{}
	expect("writer b c")
	rest()

	send("d", only)
	expect("loop d")

	send("e", func() { p.session.count(make([]transport.Message, smallBatch+1)) })
	expect("writer e")
	rest()
	for range quietBatches - 2 {
		send("e", only)
		expect("writer e")
		rest()
	}
	send("e", only)
	expect("loop e")

	send("f", func() { conn.taken = false })
	expect("writer f")
	rest()

	send("g", func() { conn.taken, conn.finished = true, false })
	expect("loop g")
	expect("writer")
	send("h", only)
	conn.sent <- struct{}{}
	expect("writer h")
	rest()
	if n := p.QueuedBytes(); n != 0 {
		t.Errorf("%d bytes count as queued", n)
	}
}
