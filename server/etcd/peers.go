package etcd

import (
	"context"
	"crypto/tls"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/url"
	"os"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/etcdserver/api/etcdhttp"
	"go.etcd.io/etcd/server/v3/etcdserver/api/rafthttp"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3rpc"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/enroll"
)

// peerSilence ends a connection of a peer that neither sends a request nor takes data.
const peerSilence = 10 * time.Second

// Peers connects a member to the others.
type Peers struct {
	Name string
	Addr enroll.Address
	// Files secure the connections that etcd makes, and TLS those that it accepts.
	Files certs.Files
	TLS   *certs.Certificates
	// Client and Peer stay open when the member stops.
	Client, Peer net.Listener
	// Members lists all members, if this one has just been added and has no data yet.
	Members []meta.EtcdPeer
}

// PeerURL returns the address by which etcd knows the member of a server.
func PeerURL(a enroll.Address) string { return "https://" + a.At(enroll.PortEtcdPeer) }

func (p *Peers) configure(cfg *embed.Config) {
	cfg.Name = p.Name
	cfg.TickMs, cfg.ElectionMs = uint(heartbeatTime.Milliseconds()), uint(ElectionTime.Milliseconds())
	cfg.AdvertisePeerUrls = []url.URL{{Scheme: "https", Host: p.Addr.At(enroll.PortEtcdPeer)}}
	cfg.AdvertiseClientUrls = []url.URL{{Scheme: "https", Host: p.Addr.At(enroll.PortEtcd)}}
	t := &cfg.PeerTLSInfo
	t.CertFile, t.KeyFile, t.TrustedCAFile = p.Files.Cert, p.Files.Key, p.Files.CA
	// Etcd's own checks would refuse a second learner, and any new member while a voter is down.
	cfg.MaxLearners, cfg.StrictReconfigCheck = 2*enroll.MaxServers, false
	cfg.ClusterState = embed.ClusterStateFlagExisting // a member without data never begins a second cluster
	initial := []string{cfg.InitialClusterFromName(p.Name)}
	for _, m := range p.Members {
		if m.URL != PeerURL(p.Addr) {
			initial = append(initial, fmt.Sprintf("%x=%s", m.ID, m.URL))
		}
	}
	cfg.InitialCluster = strings.Join(initial, ",")
}

// IgnoreProxy keeps the traffic between members away from HTTPS_PROXY, for which etcd has no setting. Package net/http
// reads the environment once, and here it reads that no host needs a proxy. Call it before anything else runs.
var IgnoreProxy = sync.OnceFunc(func() {
	if was, set := os.LookupEnv("NO_PROXY"); set {
		defer os.Setenv("NO_PROXY", was)
	} else {
		defer os.Unsetenv("NO_PROXY")
	}
	os.Setenv("NO_PROXY", "*")
	_, _ = http.ProxyFromEnvironment(&http.Request{URL: &url.URL{}})
})

