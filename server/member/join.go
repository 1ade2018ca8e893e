package member

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"io"
	"net"
	"sync"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/enroll"
)

// Join makes an empty server a member of the token's cluster, with effect from its next Start. It does nothing if the
// server is one already. The invitation is used only after all checks, and an interrupted call can be repeated.
func (m *Member) Join(ctx context.Context, t enroll.Token, address string) error {
	m.changing.Lock()
	defer m.changing.Unlock()
	if t.Role != enroll.RoleServer {
		return block.Errorf(block.Invalid,
			"the invitation is for a client: give it to `firn join`, or run `firn invite` without --client")
	}
	if m.Joined() {
		if servers, _, err := m.state().issuers(); err != nil || t.Of(servers.Certificate()) {
			return err
		}
		return block.Errorf(block.Exists,
			"the invitation is of another cluster than the one that this server belongs to: if it is to change, run `firn leave` unless it is the only server, %s",
			m.anew())
	}
	if err := m.cfg.Host.CheckEmpty(ctx); err != nil {
		return err
	}
	addr, err := m.newAddress(ctx, address, t.Addr)
	if err != nil {
		return err
	}
	q := joinRequest{Claim: cmp.Or(m.state().Claim, rand.Text()), Host: hostName(), Addr: addr, Nonce: rand.Text()}
	if err := m.checkJoin(ctx, t, q); err != nil {
		return err
	}
	if err := m.save(func(s *savedState) error { s.Claim = q.Claim; return nil }); err != nil {
		return err
	}
	var a admission
	if err := t.Call(ctx, pathJoin, q, &a); err != nil {
		return err
	}
	if _, _, err := a.issuers(); err != nil {
		return err
	}
	if m.cfg.Tier.URL != "" {
		a.Tier = Tier{}
	}
	return m.save(func(s *savedState) error { s.admit(a); s.Fresh = true; return nil })
}

// checkJoin tries all ports and links in both directions, and the object store.
func (m *Member) checkJoin(ctx context.Context, t enroll.Token, q joinRequest) error {
	if err := checkReachable(ctx, q.Addr, t.Addr); err != nil {
		return err
	}
	listeners, err := listen(q.Addr, 1)
	if err != nil {
		return err
	}
	var answering sync.WaitGroup
	defer answering.Wait()
	defer closeAll(listeners)
	for _, l := range listeners {
		answering.Go(func() { answerProbes(l, q.Nonce) })
	}
	here := "this machine (" + q.Addr.Host() + ")"
	if err := m.checkLink(ctx, here, t.Addr); err != nil { // first, since the call needs large packets
		return err
	}
	var a checkResponse
	if err := t.Call(ctx, pathCheck, q, &a); err != nil {
		return err
	}
	for _, s := range a.Up {
		if err := probe(ctx, here, s, ""); err != nil {
			return err
		}
		if s.Addr == t.Addr {
			continue
		}
		if err := m.checkLink(ctx, here, s.Addr); err != nil {
			return err
		}
	}
	if m.cfg.Tier.URL != "" {
		a.Tier = m.cfg.Tier
	}
	if a.Tier.URL == "" {
		return nil
	}
	return m.cfg.Host.CheckTier(ctx, a.Tier, a.Cluster, a.Store)
}

// maxProbes bounds the connections that a port of a new server keeps open.
const maxProbes = 4 * enroll.MaxServers

// answerProbes sends the nonce to all who connect, until l is closed. Connections stay open for the tests of links.
func answerProbes(l net.Listener, nonce string) {
	var open []net.Conn
	for c, err := l.Accept(); err == nil; c, err = l.Accept() {
		_, _ = io.WriteString(c, nonce) // the other side reports a failure
		if open = append(open, c); len(open) > maxProbes {
			open[0].Close()
			open = open[1:]
		}
	}
	for _, c := range open {
		c.Close()
	}
}

// FinishJoin calls discard if the server has just joined. That removes the files of the single server that it was. If
// it finds a volume that was created meanwhile, it fails with kind Exists, and the server stays a single one.
func (m *Member) FinishJoin(discard func() error) error {
	if !m.state().Fresh {
		return nil
	}
	err := discard()
	if errors.Is(err, block.Exists) {
		m.log.Warn("this server stays a single one: remove it from the other cluster with `firn server rm`", "err", err)
		return m.save(func(s *savedState) error { *s = savedState{Format: stateFormat}; return nil })
	} else if err != nil {
		return err
	}
	return m.save(func(s *savedState) error { s.Fresh = false; return nil })
}
