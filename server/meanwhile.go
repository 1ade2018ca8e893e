package server

import (
	"context"
	"fmt"
	"net"
	"os"
	"sync"
	"time"

	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
	"firn.io/firn/iscsi"
	"firn.io/firn/nbd"
)

// clientsMeanwhile is how long a gateway waits for etcd before it answers clients and initiators with an
// error. The delay lets clients of a gateway that is merely starting wait instead of failing. Initiators time
// out a login after 15 s.
const clientsMeanwhile = 2 * time.Second

// standInServer is a stand-in server that answers clients while the gateway waits for etcd. Its errors
// say what the gateway waits for. The real servers cannot do that: they need data from etcd, such as
// the cluster's id and the iSCSI portal group tag.
type standInServer struct {
	id, etcd  string
	listeners *gatewayListeners
}

// serveStandIn runs stand-in servers until stop is called. The one for the API starts at once. Those for NBD
// and iSCSI start after the delay given by patience. stop leaves the listeners open for the real servers.
func (f *gatewayListeners) serveStandIn(id, etcd string, patience time.Duration) (stop func()) {
	m := &standInServer{id, etcd, f}
	over := make(chan struct{})
	var running sync.WaitGroup
	standIn := func(l net.Listener, after time.Duration, serve func(net.Listener) error, end func()) {
		running.Go(func() {
			defer end()
			select {
			case <-over:
				return
			case <-time.After(after):
			}
			own, err := duplicate(l)
			if err != nil {
				f.log.Warn("clients get no answer until etcd is there", "addr", l.Addr(), "err", err)
				return
			}
			running.Go(func() { _ = serve(own) }) // the real server reports a broken listener
			<-over
		})
	}
	rpc := grpc.NewServer(grpc.Creds(f.creds), grpc.MaxRecvMsgSize(1<<20), grpc.UnaryInterceptor(m.respond),
		grpc.UnknownServiceHandler(func(any, grpc.ServerStream) error { return api.ToStatus(m.problem()) }))
	api.RegisterAdminServer(rpc, api.UnimplementedAdminServer{})
	standIn(f.api, 0, rpc.Serve, rpc.Stop)
	clients := nbd.NewServer(f.access.guard(m), nbd.Options{TLS: f.access.tls, RequireTLS: f.access.require})
	standIn(f.nbd, patience, clients.Serve, func() { _ = clients.Close() })
	if f.iscsi.l != nil {
		initiators := iscsi.NewServer(noTargets{m}, iscsi.Options{})
		standIn(f.iscsi.l, patience, initiators.Serve, func() { _ = initiators.Close() })
	}
	return func() {
		close(over)
		running.Wait()
	}
}

// duplicate returns a second listener on the TCP or Unix socket of l. Closing it leaves l open.
func duplicate(l net.Listener) (net.Listener, error) {
	file, err := l.(interface{ File() (*os.File, error) }).File()
	if err != nil {
		return nil, err
	}
	defer file.Close()
	return net.FileListener(file)
}

// noTargets stands in for the iSCSI targets until the gateway can read them. Initiators that log in learn
// that the service is unavailable and that they should try again.
type noTargets struct{ m *standInServer }

// List implements iscsi.Targets.
func (n noTargets) List(context.Context, iscsi.Initiator) ([]string, error) {
	return nil, n.m.problem()
}

// Access implements iscsi.Targets.
func (n noTargets) Access(context.Context, string, iscsi.Initiator) (iscsi.Access, error) {
	return iscsi.Access{}, n.m.problem()
}

// Open implements iscsi.Targets.
func (n noTargets) Open(context.Context, string, iscsi.Initiator) (*iscsi.Target, error) {
	return nil, n.m.problem()
}

// why returns the reason why the gateway is not ready.
func (m *standInServer) why() error { return m.listeners.page.Problem(context.Background()) }

func (m *standInServer) problem() error {
	return block.Errorf(block.Unavailable,
		"gateway %q runs and waits for etcd at %s: start it, or correct --etcd of the gateway (%v)",
		m.id, m.etcd, m.why())
}

// respond handles requests to the API. It answers those for status and health, and refuses all
// others.
func (m *standInServer) respond(_ context.Context, _ any, info *grpc.UnaryServerInfo, _ grpc.UnaryHandler) (any,
	error) {
	problems := []*api.Problem{{
		Code: api.ProblemEtcdUnavailable, Severity: api.SeverityError,
		What:   fmt.Sprintf("gateway %s runs and waits for etcd at %s", m.id, m.etcd),
		Remedy: fmt.Sprintf("start it, or correct --etcd of the gateway (%v)", m.why()),
	}}
	problems = append(problems, m.listeners.certificates.OwnProblems(time.Now())...)
	switch info.FullMethod {
	case api.Admin_Status_FullMethodName:
		return &api.StatusResponse{Version: m.listeners.version, Gateway: m.id, NbdAddr: m.listeners.nbdAddr,
			Partial:  true,
			Problems: problems}, nil
	case api.Admin_Health_FullMethodName:
		return &api.HealthResponse{Problems: problems}, nil
	}
	return nil, api.ToStatus(m.problem())
}

// List implements nbd.Exports.
func (m *standInServer) List(context.Context) ([]nbd.Info, error) { return nil, m.problem() }

// Info implements nbd.Exports.
func (m *standInServer) Info(context.Context, string) (nbd.Info, error) {
	return nbd.Info{}, m.problem()
}

// Open implements nbd.Exports.
func (m *standInServer) Open(context.Context, string) (*nbd.Export, error) { return nil, m.problem() }
