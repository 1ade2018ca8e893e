package server

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"log/slog"
	"net"
	"sync"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/credentials"

	"firn.io/firn/api"
	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/control"
	"firn.io/firn/control/audit"
	"firn.io/firn/control/grants"
	"firn.io/firn/control/health"
	"firn.io/firn/control/live"
	"firn.io/firn/control/notify"
	"firn.io/firn/control/permit"
	"firn.io/firn/control/rescue"
	"firn.io/firn/control/stores"
	"firn.io/firn/gateway"
	"firn.io/firn/gateway/access"
	"firn.io/firn/gateway/activity"
	"firn.io/firn/gateway/exports"
	"firn.io/firn/gateway/peers"
	"firn.io/firn/gateway/targets"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/peercred"
	"firn.io/firn/internal/progress"
	"firn.io/firn/nbd"
	"firn.io/firn/web"
)

// FrontendConfig holds the addresses that a gateway serves on, and how it serves there.
type FrontendConfig struct {
	NBD, API string
	// Advertise and AdvertiseNBD are where others reach API and NBD, if that cannot be found out.
	Advertise, AdvertiseNBD string
	// NBDConnections limits the connections of one host.
	NBDConnections int
	HTTP           daemon.HTTPConfig
	Console        ConsoleConfig
	TLS            certs.Mutual
	NBDTLS         NBDTLSConfig
	ISCSI          ISCSIConfig
	Memory         MemoryConfig
	SSD            SSDConfig
	// LocalUsers are the users and @groups of this machine that need no grant. Empty means "all".
	LocalUsers []string
}

// check refuses impossible values before anything is started.
func (f *FrontendConfig) check() error {
	if f.NBDConnections < 1 {
		return block.Errorf(block.Invalid, "--nbd-connections %d: at least one must be possible", f.NBDConnections)
	}
	return errors.Join(address.Check("--nbd", f.NBD), address.Check("--api", f.API),
		address.Check("--http", f.HTTP.Addr), f.ISCSI.check(), f.Memory.check(), f.SSD.check(f.Memory.Bytes))
}

// gatewayListeners holds listeners that do not serve yet. They are opened first, so that a taken port is
// found before anything else is done.
type gatewayListeners struct {
	log            *slog.Logger
	nbd, api, http net.Listener // http may be nil
	creds          credentials.TransportCredentials
	access         nbdAccess
	users          peercred.Users
	certificates   *control.Certificates
	door           permit.Door
	notifier       *notify.Notifier
	stopNotifier   func(context.Context) error
	// apiAddr and nbdAddr are the addresses at which others reach api and nbd.
	apiAddr, nbdAddr string
	page             *daemon.Page
	console          *consoleDoor
	iscsi            iscsiListener
	cfg              FrontendConfig
	version          string
}

