package member

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/enroll"
	"firn.io/firn/server/etcd"
)

// findMoved looks for silent servers at the addresses of --peers, and tells this server's member of etcd where the
// others are now. Etcd's own list of addresses can only be changed once a majority has met.
func (m *Member) findMoved(ctx context.Context) error {
	if slices.ContainsFunc(m.servers(), func(s serverView) bool { return !s.heard.up }) {
		m.askPeers(ctx)
	}
	at := map[uint64]enroll.Address{}
	for _, s := range m.servers() {
		at[s.heard.Etcd.ID] = s.Addr
	}
	err := m.local.use(m.state().Roster.Etcd, func(e *etcd.Server) error {
		e.Ignore(m.oldCopies())
		return e.Redirect(at)
	})
	if errors.Is(err, block.Unavailable) {
		return nil // keepEtcd reports that
	}
	return err
}

func (m *Member) askPeers(ctx context.Context) {
	peers, mine := m.cfg.Formation.Peers, m.addressed(m.hello(), anyServer)
	mine.Asking = true
	addrs, _ := peers.Resolve(ctx, mine.Addr) // health reports the servers that stay silent
	addrs = append(addrs, peers...)           // a certificate has either a name or an IP address
	slices.Sort(addrs)
	ctx, cancel := context.WithTimeout(ctx, helloTime)
	defer cancel()
	var calls sync.WaitGroup
	defer calls.Wait()
	for _, addr := range slices.Compact(addrs) {
		calls.Go(func() {
			var theirs hello
			if m.Ports().caller.Call(ctx, addr, pathHello, mine, &theirs) != nil {
				return
			}
			m.adopt(theirs.Roster)
			m.peers.update(theirs.ID, func(p *peerState) {
				if !p.up {
					p.Addr = theirs.Addr
				}
			})
		})
	}
}

// moveVoter gives this server's member of etcd its current address. If another member is still listed there, the two
// may have swapped, so this one first frees its former address.
func (m *Member) moveVoter(ctx context.Context, own meta.EtcdPeer, all []meta.EtcdPeer) error {
	addr := m.Self().Addr
	url, aside := etcd.PeerURL(addr), "https://"+addr.At(enroll.PortMembership)
	if own.URL != aside && slices.ContainsFunc(all, func(p meta.EtcdPeer) bool { return p.URL == url }) {
		if err := m.store.MovePeer(ctx, own.ID, aside); err != nil {
			return err
		}
	}
	return m.store.MovePeer(ctx, own.ID, url)
}

// checkOwnAddress fails if the other servers cannot reach the address on which this one listens.
func (m *Member) checkOwnAddress(ctx context.Context) error {
	bound := m.Ports().listeners[enroll.PortMembership].Addr().(*net.TCPAddr).AddrPort().Addr().Unmap()
	if bound.IsLoopback() {
		return each(m.servers(), func(s serverView) error {
			if s.heard.up {
				return nil
			}
			return checkReachable(ctx, m.Self().Addr, s.Addr)
		})
	}
	own, err := address.OwnAddresses()
	if err != nil || !bound.IsGlobalUnicast() || holds(own, bound) {
		return nil
	}
	return block.Errorf(block.Unavailable,
		"its machine no longer has %s; give that back, or restart the server, with --address if that names the old one or the network has changed", bound)
}

// checkReachable refuses a name that leads to loopback, unless the other server is on this machine, too.
func checkReachable(ctx context.Context, own, other enroll.Address) error {
	err := address.CheckName(ctx, own.Host())
	if err != nil {
		if from := address.Route(ctx, string(other)); !from.IsValid() || from.IsLoopback() {
			return nil
		}
	}
	return err
}
