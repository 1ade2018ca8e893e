package nbd

import (
	"net"
	"net/netip"

	"firn.io/firn/internal/block"
)

// connStage says which limit a connection counts against.
type connStage uint8

const (
	// greeted is the stage of a connection during the handshake. If there are maxGreeted of them, a new connection
	// evicts an old one (see dropOldest), so that clients that connect and stay silent cannot lock others out.
	greeted connStage = iota
	// connSlot is the stage of a connection that has opened an export or is opening one. Such a
	// connection holds one of the server's limited number of places: see maxShare.
	connSlot
	// dropped is the stage of a connection that was evicted and is about to end.
	dropped
	numStages
)

// move changes c's stage. s.mu must be locked.
func (s *Server) move(c *conn, to connStage) {
	s.stages[c.stage]--
	s.stages[to]++
	c.stage = to
}

// maxShare keeps one host from taking all places. A place is the right of one connection to open an export. A host
// gets no further place once it holds maxShare times as many places as are still free. The server has
// MaxConnections*(1+1/maxShare) places, so a single host can get MaxConnections and still leave room for others.
const maxShare = 8

// hostOf returns the host whose limits a connection counts against. Clients on a Unix socket have no
// host: the permissions of the socket file already restrict them.
func hostOf(nc net.Conn) netip.Addr {
	if a, ok := nc.RemoteAddr().(*net.TCPAddr); ok {
		return a.AddrPort().Addr().Unmap()
	}
	return netip.Addr{}
}

// hosts counts the connections of each host at a stage. s.mu must be locked.
func (s *Server) hosts(at connStage) map[netip.Addr]int {
	n := map[netip.Addr]int{}
	for c := range s.conns {
		if c.stage == at {
			n[c.host]++
		}
	}
	return n
}

// dropOldest finds the host with the most connections in the handshake, and ends the oldest of
// them. So a host that keeps connecting loses its own connections. s.mu must be locked.
func (s *Server) dropOldest() {
	var oldest *conn
	crowd := s.hosts(greeted)
	for c := range s.conns {
		if c.stage != greeted {
			continue
		}
		if oldest == nil || crowd[c.host] > crowd[oldest.host] ||
			crowd[c.host] == crowd[oldest.host] && c.number < oldest.number {
			oldest = c
		}
	}
	s.stats.Refused++
	s.opt.Log.Debug("NBD connection dropped for a newer one before it had chosen a volume",
		"addr", oldest.raw.RemoteAddr())
	s.move(oldest, dropped)
	oldest.cancel()
	oldest.raw.Close()
}

// takeSlot gives c a place, the right to open an export. It fails if the server or c's host is at its limit.
func (s *Server) takeSlot(c *conn) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	places := s.opt.MaxConnections + s.opt.MaxConnections/maxShare
	free := places - s.stages[connSlot]
	switch {
	case c.stage == dropped:
		return ErrServerClosed
	case free <= 0:
		s.stats.Refused++
		s.opt.Log.Warn("NBD client refused: all connections are in use",
			"addr", c.raw.RemoteAddr(), "connections", s.stages[connSlot])
		return block.Errorf(block.Busy,
			"all %d connections of this server are in use: close some, or raise the server's limit", places)
	}
	if held := s.hosts(connSlot)[c.host]; c.host.IsValid() && held >= maxShare*free {
		s.stats.Refused++
		s.opt.Log.Warn("NBD client refused: its host has most of the connections",
			"addr", c.raw.RemoteAddr(), "connections", held)
		return block.Errorf(block.Busy,
			"this host has %d connections to this server, and the last %d are reserved for other hosts: close some, or raise the server's limit", held, free)
	}
	s.move(c, connSlot)
	return nil
}

// leaveSlot frees the place of a client that could not open its export. The client may then ask for
// another export.
func (s *Server) leaveSlot(c *conn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if c.stage == connSlot {
		s.move(c, greeted)
	}
}