// listen opens the listeners. Its error names every address that could not be opened. The address.Machine is
// used to find the addresses at which other machines reach the listeners; pass nil if the cluster has no other
// machines.
func (f *FrontendConfig) listen(ctx context.Context, version string, parts *daemon.Stack,
	on *address.Machine) (*gatewayListeners, error) {
	creds, err := f.TLS.Creds("--api", f.API)
	if err != nil {
		return nil, err
	}
	out := &gatewayListeners{log: parts.Log, creds: creds, cfg: *f, version: version}
	if out.access, err = f.NBDTLS.access(); err != nil {
		return nil, err
	}
	if out.users, err = peercred.Parse(f.LocalUsers); err != nil {
		return nil, err
	}
	if unknown := out.users.Unknown(); len(unknown) > 0 {
		parts.Log.Warn("--local-users has names that are not in /etc/passwd or /etc/group", "users", unknown,
			"remedy", "correct them, or give the numbers of the users")
	}
	grpc, err := f.TLS.Open()
	if err != nil {
		return nil, err
	}
	if out.console, err = f.Console.open(grpc, f.TLS.Insecure); err != nil {
		return nil, err
	}
	out.certificates = &control.Certificates{GRPC: grpc, NBD: out.access.certificates,
		Own: []*certs.Certificates{grpc, out.access.certificates, out.console.own}}
	var noNBD, noAPI, noISCSI, noHTTP error
	for _, c := range out.certificates.Own {
		c.LogTo(parts.Log)
	}
	if err := out.access.certificates.MustAllow(x509.ExtKeyUsageServerAuth); err != nil {
		parts.Log.Warn("NBD clients may refuse this gateway", "err", err)
	}
	if out.nbd, err = nbd.Listen(ctx, f.NBD); err == nil {
		parts.PushListener("NBD listener", out.nbd)
	} else {
		noNBD = address.ListenError("--nbd", f.NBD, err)
	}
	if out.api, noAPI = address.Listen("--api", f.API); noAPI == nil {
		parts.PushListener("API listener", out.api)
	}
	out.iscsi, noISCSI = f.ISCSI.listen(ctx, parts)
	out.http, out.page, noHTTP = openHTTP(out.console.addTo(f.HTTP), parts)
	if err := errors.Join(noNBD, noAPI, noISCSI, noHTTP); err != nil {
		return nil, err
	}
	if on == nil {
		out.apiAddr, out.nbdAddr = cmp.Or(f.Advertise, address.Reached(out.api.Addr())),
			cmp.Or(f.AdvertiseNBD, address.Reached(out.nbd.Addr()))
	} else if err = out.advertise(ctx, on); err != nil {
		return nil, err
	}
	return out, nil
}

// guardAPI makes the API and the HTTP pages ask guard.
func (f *gatewayListeners) guardAPI(guard *authz.Guard, of permit.Listener) {
	f.door = permit.Door{Guard: guard, TLS: f.certificates.GRPC, Local: f.users.Of, Listener: of}
	f.page.Guard(permit.Pages(guard, f.users.Of))
}

// advertise finds the addresses at which others reach the listeners.
func (f *gatewayListeners) advertise(ctx context.Context, on *address.Machine) (err error) {
	if f.apiAddr, err = on.Reaches(ctx, address.Listener{
		Addr: f.api.Addr(), Flag: "--api", Advertise: f.cfg.Advertise, AdvertisedFlag: "--advertise",
	}); err != nil {
		return err
	}
	if err := f.cfg.TLS.CheckServer("--api", f.apiAddr); err != nil { // only a warning: the API may be unused
		f.log.Warn("other gateways and commands cannot reach this gateway", "err", err)
	}
	if f.nbdAddr, err = on.Reaches(ctx, address.Listener{
		Addr: f.nbd.Addr(), Flag: "--nbd", Advertise: f.cfg.AdvertiseNBD, AdvertisedFlag: "--advertise-nbd",
	}); err != nil || f.iscsi.l == nil {
		return err
	}
	f.iscsi.reached, err = on.Reaches(ctx, address.Listener{
		Addr: f.iscsi.l.Addr(), Flag: "--iscsi", Advertise: f.cfg.ISCSI.Advertise, AdvertisedFlag: "--advertise-iscsi",
	})
	return err
}

// servedGateway is a gateway with its frontends.
type servedGateway struct {
	log     *slog.Logger
	id      string
	session uint64
	cluster block.ClusterID
	store   meta.Store
	catalog *control.Catalog
	api     *control.Server
	stores  *stores.Resolver
	guard   *authz.Guard
	own     *ownClient
	// activity records what clients do.
	activity *activity.Recorder
	// acceptClients begins to serve NBD and iSCSI. Until then, new connections wait.
	acceptClients func()
	// clients and nbd are needed to serve further ports.
	clients []clientLoop
	nbd     *nbd.Server
}

// gatewayDeps holds what a gateway is built from.
type gatewayDeps struct {
	id      string
	cluster block.ClusterID
	// dir is the id of the locked data folder. Together with the boot id, it proves that an
	// older process of this gateway is gone (F3).
	dir         string
	data        string // the path of that folder
	store       *meta.Etcd
	network     func(l loop.Loop, id transport.Identity, name string) transport.Network
	listeners   *gatewayListeners
	metrics     *prometheus.Registry
	access      *grants.Keeper
	strictReads bool
	audit       *audit.Log
	// ready is an additional condition for /readyz. It may be nil.
	ready func(context.Context) error
	// up is nil unless the gateway is part of `firn up`.
	up *upServer
}

