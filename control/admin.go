// Package control serves a gateway's API. The command line uses it for volumes, iSCSI targets, status
// and health. Other gateways use it when a volume or its client moves between gateways.
package control

import (
	"cmp"
	"context"
	"log/slog"
	"net"
	"slices"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/audit"
	"firn.io/firn/control/grants"
	"firn.io/firn/control/health"
	"firn.io/firn/control/job"
	"firn.io/firn/control/live"
	"firn.io/firn/control/notify"
	"firn.io/firn/control/permit"
	"firn.io/firn/control/policy"
	"firn.io/firn/control/stores"
	"firn.io/firn/gateway"
	"firn.io/firn/gateway/access"
	"firn.io/firn/gateway/activity"
	"firn.io/firn/gateway/peers"
	"firn.io/firn/gateway/targets"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/peercred"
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
	// HTTPURL returns where browsers reach the gateway. It is nil if they cannot.
	HTTPURL  func() string
	NBDNeeds NBDNeeds

	Store meta.Store
	// Sources reads the backups of live restores. It is the one that the Catalog's client has.
	Sources *live.Sources
	// Stores opens named stores. If it is nil, the server makes its own.
	Stores *stores.Resolver
	// Usage may be nil, in which case there is no warning when etcd is nearly full.
	Usage   *EtcdUsage
	Catalog *Catalog
	Gateway *gateway.Gateway
	// Guard decides who may do what. Nil allows everything.
	Guard *authz.Guard
	// Access changes the rules of Guard. If it is nil, the service Access is not served.
	Access *grants.Keeper
	// LocalUsers is the value of --local-users, for explanations.
	LocalUsers peercred.Users
	// Gate knows the hosts that use volumes here.
	Gate *access.Gate
	// Others are the other gateways.
	Others *peers.Others
	// Door guards the listener of Serve. Its Guard and Store are those above.
	Door permit.Door
	// Servers is nil unless the gateway is part of `firn up`.
	Servers Servers
	// Certificates may be nil, in which case there is no warning when certificates are about to expire.
	Certificates *Certificates
	// BackUp makes the backups that policies ask for.
	BackUp func(context.Context, policy.Order)
	// Caches may be nil if there are none.
	Caches Caches
	// Activity is what the gateway's clients do.
	Activity *activity.Recorder
	// Audit is the log behind Guard. It may be nil.
	Audit *audit.Log
	// Rescue serves `firn rescue`. It may be nil.
	Rescue api.RescueServer
	// Notifier serves `firn notify`. Serve attaches it. It may be nil.
	Notifier *notify.Notifier
}

// Server answers questions about the cluster from the gateway's point of view.
type Server struct {
	log              *slog.Logger
	id               string
	cluster          block.ClusterID
	version, nbdAddr string
	httpURL          func() string
	nbdNeeds         NBDNeeds

	surveyor    surveyor
	growth      diskGrowth
	backupLists chan struct{} // has an element for each ListVolumeBackups that reads stores

	store    meta.Store
	sources  *live.Sources
	stores   *stores.Resolver
	usage    *EtcdUsage
	catalog  *Catalog
	gateway  *gateway.Gateway
	others   *peers.Others
	door     permit.Door
	expire   *Certificates
	caches   Caches
	activity *activity.Recorder
	rescue   api.RescueServer
	auditLog *audit.Log
	notifier *notify.Notifier
	// clients returns the problems of this gateway's clients, cache and settings.
	clients    func() []*api.Problem
	nbd        func() health.Connections
	gate       *access.Gate
	guard      *authz.Guard
	access     *grants.Keeper
	localUsers peercred.Users
	policies   *policy.Keeper
	followers  followers
	described  describer
	scraped    scrapedBackups
	servers    Servers
	jobs       *job.Runner     // nil before Serve
	targets    *targets.Server // nil before Serve, and without iSCSI

	damagedRecords atomic.Pointer[[]string] // keys, as of the last scrub of the catalog
}

