package iscsi

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"sort"
	"strings"
	"sync"
	"sync/atomic"

	"firn.io/firn/internal/accept"
	"firn.io/firn/iscsi/pdu"
	"firn.io/firn/iscsi/scsi"
)

// ErrServerClosed is returned by Serve after Shutdown or Close.
var ErrServerClosed = errors.New("iscsi: server closed")

// Listen listens on "HOST:PORT", or on "HOST" with DefaultPort.
func Listen(ctx context.Context, addr string) (net.Listener, error) {
	if _, _, err := net.SplitHostPort(addr); err != nil {
		addr = net.JoinHostPort(strings.Trim(addr, "[]"), DefaultPort)
	}
	l, err := accept.Listen(ctx, addr)
	if err != nil {
		return nil, fmt.Errorf("listen for iSCSI on %s: %w", addr, err)
	}
	return l, nil
}

// Server serves Targets to many initiators at once.
type Server struct {
	targets   Targets
	opt       Options
	life      context.Context
	kill      context.CancelFunc
	listeners *accept.Listeners
	over      sync.WaitGroup
	// charged is the memory that the tasks of all sessions hold: see session.charge.
	charged atomic.Int64

	mu      sync.Mutex
	closing bool
	conns   map[*conn]struct{}
	// sessions holds the sessions in the full feature phase, including discovery sessions.
	sessions map[*session]struct{}
	lastTSIH uint16
	rivals   map[initiatorPort]*sessionRivalry
	// reviews counts the calls of Review.
	reviews uint64
	stats   Stats
}

// NewServer returns a server for targets. It does not listen yet.
func NewServer(targets Targets, opt Options) *Server {
	s := &Server{targets: targets, opt: opt.withDefaults(), listeners: accept.New(), conns: map[*conn]struct{}{},
		sessions: map[*session]struct{}{}, rivals: map[initiatorPort]*sessionRivalry{}}
	s.life, s.kill = context.WithCancel(context.Background())
	return s
}

// Serve accepts connections on l until Shutdown or Close, and then returns ErrServerClosed. It
// closes l. It may be called for several listeners.
func (s *Server) Serve(l net.Listener) error {
	// ServeConn has counted and logged the error already.
	err := s.listeners.Serve(l, s.opt.Log, func(nc net.Conn) { _ = s.ServeConn(nc) })
	if err == accept.ErrClosed {
		return ErrServerClosed
	}
	return fmt.Errorf("accept iSCSI connections: %w", err)
}

// ServeConn serves one connection and closes it. It returns nil if the initiator logged out.
func (s *Server) ServeConn(nc net.Conn) error {
	defer nc.Close()
	c := newConn(s, nc)
	s.mu.Lock()
	switch {
	case s.closing:
		s.mu.Unlock()
		return ErrServerClosed
	case len(s.conns) >= 2*s.opt.MaxSessions && !s.dropLogin():
		s.mu.Unlock()
		s.opt.Log.Warn("iSCSI connection refused: all are in use",
			"addr", nc.RemoteAddr(), "connections", 2*s.opt.MaxSessions)
		return fmt.Errorf("iscsi: all %d connections are in use", 2*s.opt.MaxSessions)
	}
	s.stats.Accepted++
	c.number = s.stats.Accepted
	s.conns[c] = struct{}{}
	s.over.Add(1)
	s.mu.Unlock()
	defer func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.conns, c)
		s.over.Done()
	}()
	return c.serve(s.life)
}