// openGateway starts a gateway and its frontends, and registers their shutdown with parts. The caller must
// call acceptClients.
func openGateway(ctx context.Context, cfg gatewayDeps, parts *daemon.Stack, failed func(error)) (*servedGateway,
	error) {
	boot, err := daemon.BootID()
	if err != nil {
		return nil, err
	}
	l := startLoop("gateway", cfg.metrics, parts)

	session := daemon.RandomNumber()
	front := cfg.listeners
	self := meta.GatewayMeta{ID: cfg.id, Incarnation: session, Addr: front.apiAddr, NBD: front.nbdAddr, Boot: boot,
		Dir: cfg.dir}
	peerCreds, servers := front.creds, control.Servers(nil)
	var local []block.NodeID
	if cfg.up != nil {
		local = cfg.up.networks.local
		self.Addr, self.NBD = cfg.up.gatewayAddresses()
		peerCreds, servers = gatewayCreds{front.creds, cfg.up.member}, cfg.up.member
	} else {
		self.Credentials = ownCredentials(front.certificates.GRPC)
	}
	if err := daemon.AwaitSlot(ctx, parts.Log,
		func(ctx context.Context) error { return front.iscsi.register(ctx, cfg.store, &self) }); err != nil {
		return nil, err
	}
	if err := daemon.AwaitSlot(ctx, parts.Log,
		func(ctx context.Context) error { return front.shareNBDRules(ctx, cfg.store, cfg.id) }); err != nil {
		return nil, err
	}
	if err := daemon.AwaitSlot(ctx, parts.Log, cfg.access.Sync); err != nil {
		return nil, err
	}
	network := func(l loop.Loop, name string) transport.Network {
		return cfg.network(l, transport.Identity{Hello: transport.Hello{Cluster: cfg.cluster, Session: session}}, name)
	}
	named := stores.NewResolver(cfg.store)
	sources := live.NewSources(named.OpenLimited, clock.System{})
	parts.Push("reads of backups", func(context.Context) error { sources.Close(); return nil })
	clients := startClients(ctx, l, cluster.Config{
		Store:       cfg.store,
		Cluster:     cfg.cluster,
		Log:         parts.Log,
		OwnerAddr:   self.NBD,
		StrictReads: cfg.strictReads,
		Gateway:     self,
		Local:       local,
		OpenSource:  sources.View,
		GivenUp:     failed,
	}, network, cfg.metrics, parts)
	s := &servedGateway{log: parts.Log, id: cfg.id, session: session, cluster: cfg.cluster, store: cfg.store,
		stores:  named,
		catalog: control.NewCatalog(l, cfg.store, clients[0].client)}
	s.guard = cfg.access.Guard()
	near := &gatewayLinks{client: clients[0].client,
		Others: &peers.Others{Self: cfg.id, Store: cfg.store, Creds: peerCreds}}
	caches, err := front.cfg.Memory.open(l, len(clients) > 1, &front.cfg.SSD, parts.Log)
	if err != nil {
		return nil, err
	}
	if caches != nil { // closed after all volumes are detached
		parts.Push("SSD cache", func(ctx context.Context) error { return caches.stop(ctx, parts.Log) })
	}
	volumes := gateway.New(gateway.Options{Loop: l, Log: parts.Log, Storage: s.catalog.Storage(caches.of),
		Others: near})
	clients[0].client.FollowOwners(volumes.OwnerChanged)
	parts.Push("gateway", volumes.Close)
	protocols := []string{exports.Protocol}
	if front.iscsi.l != nil {
		protocols = append(protocols, targets.Protocol)
	}
	s.activity = activity.New(volumes.Volumes, protocols...)
	stopActivity := s.activity.Start()
	parts.Push("record of activity", func(context.Context) error { stopActivity(); return nil })
	gate := access.New(access.Config{Log: parts.Log, ID: cfg.id, Store: cfg.store, Gateway: volumes,
		Others: near.Others, Epoch: s.catalog.Epoch, Activity: s.activity, Guard: s.guard, Users: front.users,
		Known: clients[0].client.KnownVolume, CutOffFrom: clients[0].client.CutOffFrom})
	near.gate = gate
	if s.own, err = newOwnClient(parts); err != nil {
		return nil, err
	}
	usage := control.NewEtcdUsage(cfg.store.Usage, clock.System{})
	var rescues api.RescueServer = rescue.Service{Cluster: rescue.Cluster{Store: cfg.store, Client: clients[0].client}}
	if cfg.up != nil {
		rescues = cfg.up.member.RescueAPI()
	}
	s.api = control.New(control.Config{
		Log:          parts.Log,
		ID:           cfg.id,
		Cluster:      cfg.cluster,
		Version:      front.version,
		NBDAddr:      front.nbdAddr,
		HTTPURL:      front.httpURL(),
		NBDNeeds:     control.NBDNeeds{TLS: front.access.require, Certificate: front.cfg.NBDTLS.CA != ""},
		Store:        cfg.store,
		Sources:      sources,
		Stores:       s.stores,
		Usage:        usage,
		Catalog:      s.catalog,
		Gateway:      volumes,
		Gate:         gate,
		Guard:        s.guard,
		Access:       cfg.access,
		LocalUsers:   front.users,
		Others:       near.Others,
		Door:         front.door,
		Certificates: front.certificates,
		Servers:      servers,
		BackUp:       s.own.backUp(cfg.cluster, parts.Log),
		Caches:       caches,
		Activity:     s.activity,
		Rescue:       rescues,
		Notifier:     front.notifier,
		Audit:        cfg.audit,
	})

	server, acceptNBD := front.newNBD(exports.New(volumes, s.catalog.Catalog, gate, front.access.allow), parts, failed)
	s.clients, s.nbd = clients, server
	gate.Register(exports.Frontend{Server: server, Gate: gate})
	var iscsi *targets.Server // nil without iSCSI
	stopISCSI := func(context.Context) error { return nil }
	if front.iscsi.l != nil {
		iscsi, stopISCSI = targets.New(ctx, targets.Config{
			Log:       parts.Log,
			ID:        cfg.id,
			Tag:       self.Tag,
			Store:     cfg.store,
			Loop:      l,
			Gateway:   volumes,
			Others:    near.Others,
			Gate:      gate,
			Listener:  front.iscsi.l,
			Portal:    front.iscsi.portal,
			Automatic: front.iscsi.auto,
			NBDRules:  front.access.allow != nil,
			Sessions:  front.iscsi.sessions,
		})
		gate.Register(iscsi)
	}
	s.acceptClients = func() { acceptNBD(); iscsi.Accept(failed) }
	stopAPI := s.api.Serve(front.api, func() health.Connections {
		stats := server.Stats()
		return health.Connections{Used: stats.Entered, Max: stats.MaxConnections}
	}, iscsi, failed)
	stopAPI = s.own.serve(s.api, server, stopAPI, failed)
	parts.Push("API", func(context.Context) error { stopAPI(); gate.Close(); return nil })
	if cfg.up != nil {
		parts.Push("API for other machines", cfg.up.stopServing)
	}
	parts.Push("iSCSI server", stopISCSI)
	parts.Push("watch of health", front.stopNotifier) // before the parts that it looks at
	cfg.metrics.MustRegister(gatewayMetrics(volumes, server), iscsi.Metrics(), s.activity, cacheMetrics(caches))
	cfg.metrics.MustRegister(clientMetrics(clients), etcdMetrics(usage.Latest), s.api.BackupMetrics(),
		daemon.CertificateMetrics(front.certificates.Own...))
	sessions := func(ctx context.Context) (*api.ListTargetsResponse, *api.ListSessionsResponse, error) {
		return s.api.ISCSI(ctx, iscsi)
	}
	restAPI, err := s.openREST(cfg.data, parts, failed)
	if err != nil {
		return nil, err
	}
	front.console.Open(cfg.access.Sessions(), restAPI)
	front.page.Set(func(ctx context.Context) error {
		err := s.ready(ctx)
		if err == nil && cfg.ready != nil {
			err = cfg.ready(ctx)
		}
		return err
	}, web.New(web.Source{Status: s.api.Status, ISCSI: sessions, Activity: s.api.Activity,
		Narrow:  permit.Door{Guard: s.guard, Store: cfg.store}.NarrowPage,
		History: s.activity.History, Flags: front.cfg.ClientFlags(address.Reached(front.api.Addr()))}))
	parts.Push("devices of `firn attach`",
		func(ctx context.Context) error { return awaitMoves(ctx, parts.Log, server) })
	parts.Push("limits of volumes", func(context.Context) error { volumes.LiftLimits(); return nil })
	parts.Push("readiness", func(context.Context) error { front.page.WaitsFor("it is stopping"); return nil })
	return s, nil
}

