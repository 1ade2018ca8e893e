package nbd

import "time"

const (
	// kernelDepth is how many requests Linux keeps in flight on one connection.
	kernelDepth = 128
	// hangupPoll is how often a connection that waits for a limited Backend is checked for a hangup.
	hangupPoll = 10 * time.Millisecond
)

// limitedBackend is a Backend that may hold requests back to keep a rate. Only Firn's own devices do.
type limitedBackend interface {
	// Limited reports whether there is such a limit now.
	Limited() bool
}

func (t *resolvedBackend) limited() bool { return t.limits != nil && t.limits.Limited() }

// backlog estimates how long requests have been unread in the socket, which the socket does not tell. It assumes that
// each piece arrived when the one kernelDepth before it was read. To look further back would free a client from all
// limits if it always has requests in the socket.
type backlog struct {
	stalls [kernelDepth]time.Duration
	next   int
}

// age returns the estimate for the next piece. stalled is for how long, in all, the connection has not been read.
func (b *backlog) age(stalled time.Duration) time.Duration {
	age := stalled - b.stalls[b.next]
	b.stalls[b.next], b.next = stalled, (b.next+1)%kernelDepth
	return age
}
