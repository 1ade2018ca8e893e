package server

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"firn.io/firn/cluster"
	"firn.io/firn/cluster/coordinator"
	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/index/pebblestore"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/transport/tcp"
	"firn.io/firn/control/audit"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/vfs"
	"firn.io/firn/internal/vfs/pebblefs"
	"firn.io/firn/server/device"
	"firn.io/firn/tier"
)

// recoveryReaders is the number of goroutines that read a disk while it opens. It is enough to keep
// an SSD busy.
const recoveryReaders = 8

// takenTime is the timeout for checking whether another process runs as this node.
const takenTime = 3 * time.Second

// storageConfig is the configuration of a storage node.
type storageConfig struct {
	id        block.NodeID
	cluster   block.ClusterID
	listen    string
	advertise string
	zone      string
	disks     []node.DiskConfig
	devices   device.Set // those of the disks that are raw devices
	diskIO    DiskIO
	store     meta.Store
	// credentials is nil in `firn up`.
	credentials *meta.Credentials
	// indexCache is the size of the cache of each disk's index, in bytes.
	indexCache int64
	// indexJournal is NodeConfig.IndexJournal.
	indexJournal bool
	// replaceAfter is how long a node may be away before its replicas are replaced. 0 means
	// forever.
	replaceAfter time.Duration
	repair       RepairConfig
	// stay turns balancing off: replicas are not moved just to even out the disks.
	stay bool
	// cold is the object store to which data move once they have not been written for the duration coldAfter.
	// If cold is nil, no data become cold.
	cold      *tier.Store
	coldAfter time.Duration
	coldKeep  time.Duration // see node.Config.ColdKeep
	// network returns the node's network for its loop and session.
	network func(l loop.Loop, id transport.Identity, name string) transport.Network
	rdma    rdmaHooks
	metrics *prometheus.Registry
	audit   *audit.Log
	// failed, if set, stops the process when a rescue has given up the node.
	failed func(error)
}

// storageNode is a running node, which is also a candidate for coordinator.
type storageNode struct {
	loops nodeLoops
	node  *node.Node
	fs    vfs.FS
	log   *slog.Logger
	// store and session are used to find out whether another process runs as this node.
	store   meta.Store
	session uint64
}

// tcpNetwork returns a network between processes, which uses the certificates unless they are nil.
func tcpNetwork(l loop.Loop, id transport.Identity, certificates *certs.Certificates, fast rdmaHooks,
	admit tcp.Admit, log *slog.Logger) transport.Network {
	o := tcp.Options{Loop: l, Identity: id, Upgrade: fast.upgrade, Admit: admit, Log: log}
	if certificates != nil {
		o.TLS = certificates.Config
	}
	return tcp.New(o)
}

// openError adds a hint to err if the command line is the cause.
func openError(cfg storageConfig, err error) error {
	var network *net.OpError
	switch {
	case errors.As(err, &network) && network.Op == "listen":
		return address.ListenError("--listen", cfg.listen, err)
	case errors.Is(err, meta.ErrGivenUp):
	case len(cfg.disks) > 0 && cfg.devices.Has(cfg.disks[0].Dir): // the first disk's error has its own advice
	case errors.Is(err, block.Denied):
		return block.Wrap(block.Denied, err, "name folders that this user may write with --disk")
	case errors.Is(err, block.Invalid), errors.Is(err, block.NotFound):
		return block.Wrap(block.Invalid, err, "the node's folder cannot be used as asked for")
	}
	return err
}