// newNBD returns an NBD server for volumes. The server starts to serve when accept is called, and stops when
// the role ends.
func (f *gatewayListeners) newNBD(volumes nbd.Exports, parts *daemon.Stack, failed func(error)) (_ *nbd.Server,
	accept func()) {
	server := nbd.NewServer(volumes, nbd.Options{
		MaxConnections: f.cfg.NBDConnections, Log: parts.Log,
		TLS: exports.OrToken(f.access.tls), RequireTLS: f.access.require})
	var serving sync.WaitGroup
	parts.Push("NBD server", func(ctx context.Context) error {
		defer serving.Wait()
		return daemon.StopClients(ctx, parts.Log, "NBD", server.Shutdown)
	})
	return server, func() {
		serving.Go(func() {
			if err := server.Serve(f.nbd); !errors.Is(err, nbd.ErrServerClosed) {
				failed(block.Wrap(block.Unavailable, err, "NBD server"))
			}
		})
	}
}

// ready returns the reason why no volume can be attached here now, or nil.
func (s *servedGateway) ready(ctx context.Context) error {
	if s.clients[0].client.CutOff() {
		return cluster.ErrCutOff
	}
	if err := s.api.Ready(ctx); err != nil {
		return err
	}
	return s.registered(ctx)
}

// GatewayConfig is the configuration of `firn gateway`.
type GatewayConfig struct {
	// ID is unique in the cluster.
	ID string
	// Data is a folder that only this gateway uses.
	Data     string
	Etcd     EtcdConfig
	Frontend FrontendConfig
	RDMA     RDMAConfig
	// StrictReads makes the gateway read only from leaders, and cache nothing.
	StrictReads bool
}