// serve serves both ports with Firn's own TLS, which also refuses servers that were removed.
func (e *Server) serve(life context.Context, p *Peers) error {
	s := e.etcd.Server
	e.pulse.revision.Store(s.KV().Rev())
	e.running.Go(func() { e.takePulse(life) })
	peers, err := address.Duplicate(p.Peer)
	if err != nil {
		return err
	}
	web := &http.Server{Handler: etcdhttp.NewPeerHandler(e.etcd.GetLogger(), s), ReadHeaderTimeout: peerSilence,
		ErrorLog: slog.NewLogLogger(e.log.Handler(), slog.LevelDebug)}
	var serving sync.WaitGroup
	serving.Go(func() { _ = web.Serve(tls.NewListener(peerListener{peers}, p.TLS.Listening())) })
	e.stopPeers = func() {
		web.Close()
		serving.Wait()
	}

	transport, err := rafthttp.NewRoundTripper(s.Cfg.PeerTLSInfo, enroll.DialTime)
	if err != nil {
		return err
	}
	hashes := &http.Client{Transport: transport}
	clients, err := address.Duplicate(p.Client)
	if err != nil {
		return err
	}
	guard := func(ctx context.Context, q any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (a any, err error) {
		err = whileMember(func() (err error) { a, err = handle(ctx, q); return err })
		return a, err
	}
	guardStream := func(server any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, h grpc.StreamHandler) error {
		return whileMember(func() error { return h(server, stream) })
	}
	rpc := v3rpc.Server(s, nil, nil, grpc.Creds(p.TLS.Creds()), grpc.UnaryInterceptor(guard),
		grpc.StreamInterceptor(guardStream), grpc.WaitForHandlers(true), grpc.ConnectionTimeout(enroll.DialTime),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: embed.DefaultGRPCKeepAliveMinTime}))
	e.running.Go(func() {
		select {
		case <-s.ReadyNotify():
			e.keepComparing(life, hashes, sync.OnceFunc(func() { e.running.Go(func() { _ = rpc.Serve(clients) }) }))
		case <-life.Done():
		}
		rpc.Stop()
		clients.Close()
		hashes.CloseIdleConnections()
	})
	return nil
}

// peerListener limits each write, as etcd's own listener does. Otherwise the stream to a member that has vanished
// would block, and keep that member from opening a new one.
type peerListener struct{ net.Listener }

func (l peerListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if t, ok := c.(*net.TCPConn); ok {
		// Heartbeats never fill the buffer. After a cut, their stream would rest for TCP's backoff of up to two minutes.
		if raw, err := t.SyscallConn(); err == nil {
			_ = raw.Control(func(fd uintptr) { // fails only on a closed socket
				_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(peerSilence.Milliseconds()))
			})
		}
	}
	return peerConn{c}, err
}

type peerConn struct{ net.Conn }

func (c peerConn) Write(p []byte) (int, error) {
	if err := c.SetWriteDeadline(time.Now().Add(peerSilence)); err != nil {
		return 0, err
	}
	return c.Conn.Write(p)
}

// Role is the part that a member has in etcd.
type Role string

// The roles. A member that was removed has none.
const (
	Leader  Role = "leader"
	Voter   Role = "voter"
	Learner Role = "learner"
)

// Status is what a member knows about itself.
type Status struct {
	ID   uint64 `json:"id,string"`
	Role Role   `json:"role"`
	// Working means that it has caught up since its start, knows a leader, and is neither stuck nor outvoted.
	Working bool `json:"working"`
	// Revision may be a few seconds old. A member without peers reports none.
	Revision int64  `json:"revision"`
	Term     uint64 `json:"term,omitzero"`
	// Stuck is how long it has completed no read although it knows a leader, once that is too long.
	Stuck time.Duration `json:"stuck,omitzero"`
}

// Status returns the member's state, which is zero once it has stopped. It does not wait for the disk.
func (e *Server) Status() Status {
	s := e.etcd.Server
	select {
	case <-s.StoppingNotify():
		return Status{}
	default:
	}
	st := Status{ID: uint64(s.MemberID()), Revision: e.pulse.revision.Load(), Term: s.Term()}
	switch self := s.Cluster().Member(s.MemberID()); {
	case self == nil:
		return st
	case self.IsLearner:
		st.Role = Learner
	case s.Lead() == st.ID:
		st.Role = Leader
	default:
		st.Role = Voter
	}
	select {
	case <-e.ready:
		st.Stuck = e.pulse.stuck()
		st.Working = s.Lead() != 0 && st.Stuck == 0 && e.Doubt() != ErrOutvoted
	default:
	}
	return st
}

// HandOver makes another voter the leader.
func (e *Server) HandOver(ctx context.Context, to uint64) error {
	ctx, cancel := context.WithTimeout(ctx, enroll.DialTime)
	defer cancel()
	return e.etcd.Server.MoveLeader(ctx, e.etcd.Server.Lead(), to)
}
