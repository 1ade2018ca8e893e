package nbd

import (
	"context"

	"firn.io/firn/internal/block"
)

// errRetired refuses clients that connect while the server is about to stop.
var errRetired = block.Errorf(block.Canceled, "this server is stopping: use another one, or try again later")

// Retire hides all exports and admits no new clients, but keeps serving clients that have entered an
// export. Call it before Shutdown. A client with a Session responds by moving to another server at a
// convenient moment, which is less disruptive than a broken connection. Retire returns when no such
// client is left, or with ctx's error.
func (s *Server) Retire(ctx context.Context) error {
	s.retired.Store(true)
	select {
	case <-s.sessions.none():
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// none returns a channel that is closed once no connection belongs to a Session.
func (t *sessionTable) none() <-chan struct{} {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.gone == nil {
		t.gone = make(chan struct{})
	}
	gone := t.gone
	t.notifyGone()
	return gone
}

// notifyGone closes t.gone if no session is left. t must be locked.
func (t *sessionTable) notifyGone() {
	if t.gone != nil && len(t.open) == 0 {
		close(t.gone)
		t.gone = nil
	}
}