// Run serves the cluster's volumes until ctx ends or a part fails.
func (f GatewayConfig) Run(ctx context.Context, p Process) error {
	if err := errors.Join(meta.CheckGatewayID(f.ID), f.Frontend.check(), f.Etcd.Check(),
		f.RDMA.check(f.Frontend.TLS.Cert != "")); err != nil {
		return err
	}
	return daemon.ServeUntil(ctx, p.Log, func(ctx context.Context, parts *daemon.Stack, failed func(error)) error {
		return f.open(ctx, p, parts, failed)
	})
}

// open starts the gateway and waits until it is registered. It pushes everything that it opens onto parts,
// even if it fails.
func (f *GatewayConfig) open(ctx context.Context, p Process, parts *daemon.Stack, failed func(error)) error {
	if err := p.openAudit(ctx, f.ID, parts); err != nil {
		return err
	}
	keeper := grants.New(parts.Log, p.audit.Record)
	fresh := daemon.Missing(f.Data)
	if !fresh {
		if err := daemon.TakeDir(ctx, f.Data, parts); err != nil {
			return err
		}
	}
	listeners, err := f.Frontend.listen(ctx, p.Version, parts, address.ThisMachine(parts.Log, f.Etcd.Endpoints))
	if err != nil {
		return err
	}
	listeners.guardAPI(keeper.Guard(), permit.OfGateway)
	if listeners.certificates.Etcd, err = f.Etcd.Certificates(); err != nil {
		return err
	}
	listeners.certificates.Own = append(listeners.certificates.Own, listeners.certificates.Etcd)
	listeners.certificates.EtcdAddrs, listeners.certificates.PlainEtcd = f.Etcd.TLSAddrs(), f.Etcd.Exposed()
	fast, err := f.RDMA.open("gateway "+f.ID, listeners.page.Metrics, parts)
	if err != nil {
		return err
	}
	listeners.startNotifier(f.ID, f.Data, parts)
	stopAnswering := listeners.serveStandIn(f.ID, f.Etcd.Endpoints, clientsMeanwhile, nil)
	store, clusterID, err := f.Etcd.open(ctx, p.Progress, listeners.page, parts)
	stopAnswering()
	if err != nil {
		return err
	}
	if fresh {
		if err := claimNew(ctx, p.Progress, store, f.ID, f.Data, parts); err != nil {
			return err
		}
	}
	p.shareAudit(store, f.ID, listeners.page.Metrics, parts)
	folder, err := dirID(f.Data)
	if err != nil {
		return err
	}
	followAccess(keeper, store, clusterID, inFolder(f.Data), parts)
	listeners.cfg.SSD.data = f.Data
	if f.StrictReads {
		listeners.cfg.Memory.Bytes = 0
	}
	s, err := openGateway(ctx, gatewayDeps{
		access:      keeper,
		strictReads: f.StrictReads,
		audit:       p.audit,
		id:          f.ID,
		cluster:     clusterID,
		dir:         folder,
		data:        f.Data,
		store:       store,
		listeners:   listeners,
		metrics:     listeners.page.Metrics,
		network: func(l loop.Loop, id transport.Identity, _ string) transport.Network {
			return tcpNetwork(l, id, listeners.certificates.GRPC, fast, nil, parts.Log)
		},
	}, parts, failed)
	if err != nil {
		return err
	}
	s.acceptClients()
	if err := p.Progress.Waiting(ctx, "registering", s.awaitRegistered); err != nil {
		return err
	}
	return p.Ready(listeners.started(clusterID))
}