// openStorage opens a node's disks. The node joins the cluster only in start. If start is never
// called, the disks are left as after a crash.
func openStorage(ctx context.Context, cfg storageConfig, parts *daemon.Stack) (*storageNode, error) {
	boot, err := daemon.BootID()
	if err != nil {
		return nil, err
	}
	name := fmt.Sprintf("node %d", cfg.id)
	loops := startNodeLoops(name, cfg.disks, cfg.metrics, parts)

	session := daemon.RandomNumber()
	network := cfg.network(loops.main, transport.Identity{Hello: transport.Hello{Cluster: cfg.cluster, Node: cfg.id,
		Session: session}}, name)
	fs, log := cfg.devices.On(&vfs.OS{NoFUA: cfg.diskIO.NoFUA}), parts.Log.With("node", cfg.id)
	// ctx ends when the process is asked to stop. The node must live on until it has shut down cleanly.
	life := context.WithoutCancel(ctx)
	config := node.Config{
		ID:        cfg.id,
		Cluster:   cfg.cluster,
		Listen:    cfg.listen,
		Advertise: cfg.advertise,
		Zone:      cfg.zone,
		Boot:      boot,
		Disks:     cfg.disks,
		FS:        fs,
		OpenStore: func(dir string, room *vfs.Reserve) (index.Store, error) {
			return pebblestore.Open(dir, pebblestore.Options{FS: pebblefs.New(fs, vfs.ClassIndex), Reserve: room,
				CacheBytes: cfg.indexCache, Log: log.With("folder", dir)})
		},
		Index:       index.Options{NoJournal: !cfg.indexJournal},
		Network:     network,
		Connections: cfg.rdma.connections,
		Meta:        cfg.store,
		Loop:        loops.node,
		DiskLoop:    loops.disk,
		Wire:        loops.sharded(),
		Incarnation: session,
		Created:     time.Now().UTC().Format(time.RFC3339),
		Parallel:    recoveryReaders,
		Ring:        startRings(cfg, log, parts),
		NewDiskID:   func() block.DiskID { return block.NewUUID() },
		Log:         log,
		GivenUp:     cfg.failed,
	}
	config.Credentials = cfg.credentials
	config.Date = func() int64 { return time.Now().UnixMilli() }
	config.Pace.CopyBytes, config.Pace.CopyPercent = int64(cfg.repair.Rate), cfg.repair.Share
	if cfg.cold != nil {
		config.Cold, config.ColdAfter, config.ColdKeep = cfg.cold, cfg.coldAfter, cfg.coldKeep
		if cfg.cold.IsMigrating() {
			config.MigratingStore = cfg.cold
		}
		config.Home = func() ([]string, string) { return homeOf(cfg.disks, cfg.devices) }
	}
	var n *node.Node
	err = daemon.WhileBusy(ctx, func() error {
		n, err = node.Open(life, config)
		return err
	})
	if err != nil {
		return nil, openError(cfg, err)
	}
	cfg.devices.Remember()
	return &storageNode{loops: loops, node: n, fs: fs, log: log, store: cfg.store, session: session}, nil
}

// start starts the node and its Coordinator, and registers their shutdown with parts.
func (s *storageNode) start(ctx context.Context, cfg storageConfig, parts *daemon.Stack) error {
	var err error
	if !s.loops.node.Call(func() { err = s.node.Start() }) || err != nil {
		return openError(cfg, err)
	}
	parts.Push(fmt.Sprintf("node %d", cfg.id), s.stop)
	logFill(s.status, s.log, parts)
	cfg.metrics.MustRegister(nodeMetrics(strconv.Itoa(int(cfg.id)), s.fs, s.status))
	cfg.metrics.MustRegister(&latencyMetrics{strconv.Itoa(int(cfg.id)), s.status})
	s.coordinate(ctx, cfg, parts)
	return nil
}

// startClient starts a client on its loop, and registers its shutdown with parts. The client outlives ctx,
// which ends when the process is asked to stop.
func startClient(ctx context.Context, name string, cfg cluster.Config, parts *daemon.Stack) *cluster.Client {
	c := cluster.New(cfg)
	cfg.Loop.Post(func() { c.Start(context.WithoutCancel(ctx)) })
	parts.Push(name, func(ctx context.Context) error { return await(ctx, cfg.Loop, c.Stop) })
	return c
}

// coordinate makes the node a candidate for coordinator. The coordinator has its own client, which
// deletes data in the groups.
func (s *storageNode) coordinate(ctx context.Context, cfg storageConfig, parts *daemon.Stack) {
	name := fmt.Sprintf("node %d's coordinator", s.node.ID())
	network := cfg.network(s.loops.main, transport.Identity{Hello: transport.Hello{Cluster: cfg.cluster,
		Session: daemon.RandomNumber()}}, name)
	client := startClient(ctx, name+"'s client",
		cluster.Config{Loop: s.loops.main, Store: cfg.store, Network: network, Cluster: cfg.cluster, Log: s.log}, parts)
	config := coordinator.Config{Loop: s.loops.main, Store: cfg.store, Node: s.node.ID(), Deleter: client,
		Director: client, ReplaceAfter: cfg.replaceAfter, Log: s.log}
	config.Expired = func(name string, id block.VolumeID) {
		cfg.audit.Record(audit.Expired(authz.Volume{Name: name, ID: id}))
	}
	if !cfg.stay {
		config.Gauge = client
	}
	c := coordinator.New(config)
	s.loops.main.Post(func() { c.Start(context.WithoutCancel(ctx)) })
	cfg.metrics.MustRegister(coordinatorMetrics(strconv.Itoa(int(cfg.id)), func() (st coordinator.Status, ok bool) {
		ok = s.loops.main.Call(func() { st = c.Status() })
		return st, ok
	}))
	parts.Push(name, func(ctx context.Context) error {
		return await(ctx, s.loops.main, func(done func(error)) { c.Stop(func() { done(nil) }) })
	})
}

