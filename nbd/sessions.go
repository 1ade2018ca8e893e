package nbd

import (
	"context"
	"crypto/tls"
	"fmt"
	"io/fs"
	"net"
	"sync"

	"firn.io/firn/nbd/wire"
)

// Session identifies a client across its connections. The client sends it with Firn's own option
// wire.OptSession.
type Session = wire.Session

// Client describes the client on whose behalf the server calls a method of Exports.
type Client struct {
	Addr net.Addr
	// TLS is nil without TLS. Its PeerCertificates are verified only if [Options.TLS] asks for
	// that.
	TLS *tls.ConnectionState
	// Session is zero if the client sent none.
	Session Session
	// Host describes the client's machine. It is zero if the client did not send wire.OptHost.
	Host wire.Host
	// Token is the data of wire.OptToken, or empty. The server does not check it.
	Token string
	// SessionID is what [SessionExports] has returned for this call of Open, or else Session.ID.
	SessionID [16]byte

	conn *conn
}

// Socket returns the client's connection, below TLS. Only the server may read and write it.
func (c Client) Socket() net.Conn { return c.conn.raw }

// Disconnect ends the client's connection as [Server.Disconnect] does, but does not wait.
func (c Client) Disconnect() { c.conn.end() }

// SessionExports are Exports whose clients do not trust each other. Without it, any client can end the connections
// of a session whose ID it knows.
type SessionExports interface {
	// SessionID is called before Open if the client has sent a session. It refuses the client, or returns the ID by
	// which the server and [Server.EndSession] know the session.
	SessionID(ctx context.Context, name string) ([16]byte, error)
}

type clientKey struct{}

// ClientOf returns the client stored in ctx. The server stores it in the context that it passes to Exports.
func ClientOf(ctx context.Context) (Client, bool) {
	c, ok := ctx.Value(clientKey{}).(Client)
	return c, ok
}

// errOlder refuses a connection that has been replaced by a newer one.
var errOlder = fmt.Errorf("a newer incarnation of this session is connected: %w", fs.ErrPermission)

// sessionTable holds the connections of each session (rule F7). A session's entry lives as long as one
// of its connections.
type sessionTable struct {
	mu   sync.Mutex
	open map[[16]byte]map[*conn]Session
	// gone is closed when the last session has ended. It is nil if nobody is waiting for that.
	gone chan struct{}
}

// join adds c to its session and returns the connections that it replaces: those of older incarnations,
// and any earlier connection with the same Session.Connection.
func (t *sessionTable) join(c *conn, s Session) (older []*conn, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for other, o := range t.open[s.ID] {
		switch {
		case o.Incarnation > s.Incarnation:
			return nil, errOlder
		case other != c && (o.Incarnation < s.Incarnation || o.Connection == s.Connection):
			older = append(older, other)
		}
	}
	if t.open == nil {
		t.open = map[[16]byte]map[*conn]Session{}
	}
	if t.open[s.ID] == nil {
		t.open[s.ID] = map[*conn]Session{}
	}
	t.open[s.ID][c] = s
	return older, nil
}

// upTo returns all connections with the same session ID as s. It fails if any has a newer incarnation than s.
func (t *sessionTable) upTo(s Session) (all []*conn, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for c, o := range t.open[s.ID] {
		if o.Incarnation > s.Incarnation {
			return nil, errOlder
		}
		all = append(all, c)
	}
	return all, nil
}

func (t *sessionTable) leave(c *conn, s Session) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.open[s.ID], c)
	if len(t.open[s.ID]) == 0 {
		delete(t.open, s.ID)
	}
	t.notifyGone()
}

// supersede ends the connections that c replaces and returns when they have ended. From then on
// nothing that was sent on them takes effect.
func (s *Server) supersede(ctx context.Context, c *conn, session Session) error {
	older, err := s.sessions.join(c, session)
	if err != nil {
		return err
	}
	s.mu.Lock()
	s.stats.Superseded += uint64(len(older))
	s.mu.Unlock()
	if len(older) > 0 {
		s.opt.Log.Info("an NBD client has reconnected; its old connections are closed",
			"addr", c.nc.RemoteAddr(), "connections", len(older))
	}
	return endAll(ctx, older)
}

// EndSession ends a session's connections because its client has connected to another server. It ends the
// connections of the given incarnation and of older incarnations, waits for them as Disconnect does, and
// returns how many there were. If a newer incarnation is connected here, it ends nothing and returns
// fs.ErrPermission.
func (s *Server) EndSession(ctx context.Context, session Session) (int, error) {
	older, err := s.sessions.upTo(session)
	if err != nil {
		return 0, err
	}
	s.mu.Lock()
	s.stats.Superseded += uint64(len(older))
	s.mu.Unlock()
	return len(older), endAll(ctx, older)
}

// Disconnect ends the connections for which match returns true, and returns their number. match receives the
// client and the Info that Exports.Open returned for it. The Info is zero if the client has not opened an export
// yet.
//
// When Disconnect returns, the connections' unread input is discarded, their requests have ended, and
// their exports are closed. If a Backend ignores cancellation, Disconnect waits for its calls until ctx
// ends.
func (s *Server) Disconnect(ctx context.Context, match func(c Client, export Info) bool) (int, error) {
	var ended []*conn
	s.mu.Lock()
	for c := range s.conns {
		if match(c.identity()) {
			ended = append(ended, c)
		}
	}
	s.mu.Unlock()
	return len(ended), endAll(ctx, ended)
}

func endAll(ctx context.Context, conns []*conn) error {
	for _, c := range conns {
		c.end()
	}
	for _, c := range conns {
		select {
		case <-c.over:
		case <-ctx.Done():
			return fmt.Errorf("an older connection still has requests in flight: %w", ctx.Err())
		}
	}
	return nil
}

// end ends the connection now. It closes the socket, refuses requests that were read but not begun,
// and cancels those in flight.
func (c *conn) end() {
	c.mu.Lock()
	c.drain = true
	session := c.session
	c.mu.Unlock()
	if session != nil {
		session.gate.close()
	}
	c.cancel()
	c.raw.Close()
}

// identity returns what Disconnect passes to match.
func (c *conn) identity() (Client, Info) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.client, c.export
}
