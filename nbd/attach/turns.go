package attach

import (
	"context"
	"errors"
	"sync"

	"firn.io/firn/internal/block"
)

// maxTurns is how many queries may be connecting to one server at a time.
const maxTurns = 4

// Turns limits how many devices query one server at a time. Each device queries the server before it connects.
// If hundreds did so at once, as after a server restart, their handshakes would take longer than tlsTime or
// exceed the server's limit. Every later attempt would then fail in the same way.
//
// A device's turn ends before it sends the export's name, so an unresponsive export does not delay queries for
// other exports. The zero value is ready for use.
type Turns struct {
	mu      sync.Mutex
	servers map[string]*serverQueue
}

// serverQueue is the queue for one server. Turns.mu guards the fields reached and silent.
type serverQueue struct {
	turns chan struct{}
	// reached counts the turns in which the server answered.
	reached uint64
	// silent is closed, and replaced, when a turn has timed out while the server answered nobody.
	silent chan struct{}
}

// take waits for a turn. The caller ends the turn by calling the returned function pass: with nil if the server
// has answered, or with context.DeadlineExceeded after a timeout. Only the first call counts. If a turn times
// out and the server answered nobody meanwhile, all waiters fail, so they move on as quickly as a single device
// would.
func (t *Turns) take(ctx context.Context, addr string) (pass func(error), err error) {
	if t == nil {
		return func(error) {}, nil
	}
	l, silent := t.lineOf(addr)
	select {
	case l.turns <- struct{}{}:
	case <-silent:
		return nil, block.Errorf(block.Unavailable, "it has not answered another device in time")
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	before, passed := l.reached, false
	return func(err error) {
		t.mu.Lock()
		defer t.mu.Unlock()
		switch {
		case passed:
			return
		case err == nil:
			l.reached++
		case errors.Is(err, context.DeadlineExceeded) && l.reached == before:
			close(l.silent)
			l.silent = make(chan struct{})
		}
		passed = true
		<-l.turns
	}, nil
}

func (t *Turns) lineOf(addr string) (l *serverQueue, silent <-chan struct{}) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.servers == nil {
		t.servers = map[string]*serverQueue{}
	}
	if l = t.servers[addr]; l == nil {
		l = &serverQueue{turns: make(chan struct{}, maxTurns), silent: make(chan struct{})}
		t.servers[addr] = l
	}
	return l, l.silent
}