func (s *storageNode) stop(ctx context.Context) error { return await(ctx, s.loops.node, s.node.Stop) }

func (s *storageNode) status() (st node.Status, ok bool) {
	ok = s.loops.node.Call(func() { st = s.node.Status() })
	return st, ok
}

// ready returns nil if this node is ready. Otherwise it returns the reason: the node has not started, or some
// of its replicas are missing or do not follow their leaders yet. Until this node is ready, no other node
// should be stopped.
func (s *storageNode) ready(ctx context.Context) error {
	if err := s.started(ctx); err != nil {
		return err
	}
	st, ok := s.status()
	if !ok {
		return block.Errorf(block.Unavailable, "node %d is stopping", s.node.ID())
	}
	if !st.GivenKnown {
		return block.Errorf(block.Unavailable, "node %d does not know yet which replicas the cluster gives it",
			s.node.ID())
	}
	if st.Missing > 0 {
		return block.Errorf(block.Unavailable,
			"node %d: %d of %d replicas that belong on this node are not on its disks: check --disk, what is mounted there, and whether a disk has failed",
			s.node.ID(), st.Missing, st.Given)
	}
	if behind := behind(st); behind > 0 {
		return block.Errorf(block.Unavailable,
			"node %d is catching up: %d of %d replicas have no leader, or not applied what it committed",
			s.node.ID(), behind, len(st.Replicas))
	}
	if st.Joining > 0 {
		return block.Errorf(block.Unavailable, "node %d is catching up: %d of %d replicas are new, and have no vote yet",
			s.node.ID(), st.Joining, st.Given)
	}
	return nil
}

// reconciled returns nil once the catalog in etcd has everything that this node's groups have recorded.
func (s *storageNode) reconciled(context.Context) error {
	var why error
	if !s.loops.node.Call(func() { why = s.node.Unreconciled() }) {
		return block.Errorf(block.Unavailable, "node %d is stopping", s.node.ID())
	}
	return why
}

// behind returns the number of replicas that do not follow their leader. It ignores failed disks.
func behind(st node.Status) int {
	failed := map[block.DiskID]bool{}
	for _, d := range st.Disks {
		failed[d.ID] = d.Failed != ""
	}
	n := 0
	for _, r := range st.Replicas {
		if !failed[r.Disk] && (!r.Open || r.Leader == 0 || r.Applied < r.Committed) {
			n++
		}
	}
	return n
}

// started returns the reason why the node has not started, or nil.
func (s *storageNode) started(context.Context) error {
	var why error
	if !s.loops.node.Call(func() { why = s.node.Unready() }) {
		return block.Errorf(block.Unavailable, "node %d is stopping", s.node.ID())
	}
	if why != nil {
		return block.Wrap(block.KindOf(why), why, "node %d is not ready", s.node.ID())
	}
	return nil
}

// awaitStarted waits until the node has started. The error has kind Busy if another process has been running
// as that node for longer than a lease lasts.
func (s *storageNode) awaitStarted(ctx context.Context) error {
	err := daemon.AwaitSlot(ctx, s.log, s.started)
	if err == nil {
		return nil
	}
	asking, cancel := context.WithTimeout(context.WithoutCancel(ctx), takenTime)
	defer cancel()
	if taken := nodeFree(asking, s.store, s.node.ID(), s.session); errors.Is(taken, block.Busy) {
		return taken
	}
	return err
}

// nodeFree returns an error of kind Busy if another process, with another session, runs as the node
// with that id.
func nodeFree(ctx context.Context, store meta.Store, id block.NodeID, session uint64) error {
	live, err := meta.ListLive(ctx, store)
	if l, ok := live[id]; err == nil && ok && l.Incarnation != session {
		return block.Errorf(block.Busy,
			"node %d is running already, at %s: give this one another --id, or stop that one", id, l.Addr)
	}
	return err
}

// stopLoop stops a loop. If a disk hangs, stopLoop returns when ctx ends, and the hung work is left running
// until the process exits.
func stopLoop(ctx context.Context, l interface{ Stop() }) error {
	stopped := make(chan struct{})
	go func() { l.Stop(); close(stopped) }()
	select {
	case <-stopped:
		return nil
	case <-ctx.Done():
		return block.Wrap(block.Canceled, ctx.Err(),
			"a disk hangs: what it was given has not come back, and is left to the end of the process")
	}
}

// await calls start on the loop, and waits until its done function is called.
func await(ctx context.Context, l loop.Loop, start func(done func(error))) error {
	answer := make(chan error, 1)
	l.Post(func() { start(func(err error) { answer <- err }) })
	select {
	case err := <-answer:
		return err
	case <-ctx.Done():
		return block.Wrap(block.Canceled, ctx.Err(), "wait for an orderly stop")
	}
}
