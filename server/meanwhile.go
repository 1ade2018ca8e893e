package server

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/control/notify"
	"firn.io/firn/control/rescue"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/iscsi"
	"firn.io/firn/nbd"
	"firn.io/firn/server/member"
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
	// member is nil unless the etcd is that of Firn's own servers. Its calls need no majority.
	member *member.Member
}

// serveStandIn runs stand-in servers until stop is called. The one for the API starts at once. Those for NBD
// and iSCSI start after the delay given by patience. stop leaves the listeners open for the real servers.
func (f *gatewayListeners) serveStandIn(id, etcd string, patience time.Duration, of *member.Member) (stop func()) {
	m := &standInServer{id, etcd, f, of}
	if f.notifier != nil {
		f.notifier.Attach(notify.Source{
			Status: func(context.Context) (*api.StatusResponse, error) { return m.status(), nil }})
	}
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
			own, err := address.Duplicate(l)
			if err != nil {
				f.log.Warn("clients get no answer until etcd is there", "addr", l.Addr(), "err", err)
				return
			}
			running.Go(func() { _ = serve(own) }) // the real server reports a broken listener
			<-over
		})
	}
	rpc := grpc.NewServer(grpc.Creds(f.door.Creds()), grpc.MaxRecvMsgSize(1<<20),
		grpc.ChainUnaryInterceptor(api.KeepKinds, m.admit, m.respond),
		grpc.UnknownServiceHandler(func(any, grpc.ServerStream) error { return api.ToStatus(m.problem()) }))
	api.RegisterAdminServer(rpc, api.UnimplementedAdminServer{})
	if of == nil {
		api.RegisterRescueServer(rpc, api.UnimplementedRescueServer{})
		standIn(f.api, 0, rpc.Serve, rpc.Stop)
	} else {
		api.RegisterRescueServer(rpc, of.RescueAPI())
		api.RegisterServersServer(rpc, of.API())
		standIn(f.api, 0, rpc.Serve, func() {
			of.AwaitIdle() // a rescue brings etcd back before it has finished
			defer time.AfterFunc(clientsMeanwhile, rpc.Stop).Stop()
			rpc.GracefulStop()
		})
	}
	clients := nbd.NewServer(m, nbd.Options{TLS: f.access.tls, RequireTLS: f.access.require})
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

func (m *standInServer) remedy() string {
	if m.etcd == atPeers {
		return m.why().Error()
	}
	if m.member != nil {
		return m.member.EtcdRemedy()
	}
	return fmt.Sprintf("start it, or correct --etcd of the gateway (%v)", m.why())
}

func (m *standInServer) problem() error {
	return block.Errorf(block.Unavailable, "gateway %q runs and waits for etcd at %s: %s", m.id, m.etcd, m.remedy())
}

// admit guards the API. The grants may be unknown so far, so a caller that they refuse is told to try again.
func (m *standInServer) admit(ctx context.Context, request any, info *grpc.UnaryServerInfo,
	handle grpc.UnaryHandler) (any, error) {
	answer, err := m.listeners.door.Unary(ctx, request, info, handle)
	if _, admin := info.Server.(api.AdminServer); errors.Is(err, block.Denied) && (admin || m.member == nil) {
		err = m.problem()
	}
	return answer, err
}

// respond handles requests to the API. It answers those for status and health, and refuses all
// others.
func (m *standInServer) respond(ctx context.Context, request any, info *grpc.UnaryServerInfo,
	handle grpc.UnaryHandler) (any, error) {
	if _, admin := info.Server.(api.AdminServer); !admin && m.member != nil {
		return handle(ctx, request)
	}
	switch info.FullMethod {
	case api.Admin_Status_FullMethodName:
		return m.status(), nil
	case api.Rescue_Plan_FullMethodName:
		return nil, rescue.NeedsEtcd(m.problem())
	case api.Admin_Health_FullMethodName:
		return &api.HealthResponse{Problems: m.status().Problems}, nil
	}
	return nil, m.problem()
}

func (m *standInServer) status() *api.StatusResponse {
	problems := []*api.Problem{{
		Code: api.ProblemEtcdUnavailable, Severity: api.SeverityError,
		What:   fmt.Sprintf("gateway %s runs and waits for etcd at %s", m.id, m.etcd),
		Remedy: m.remedy(),
	}}
	problems = append(problems, m.listeners.certificates.OwnProblems(time.Now())...)
	if m.member != nil {
		problems = m.member.Problems(problems)
	}
	return &api.StatusResponse{Version: m.listeners.version, Gateway: m.id, NbdAddr: m.listeners.nbdAddr,
		Partial:  true,
		Problems: problems}
}

// List implements nbd.Exports.
func (m *standInServer) List(context.Context) ([]nbd.Info, error) { return nil, m.problem() }

// Info implements nbd.Exports.
func (m *standInServer) Info(context.Context, string) (nbd.Info, error) {
	return nbd.Info{}, m.problem()
}

// Open implements nbd.Exports.
func (m *standInServer) Open(context.Context, string) (*nbd.Export, error) { return nil, m.problem() }