// dropLogin makes room for a new connection by closing one that is not logged in to a target. It picks the host
// with the most such connections, and closes that host's oldest. So a host whose connections stay silent, or stay
// in discovery, only locks itself out. dropLogin reports whether it found a connection to close. s.mu must be
// locked.
func (s *Server) dropLogin() bool {
	entered := make(map[*conn]bool, len(s.sessions))
	for n := range s.sessions {
		entered[n.c] = !n.discovery
	}
	crowd := map[netip.Addr]int{}
	for c := range s.conns {
		if !entered[c] {
			crowd[c.addr.Addr()]++
		}
	}
	var oldest *conn
	for c := range s.conns {
		if entered[c] {
			continue
		}
		if at := c.addr.Addr(); oldest == nil || crowd[at] > crowd[oldest.addr.Addr()] ||
			crowd[at] == crowd[oldest.addr.Addr()] && c.number < oldest.number {
			oldest = c
		}
	}
	if oldest == nil {
		return false
	}
	s.opt.Log.Debug("iSCSI connection dropped for a newer one before it had logged in", "addr", oldest.addr)
	delete(s.conns, oldest)
	oldest.nc.Close()
	return true
}

// newSession opens the target of a successful login. First it ends any older session of the same initiator
// port, and that session's tasks (RFC 7143, 6.3.5).
func (s *Server) newSession(ctx context.Context, l *loginPhase) (*session, error) {
	ctx, cancel := context.WithTimeout(ctx, s.opt.OpenTimeout)
	defer cancel()
	if l.tsih != 0 && l.discovery {
		return nil, refuse(loginNoSession, "a discovery session has one connection")
	}
	first, err := s.succeed(ctx, l)
	if err != nil {
		return nil, err
	}
	s.mu.Lock()
	reviews := s.reviews
	s.mu.Unlock()
	n := &session{s: s, c: l.c, p: l.p, discovery: l.discovery, initiator: l.initiator, isid: l.isid, cid: l.cid,
		user: l.auth.user, since: s.opt.Now()}
	if !l.discovery {
		if n.target, err = s.targets.Open(ctx, l.target, l.who()); err != nil {
			return nil, err
		}
	}
	s.doubtSiblings(l)
	missed, err := s.register(n, l, first, reviews)
	for err == errOvertaken {
		if first, err = s.succeed(ctx, l); err == nil {
			missed, err = s.register(n, l, first, reviews)
		}
	}
	if err != nil {
		if n.target != nil {
			n.target.end(n.target.LUNs)
		}
		return nil, err
	}
	if missed {
		n.review(ctx)
	}
	return n, nil
}

// succeed ends the session that the login replaces, if there is one, and waits for it to end. It returns the unit
// attention to report to the new session's first command.
func (s *Server) succeed(ctx context.Context, l *loginPhase) (first scsi.Code, err error) {
	old, err := s.predecessor(l)
	if old == nil || err != nil {
		return scsi.AttentionPowerOn, err
	}
	old.log.Info("an initiator logs in again; ending its old session")
	s.replaced(old, l)
	old.c.nc.Close()
	select {
	case <-old.ended:
		return scsi.AttentionNexusLoss, nil
	case <-ctx.Done():
		return 0, refuse(loginUnavailable, "the tasks of the older session have not ended yet")
	}
}

// errOvertaken means that two logins from the same initiator port raced: the other one created its session after
// ours had checked for a session to replace. The two sessions must not coexist. A later login would end only one
// of them, and old commands on the other could still write.
var errOvertaken = errors.New("iscsi: another login of this initiator port was faster")

// register adds the session to the server and starts it. reviews is the value that s.reviews had before the target
// was opened. missed is true if Server.Review has been called since then, and so has not seen this session.
func (s *Server) register(n *session, l *loginPhase, first scsi.Code, reviews uint64) (missed bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	entered := 0
	for other := range s.sessions {
		if other.isOf(l) {
			return false, errOvertaken
		}
		if !other.discovery {
			entered++
		}
	}
	if s.closing || !l.discovery && entered >= s.opt.MaxSessions {
		return false, refuse(loginOutOfResource, "all %d sessions are in use", s.opt.MaxSessions)
	}
	n.tsih, n.depth = s.freeTSIH(l.tsih), s.freeDepth(l.discovery)
	s.sessions[n] = struct{}{}
	s.stats.Logins++
	n.begin(l, first)
	return s.reviews != reviews, nil
}

