package server

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"log/slog"
	"slices"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/transport/inproc"
	"firn.io/firn/cluster/transport/tcp"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/server/member"
)

// upNetworks connects the parts of `firn up`: in memory to the server's own nodes, and by TLS to all others. So a
// single server gets others without restarting anything.
type upNetworks struct {
	fabric *inproc.Fabric
	member *member.Member
	log    *slog.Logger
	rdma   rdmaHooks
	// wire uses plain TCP over loopback instead, which admit guards.
	wire  bool
	admit tcp.Admit
	local []block.NodeID
	// ofNodes has the networks of the local nodes, in their order.
	ofNodes []*upNetwork
}

func (all *upNetworks) network(l loop.Loop, id transport.Identity, name string) transport.Network {
	if all.wire {
		return tcpNetwork(l, id, nil, all.rdma, all.admit, all.log)
	}
	far := tcp.Options{Loop: l, Identity: id, Log: all.log, Upgrade: all.rdma.upgrade, TLS: func() *tls.Config {
		if p := all.member.Ports(); p != nil {
			return p.Servers.Config()
		}
		return &tls.Config{RootCAs: x509.NewCertPool()} // a single server trusts nobody
	}}
	n := &upNetwork{local: all.local, near: all.fabric.Network(name, l, id), far: tcp.New(far)}
	if id.Hello.Node != 0 {
		all.ofNodes = append(all.ofNodes, n)
	}
	return n
}

// upNetwork implements transport.Network for one loop.
type upNetwork struct {
	near, far transport.Network
	local     []block.NodeID
	// expose makes the listener take connections from other servers, too. It is called on the loop, after Listen.
	expose func(addr string) error
}

func (n *upNetwork) Dial(ctx context.Context, node block.NodeID, addr string, h transport.Handler) transport.Peer {
	if i := slices.Index(n.local, node); i >= 0 {
		return n.near.Dial(ctx, node, nodeDir(i), h)
	}
	return n.far.Dial(ctx, node, addr, h)
}

func (n *upNetwork) Listen(ctx context.Context, addr string, h transport.Handler) (string, func(), error) {
	bound, stopNear, err := n.near.Listen(ctx, addr, h)
	stopFar := func() {}
	n.expose = func(addr string) error {
		_, stop, err := n.far.Listen(ctx, addr, h)
		if err == nil {
			stopFar = stop
		}
		return err
	}
	return bound, func() {
		n.expose = func(string) error { return nil }
		stopFar()
		stopNear()
	}, err
}
