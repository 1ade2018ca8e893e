// Package control serves a gateway's API. The command line uses it for volumes, iSCSI targets, status
// and health. Other gateways use it when a volume or its client moves between gateways.
package control

import (
	"cmp"
	"context"
	"log/slog"
	"net"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/health"
	"firn.io/firn/control/job"
	"firn.io/firn/gateway"
	"firn.io/firn/gateway/access"
	"firn.io/firn/gateway/activity"
	"firn.io/firn/gateway/peers"
	"firn.io/firn/gateway/targets"
	"firn.io/firn/internal/block"
)

// Config describes the gateway that serves the API.
type Config struct {
	// Log: nil discards the messages.
	Log     *slog.Logger
	ID      string
	Cluster block.ClusterID
	// Version is the version of the program. NBDAddr is the address at which others reach the
	// gateway's NBD.
	Version, NBDAddr string

	Store meta.Store
	// Usage may be nil, in which case there is no warning when etcd is nearly full.
	Usage   *EtcdUsage
	Catalog *Catalog
	Gateway *gateway.Gateway
	// Gate knows the hosts that use volumes here.
	Gate *access.Gate
	// Others are the other gateways.
	Others *peers.Others
	// Creds are used for the API, both as a server and as a client.
	Creds credentials.TransportCredentials
	// Certificates may be nil, in which case there is no warning when certificates are about to expire.
	Certificates *Certificates
	// Caches may be nil if there are none.
	Caches Caches
	// Activity is what the gateway's clients do.
	Activity *activity.Recorder
}

// Server answers questions about the cluster from the gateway's point of view.
type Server struct {
	log              *slog.Logger
	id               string
	cluster          block.ClusterID
	version, nbdAddr string

	store    meta.Store
	usage    *EtcdUsage
	catalog  *Catalog
	gateway  *gateway.Gateway
	others   *peers.Others
	creds    credentials.TransportCredentials
	expire   *Certificates
	caches   Caches
	activity *activity.Recorder
	// clients returns the problems of this gateway's clients, cache and settings.
	clients func() []*api.Problem
	gate    *access.Gate
	scraped scrapedBackups
	jobs    *job.Runner // nil before Serve
}

// New returns a server that does not serve yet.
func New(cfg Config) *Server {
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	return &Server{log: cfg.Log, id: cfg.ID, cluster: cfg.Cluster, version: cfg.Version, nbdAddr: cfg.NBDAddr,
		store: cfg.Store, usage: cfg.Usage, catalog: cfg.Catalog, gateway: cfg.Gateway, others: cfg.Others,
		gate: cfg.Gate, creds: cfg.Creds, expire: cfg.Certificates, caches: cfg.Caches, activity: cfg.Activity,
		clients: func() []*api.Problem { return nil }}
}

// adminAPI implements the API for the command line and for other gateways.
type adminAPI struct {
	api.UnimplementedAdminServer
	*Server
}

// Serve serves the API on l until stop is called. nbd reports the NBD connections, for health checks. iscsi is the
// server that the calls for targets manage, or nil. If the API server stops unexpectedly, Serve calls failed.
func (s *Server) Serve(l net.Listener, nbd func() health.Connections, iscsi *targets.Server,
	failed func(error)) (stop func()) {
	s.jobs = s.newJobRunner()
	s.clients = func() []*api.Problem {
		return health.CheckGateway(s.self(nbd(), iscsi.Initiators()))
	}
	server := grpc.NewServer(grpc.Creds(s.creds), grpc.MaxRecvMsgSize(1<<20),
		grpc.ChainUnaryInterceptor(api.KeepKinds, peers.Addressed(s.id)),
		grpc.ChainStreamInterceptor(streamed(api.KeepKinds), streamed(peers.Addressed(s.id))))
	api.RegisterAdminServer(server, adminAPI{Server: s})
	api.RegisterSnapshotsServer(server, snapshotAPI{Server: s})
	api.RegisterBackupsServer(server, backupAPI{Server: s})
	api.RegisterFilesServer(server, filesAPI{Server: s})
	api.RegisterISCSIAdminServer(server, iscsiAPI{Server: s, targets: iscsi})
	api.RegisterTrashAdminServer(server, trashAPI{Server: s})
	api.RegisterJobsServer(server, jobsAPI{Server: s})
	api.RegisterPreviewsServer(server, previewAPI{Server: s})
	api.RegisterPeerServer(server, peers.API{Log: s.log, Self: s.id, Gateway: s.gateway,
		Reservations: iscsi.ReloadReservations, Hosts: s.gate.Users})
	var running sync.WaitGroup
	running.Go(func() {
		if err := server.Serve(l); err != nil {
			failed(block.Wrap(block.Unavailable, err, "admin API"))
		}
	})
	life, end := context.WithCancel(context.Background())
	running.Go(func() { s.runJobs(life) })
	running.Go(func() { s.tend(life) })
	running.Go(func() { (&spaceReclaimer{Server: s}).run(life) })
	running.Go(func() { s.expireTrash(life) })
	return func() {
		end()
		server.Stop()
		running.Wait()
	}
}

// streamed turns a unary interceptor into a stream interceptor. The unary one must not use its request.
func streamed(around grpc.UnaryServerInterceptor) grpc.StreamServerInterceptor {
	return func(server any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
		_, err := around(stream.Context(), nil, nil,
			func(context.Context, any) (any, error) { return nil, handle(server, stream) })
		return err
	}
}

// together calls fn concurrently for each element and waits for every call. It returns the results in slice
// order.
func together[T, R any](all []T, fn func(T) R) []R {
	results := make([]R, len(all))
	var running sync.WaitGroup
	for i, one := range all {
		running.Go(func() { results[i] = fn(one) })
	}
	running.Wait()
	return results
}

// tryTogether calls fn concurrently for each element and waits for every call. It returns the first error in
// slice order.
func tryTogether[T any](all []T, fn func(T) error) error { return cmp.Or(together(all, fn)...) }

// Ready returns the reason why no volume can be attached here now, or nil.
func (s *Server) Ready(ctx context.Context) error {
	// If the reason is known already, return it at once, since probes do not wait long.
	if err := s.catalog.StoreProblem(); err != nil {
		return err
	}
	return s.groupsReady(ctx, func(block.GroupID) bool { return true })
}