// predecessor returns the session that a login replaces, or nil.
//
// With TSIH 0, which is all that open-iscsi and libiscsi ever send, the new session replaces the old one and
// gets a new TSIH (RFC 7143, 6.3.5 and 11.13.3). With the old session's TSIH, a new connection replaces a lost
// one, and the session keeps its TSIH (6.3.4).
func (s *Server) predecessor(l *loginPhase) (*session, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for n := range s.sessions {
		if !n.isOf(l) {
			continue
		}
		switch {
		case n.c.number > l.c.number:
			return nil, refuse(loginUnavailable, "the initiator has logged in again since")
		case l.auth.user != "" && n.user != "" && l.auth.user != n.user:
			return nil, refuse(loginForbidden,
				"account %q may not replace a session that account %q has under the same initiator name and ISID",
				l.auth.user, n.user)
		case l.tsih == 0 || l.tsih == n.tsih && l.cid == n.cid:
			return n, nil
		case l.tsih == n.tsih:
			return nil, refuse(loginTooMany, "a session has one connection")
		}
	}
	if l.tsih != 0 {
		return nil, refuse(loginNoSession, "there is no session %d of this initiator", l.tsih)
	}
	return nil, nil
}

// isOf reports whether a session has the initiator port and target of a login.
func (n *session) isOf(l *loginPhase) bool {
	return n.initiator == l.initiator && n.isid == l.isid && n.discovery == l.discovery &&
		(l.discovery || n.target.Name == l.target)
}

// freeTSIH returns an unused TSIH. If the session had a TSIH before and that one is free, freeTSIH returns it
// again. The search ends because there are always fewer sessions than TSIHs. s.mu must be locked.
func (s *Server) freeTSIH(before uint16) uint16 {
	for tsih := before; ; {
		taken := tsih == 0
		for n := range s.sessions {
			taken = taken || n.tsih == tsih
		}
		if !taken {
			return tsih
		}
		s.lastTSIH++
		tsih = s.lastTSIH
	}
}

func (s *Server) forget(n *session) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.sessions, n)
	n.count.addTo(&s.stats)
}

// sharing returns the sessions that use the unit, or all sessions if u is nil.
func (s *Server) sharing(u *scsi.Unit) []*session {
	s.mu.Lock()
	defer s.mu.Unlock()
	var all []*session
	for n := range s.sessions {
		if n.discovery {
			continue
		}
		for _, l := range n.reach() {
			if u == nil || l.Unit == u {
				all = append(all, n)
				break
			}
		}
	}
	return all
}

// AbortTasks aborts the tasks on u of each nexus for which match returns true, and waits for them to end. It
// spares the nexus passed as by, which requested the abort. It implements Unit.Abort.
func (s *Server) AbortTasks(u *scsi.Unit, by *scsi.Nexus, match func(*scsi.Nexus) bool) {
	var wait sync.WaitGroup
	for _, n := range s.sharing(u) {
		if n.nexus == by || !match(n.nexus) {
			continue
		}
		wait.Add(1)
		n.abort(func(t *task) bool { return t.unit == u }, true, wait.Done)
	}
	wait.Wait()
}

// Disconnect ends all sessions that use the unit and returns their number. It waits until none of
// their tasks can touch storage, or until ctx ends. Tasks in flight are not answered: their
// initiators log in again and repeat them.
func (s *Server) Disconnect(ctx context.Context, u *scsi.Unit) (int, error) {
	all := s.sharing(u)
	for _, n := range all {
		n.log.Info("disconnecting an iSCSI session, as ordered")
		n.c.nc.Close()
	}
	for _, n := range all {
		select {
		case <-n.ended:
		case <-ctx.Done():
			return len(all), fmt.Errorf("a session still has tasks in flight: %w", ctx.Err())
		}
	}
	return len(all), nil
}

// Drop is like Disconnect, but does not wait. It ends only the sessions for whose target match returns true.
func (s *Server) Drop(u *scsi.Unit, match func(target string) bool) {
	for _, n := range s.sharing(u) {
		if match(n.target.Name) {
			n.c.nc.Close()
		}
	}
}

