package server

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/credentials"

	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/control/permit"
	"firn.io/firn/control/rescue"
	"firn.io/firn/gateway/exports"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/enroll"
	"firn.io/firn/internal/vfs"
	"firn.io/firn/nbd"
	"firn.io/firn/server/member"
)

// startMember starts etcd and the nodes of a server that has others, and waits for a majority of etcd.
func (s *upServer) startMember(ctx context.Context) error {
	s.cluster = s.member.Cluster()
	if err := s.startEtcd(ctx); err != nil {
		return err
	}
	if err := s.startNodes(ctx); err != nil {
		return err
	}
	if err := s.exposeNodes(); err != nil {
		return err
	}
	s.parts.Push("watch of etcd", watchEtcd(s.parts.Log, s.store))
	s.listeners.page.WaitsFor("etcd has no majority yet")
	s.listeners.startNotifier(s.gatewayID(), s.cfg.Data, s.parts)
	defer s.listeners.serveStandIn(s.gatewayID(), "a majority of the servers", clientsMeanwhile, s.member)()
	if _, err := s.dropDamaged(ctx); err != nil {
		return err
	}
	return s.process.Progress.Waiting(ctx, "waiting for the other servers", s.nodes.all((*storageNode).awaitStarted))
}

// exposeNodes makes the nodes serve other servers. Each server is a zone.
func (s *upServer) exposeNodes() (err error) {
	if err := markJoined(s.devices.FS(), slices.Concat(s.disks...), s.cluster); err != nil {
		s.parts.Log.Warn("cannot mark the disks as those of a joined server; the next start tries again", "err", err)
	}
	self := s.member.Self()
	for i, n := range s.nodes {
		addr := self.NodeAddr(i)
		n.loops.node.Call(func() {
			if err = s.networks.ofNodes[i].expose(addr); err == nil {
				n.node.Advertise(addr, self.Name())
			}
		})
		if err != nil {
			return address.ListenError("--address", addr, err)
		}
	}
	return nil
}

// gatewayAddresses returns where other machines reach the API and NBD.
func (s *upServer) gatewayAddresses() (api, nbd string) {
	api, nbd = s.listeners.apiAddr, s.listeners.nbdAddr
	if self := s.member.Self(); s.member.Joined() {
		if api = self.Addr.At(enroll.PortAPI); address.IsLoopback(nbd) || strings.HasPrefix(nbd, "unix:") {
			nbd = self.Addr.At(enroll.PortNBD)
		}
	}
	return api, nbd
}

// portServers serve the API and NBD to other machines. They may start at any time before the gateway stops.
type portServers struct {
	mu      sync.Mutex
	stopped bool
	stopAPI func()
	nbd     sync.WaitGroup // ends with the gateway's NBD server
}

func (s *upServer) servePorts() {
	s.ports.mu.Lock()
	defer s.ports.mu.Unlock()
	if s.ports.stopped {
		return
	}
	p, g := s.member.Ports(), s.gateway
	s.ports.stopAPI = g.api.ServeAlso(p.Listener(enroll.PortAPI),
		permit.Door{TLS: p.Anyone, Listener: permit.OfMembers}, s.failed)
	s.ports.nbd.Go(func() {
		err := g.nbd.ServeTLS(p.Listener(enroll.PortNBD), exports.OrToken(p.Anyone.Listening()))
		if !errors.Is(err, nbd.ErrServerClosed) {
			s.failed(block.Wrap(block.Unavailable, err, "NBD server"))
		}
	})
}

func (s *upServer) stopServing(context.Context) error {
	s.ports.mu.Lock()
	defer s.ports.mu.Unlock()
	s.serving.Store(false)
	if s.ports.stopped = true; s.ports.stopAPI != nil {
		s.ports.stopAPI()
	}
	return nil
}

// gatewayCreds call other gateways: with the cluster's certificate once there is one.
type gatewayCreds struct {
	credentials.TransportCredentials
	member *member.Member
}

func (c gatewayCreds) ClientHandshake(ctx context.Context, authority string,
	nc net.Conn) (net.Conn, credentials.AuthInfo, error) {
	if p := c.member.Ports(); p != nil {
		return p.Servers.Creds().ClientHandshake(ctx, authority, nc)
	}
	return c.TransportCredentials.ClientHandshake(ctx, authority, nc)
}

func (c gatewayCreds) Clone() credentials.TransportCredentials { return c }

// Serving implements member.Host.
func (s *upServer) Serving() error {
	if !s.serving.Load() {
		return block.Errorf(block.Unavailable, "this server is starting or stopping: `firn health` says what it waits for")
	}
	return nil
}

// CheckInvite implements member.Host.
func (s *upServer) CheckInvite() error {
	if s.cfg.Wire {
		return block.Errorf(block.Invalid, "a server with --wire cannot get others: start it without")
	}
	return nil
}

// Expose implements member.Host.
func (s *upServer) Expose() error {
	state := s.state
	state.Member = true
	if err := errors.Join(state.save(vfs.NewOS(), s.cfg.Data), s.exposeNodes()); err != nil {
		return err
	}
	s.servePorts()
	for _, c := range s.gateway.clients {
		c.loop.Call(func() { c.client.Advertise(s.gatewayAddresses()) })
	}
	return nil
}

// Drain implements member.Host.
func (s *upServer) Drain(ctx context.Context, nodes []block.NodeID, undo, dryRun bool) error {
	if err := s.Serving(); err != nil {
		return err
	}
	_, err := s.gateway.api.DrainStorage(ctx, meta.WholeNodes(nodes), undo, dryRun)
	return err
}

// CanStop implements member.Host.
func (s *upServer) CanStop(ctx context.Context, nodes []block.NodeID) error {
	if err := s.Serving(); err != nil {
		return err
	}
	return s.gateway.api.CanStop(ctx, nodes)
}

// Rescue implements member.Host.
func (s *upServer) Rescue(ctx context.Context, store meta.Store, fn func(rescue.Cluster) error) error {
	parts := daemon.Stack{Log: s.parts.Log}
	defer parts.Close() // it logs its failures
	hello := transport.Hello{Cluster: s.cluster, Session: daemon.RandomNumber()}
	name := fmt.Sprintf("rescue %x", hello.Session)
	l := startLoop(name, prometheus.NewRegistry(), &parts)
	return fn(rescue.Cluster{Store: store, Client: startClient(ctx, name, cluster.Config{Loop: l, Store: store,
		Cluster: s.cluster, Network: s.networks.network(l, transport.Identity{Hello: hello}, name)}, &parts)})
}