// New returns a server that does not serve yet.
func New(cfg Config) *Server {
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	if cfg.Servers == nil {
		cfg.Servers = noServers{}
	}
	s := &Server{log: cfg.Log, id: cfg.ID, cluster: cfg.Cluster, version: cfg.Version, nbdAddr: cfg.NBDAddr,
		store: cfg.Store, usage: cfg.Usage, catalog: cfg.Catalog, gateway: cfg.Gateway, others: cfg.Others,
		gate: cfg.Gate, door: cfg.Door, expire: cfg.Certificates, caches: cfg.Caches, activity: cfg.Activity,
		guard:    cmp.Or(cfg.Guard, authz.Unguarded()),
		sources:  cfg.Sources,
		stores:   cmp.Or(cfg.Stores, stores.NewResolver(cfg.Store)),
		auditLog: cfg.Audit,
		notifier: cfg.Notifier,
		httpURL:  cfg.HTTPURL,
		access:   cfg.Access, localUsers: cfg.LocalUsers,
		rescue: cfg.Rescue, servers: cfg.Servers, clients: func() []*api.Problem { return nil }}
	s.nbdNeeds, s.backupLists = cfg.NBDNeeds, make(chan struct{}, maxBackupLists)
	s.surveyor = surveyor{lists: meta.NewListCache(cfg.Store), turn: make(chan struct{}, 1)}
	s.policies = s.newPolicyKeeper(cfg.BackUp)
	return s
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
	s.jobs, s.targets, s.nbd = s.newJobRunner(), iscsi, nbd
	s.clients = func() []*api.Problem {
		return slices.Concat(health.CheckGateway(s.self(nbd(), iscsi.Initiators())), s.stalledReads(),
			s.described.problems(), s.notifier.Problems(), s.catalogProblems())
	}
	if s.notifier != nil {
		s.notifier.Attach(notify.Source{Store: s.store, Cluster: s.cluster.String(), Status: s.Status})
	}
	stopServing := s.ServeAlso(l, s.door, failed)
	var running sync.WaitGroup
	life, end := context.WithCancel(context.Background())
	running.Go(func() { s.tendLiveRestores(life) })
	running.Go(func() { s.runJobs(life) })
	running.Go(func() { s.policies.Run(life) })
	running.Go(func() { s.tendStores(life) })
	running.Go(func() { s.watchGrowth(life) })
	running.Go(func() { s.tendSites(life) })
	running.Go(func() { s.tend(life) })
	running.Go(func() { (&spaceReclaimer{Server: s}).run(life) })
	running.Go(func() { s.expireTrash(life) })
	running.Go(func() { s.scrubCatalog(life) })
	return func() {
		end()
		stopServing()
		running.Wait()
	}
}

// ServeAlso serves the API on a further listener, after Serve. door is as in Config.
func (s *Server) ServeAlso(l net.Listener, door permit.Door, failed func(error)) (stop func()) {
	door.Guard, door.Store = s.guard, s.store
	unary := []grpc.UnaryServerInterceptor{api.KeepKinds, door.Unary, peers.Addressed(s.id), s.answerRepeats,
		asCommand}
	if door.Listener == permit.OfHTTP {
		unary = append(unary, s.shareLists)
	}
	server := grpc.NewServer(grpc.Creds(door.Creds()), grpc.MaxRecvMsgSize(1<<20),
		grpc.ChainUnaryInterceptor(unary...),
		grpc.ChainStreamInterceptor(streamed(api.KeepKinds), door.Stream, streamed(peers.Addressed(s.id))))
	api.RegisterAdminServer(server, adminAPI{Server: s})
	api.RegisterSnapshotsServer(server, snapshotAPI{Server: s})
	api.RegisterBackupsServer(server, backupAPI{Server: s})
	api.RegisterPoliciesServer(server, policyAPI{Server: s})
	api.RegisterLiveRestoresServer(server, liveAPI{Server: s})
	api.RegisterViewsServer(server, viewsAPI{Server: s})
	api.RegisterFilesServer(server, filesAPI{Server: s})
	api.RegisterHostsServer(server, hostsAPI{Server: s})
	api.RegisterISCSIAdminServer(server, iscsiAPI{Server: s, targets: s.targets})
	api.RegisterTrashAdminServer(server, trashAPI{Server: s})
	api.RegisterAuditServer(server, auditAPI{Server: s})
	api.RegisterQuotasServer(server, quotaAPI{Server: s})
	api.RegisterStoresServer(server, storeAPI{Server: s})
	api.RegisterStandbysServer(server, standbyAPI{Server: s})
	api.RegisterScrubsServer(server, scrubAPI{Server: s})
	api.RegisterJobsServer(server, jobsAPI{Server: s})
	api.RegisterPreviewsServer(server, previewAPI{Server: s})
	api.RegisterServersServer(server, s.servers.API())
	if s.access != nil {
		api.RegisterAccessServer(server, accessAPI{Server: s})
	}
	if s.notifier != nil {
		api.RegisterNotificationsServer(server, s.notifier.API())
	}
	if s.rescue != nil {
		api.RegisterRescueServer(server, s.rescue)
	}
	api.RegisterPeerServer(server, peers.API{Log: s.log, Self: s.id, Gateway: s.gateway,
		Reservations: s.targets.ReloadReservations, Hosts: s.gate.Users})
	var running sync.WaitGroup
	running.Go(func() {
		if err := server.Serve(l); err != nil {
			failed(block.Wrap(block.Unavailable, err, "admin API"))
		}
	})
	return func() {
		server.Stop()
		running.Wait()
	}
}

// asCommand is an interceptor that lets a call outlast an election of etcd once it has changed something.
func asCommand(ctx context.Context, request any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
	return handle(meta.AsCommand(ctx), request)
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