// Stats returns the server's counters and current state.
func (s *Server) Stats() Stats {
	s.mu.Lock()
	defer s.mu.Unlock()
	st := s.stats
	st.Denied = maps.Clone(s.stats.Denied)
	st.Sessions, st.MaxSessions = len(s.sessions), s.opt.MaxSessions
	for n := range s.sessions {
		n.count.addTo(&st)
		if !n.discovery {
			st.Entered++
		}
	}
	return st
}

// Sessions describes all sessions, sorted by TSIH.
func (s *Server) Sessions() []SessionInfo {
	s.mu.Lock()
	defer s.mu.Unlock()
	var all []SessionInfo
	for n := range s.sessions {
		all = append(all, n.info())
	}
	sort.Slice(all, func(i, j int) bool { return all[i].TSIH < all[j].TSIH })
	return all
}

// CloseSession ends a session and reports whether it existed. It waits until the session's tasks
// have ended, or until ctx ends.
func (s *Server) CloseSession(ctx context.Context, tsih uint16) (bool, error) {
	s.mu.Lock()
	var found *session
	for n := range s.sessions {
		if n.tsih == tsih {
			found = n
		}
	}
	s.mu.Unlock()
	if found == nil {
		return false, nil
	}
	found.c.nc.Close()
	select {
	case <-found.ended:
		return true, nil
	case <-ctx.Done():
		return true, ctx.Err()
	}
}

// Shutdown stops accepting, asks the initiators to log out (Async Message 1), waits for the tasks
// in flight, and closes the connections. If ctx ends first, it calls Close and returns ctx's error.
func (s *Server) Shutdown(ctx context.Context) error {
	return accept.Drain(ctx, func() {
		s.stop((*conn).startDrain)
		s.over.Wait()
		s.kill()
	}, s.Close)
}

// Close ends all connections and returns when they have ended.
func (s *Server) Close() error {
	s.stop(func(c *conn) { c.nc.Close() })
	s.kill()
	s.over.Wait()
	return nil
}

// stop calls end for each connection and then stops accepting. The order matters: when Serve
// returns, every connection has been asked to end.
func (s *Server) stop(end func(*conn)) {
	s.mu.Lock()
	s.closing = true
	conns := slices.Collect(maps.Keys(s.conns))
	s.mu.Unlock()
	// A request to log out blocks if the initiator does not read. That must not delay Close or the requests to
	// other initiators. The listeners stay open meanwhile, but ServeConn refuses new connections.
	var asked sync.WaitGroup
	for _, c := range conns {
		asked.Go(func() { end(c) })
	}
	asked.Wait()
	s.listeners.Close()
}

func remoteAddr(nc net.Conn) netip.AddrPort {
	a, err := netip.ParseAddrPort(nc.RemoteAddr().String())
	if err != nil {
		return netip.AddrPort{}
	}
	return netip.AddrPortFrom(a.Addr().Unmap(), a.Port())
}

// sendTargets answers SendTargets (RFC 7143, appendix C).
func (s *Server) sendTargets(ctx context.Context, n *session, value string) ([]pdu.Pair, error) {
	who := Initiator{Name: n.initiator, Addr: n.c.addr, User: n.user, Socket: n.c.nc}
	var names []string
	switch {
	case value == "All" && n.discovery:
		var err error
		if names, err = s.targets.List(ctx, who); err != nil {
			return nil, err
		}
	case value == "" && !n.discovery:
		names = []string{n.target.Name}
	case value != "" && value != "All" && (n.discovery || strings.EqualFold(value, n.target.Name)):
		if _, err := s.targets.Access(ctx, strings.ToLower(value), who); err == nil {
			names = []string{strings.ToLower(value)}
		}
	default:
		return []pdu.Pair{{Key: "SendTargets", Value: rejectValue}}, nil
	}
	var out []pdu.Pair
	portals := s.portals(n.c.nc)
	for _, name := range names {
		out = append(out, pdu.Pair{Key: "TargetName", Value: name})
		for _, p := range portals {
			out = append(out, pdu.Pair{Key: "TargetAddress", Value: p})
		}
	}
	return out, nil
}