// claimNew creates the data folder of a new gateway. It is called after all other checks, because a
// start that is refused must not leave a folder behind.
func claimNew(ctx context.Context, c progress.Reporter, store meta.Store, id, data string,
	parts *daemon.Stack) error {
	free := func(ctx context.Context) error {
		_, err := gatewayIs(ctx, store, id, 0)
		return err
	}
	if err := c.Waiting(ctx, "registering", func(ctx context.Context) error {
		return daemon.AwaitSlot(ctx, parts.Log, free)
	}); err != nil {
		return err
	}
	return daemon.TakeDir(ctx, data, parts)
}

// awaitRegistered waits until the gateway is registered under its id. The error has kind Busy if another
// process has been registered under that id for longer than a lease lasts.
func (s *servedGateway) awaitRegistered(ctx context.Context) error {
	return daemon.AwaitSlot(ctx, s.log, s.registered)
}

func (s *servedGateway) registered(ctx context.Context) error {
	registered, err := gatewayIs(ctx, s.store, s.id, s.session)
	if err != nil || registered {
		return err
	}
	if why := s.catalog.StoreProblem(); why != nil {
		return block.Wrap(block.Unavailable, why, "gateway %q is not registered", s.id)
	}
	return block.Errorf(block.Unavailable, "gateway %q is not registered: it has no lease from etcd", s.id)
}

// gatewayIs reports whether the process with that session is registered as gateway id. The error has kind
// Busy if another process is registered under that id.
func gatewayIs(ctx context.Context, store meta.Store, id string, session uint64) (bool, error) {
	all, err := meta.ListGateways(ctx, store)
	if err != nil {
		return false, err
	}
	for _, g := range all {
		switch {
		case g.ID != id:
		case g.Incarnation == session:
			return true, nil
		default:
			return false, block.Errorf(block.Busy,
				"gateway %q is running already, at %s: give this one another --id, or stop that one", id, g.Addr)
		}
	}
	return false, nil
}
