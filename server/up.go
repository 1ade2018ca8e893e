package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node"
	"firn.io/firn/cluster/transport/inproc"
	"firn.io/firn/control/grants"
	"firn.io/firn/control/notify"
	"firn.io/firn/control/permit"
	"firn.io/firn/gateway/targets"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/enroll"
	"firn.io/firn/internal/peercred"
	"firn.io/firn/internal/units"
	"firn.io/firn/internal/vfs"
	"firn.io/firn/server/device"
	"firn.io/firn/server/etcd"
	"firn.io/firn/server/member"
)

// volumeSpec is the value NAME=SIZE of a --volume flag.
type volumeSpec struct {
	name  string
	bytes int64
}

func parseWanted(texts []string) ([]volumeSpec, error) {
	var out []volumeSpec
	for _, text := range texts {
		name, sizeText, ok := strings.Cut(text, "=")
		if !ok {
			return nil, block.Errorf(block.Invalid, "--volume %q: write it as NAME=SIZE, such as demo=10G", text)
		}
		if err := meta.CheckVolumeName(name); err != nil {
			return nil, block.Wrap(block.Invalid, err, "--volume %s", text)
		}
		n, err := units.ParseSize(sizeText)
		if err == nil {
			err = meta.CheckSize(n, 512)
		}
		if err != nil {
			return nil, block.Wrap(block.Invalid, err, "--volume %s", text)
		}
		for _, w := range out {
			if strings.EqualFold(w.name, name) {
				return nil, block.Errorf(block.Invalid, "--volume %s: %s is asked for twice", text, name)
			}
		}
		out = append(out, volumeSpec{name, n})
	}
	return out, nil
}

// UpConfig is the configuration of `firn up`.
type UpConfig struct {
	// Data is the folder for everything.
	Data string
	// Nodes is the number of storage nodes. 0 means as many as Data holds, or one.
	Nodes int
	// Capacity is how much each node may fill. 0 means an equal share of most of what is free.
	Capacity units.Size
	// Volumes are created if they are missing. Each is written as NAME=SIZE.
	Volumes []string
	// Disks are folders or raw devices, each as PATH or PATH=SIZE. Without any, those of the last start are used.
	Disks []string
	// Adopt is the cluster whose raw devices are taken although Data is new.
	Adopt string
	// Join is an invitation. It is ignored once the server belongs to that cluster.
	Join string
	// Peers are addresses or names of servers that form a cluster by themselves, once InitialServers of them run.
	Peers          []string
	InitialServers int
	// JoinSecrets is the folder with the secrets by which they and their clients join.
	JoinSecrets string
	// StopWait is how long a server that is asked to stop goes on, while the cluster needs it.
	StopWait time.Duration
	// Address is where other servers reach this one: HOST, HOST:PORT or a network.
	Address string
	// CertLifetime is how long the certificates of the cluster's own authority are valid.
	CertLifetime time.Duration
	// ReplaceAfter is as in NodeConfig.
	ReplaceAfter time.Duration
	IO           DiskIO
	Repair       RepairConfig
	// IndexCache is as in NodeConfig, for all nodes together.
	IndexCache units.Size
	// IndexJournal is as in NodeConfig.
	IndexJournal bool
	// DropDamaged lists keys of the catalog that are deleted at the start, if they are damaged.
	DropDamaged []string
	// Wire connects nodes and gateway by TCP over loopback instead of in memory.
	Wire     bool
	RDMA     RDMAConfig
	Tier     TierConfig
	Frontend FrontendConfig
}

// CheckUpNodes returns an error unless one process can run n nodes.
func CheckUpNodes(n int) error {
	if n < 1 || n > maxUpNodes {
		return block.Errorf(block.Invalid, "--nodes %d: use 1 to %d", n, maxUpNodes)
	}
	return nil
}

// Run runs etcd, the nodes and a gateway until ctx ends or a part fails.
func (u UpConfig) Run(ctx context.Context, p Process) error {
	u.Frontend.SSD.hasOwn = true
	if err := errors.Join(u.Frontend.check(), u.Tier.check(), member.CheckAddress(u.Address),
		u.Repair.check(),
		checkReplaceAfter(u.ReplaceAfter), checkIndexCache(u.IndexCache, u.Frontend.Memory.Bytes)); err != nil {
		return err
	}
	if err := u.RDMA.check(true); err != nil { // a server may get others at any time, and reaches them by TLS
		return err
	}
	if users, _ := peercred.Parse(u.Frontend.LocalUsers); u.Wire && users.Restricted() { // listen reports the error
		return block.Errorf(block.Invalid, "--wire opens the nodes to all local users: leave it out, or --local-users")
	}
	volumes, err := parseWanted(u.Volumes)
	if err != nil {
		return err
	}
	if err := checkCapacity(int64(u.Capacity)); err != nil {
		return block.Wrap(block.Invalid, err, "--capacity %s", u.Capacity.String())
	}
	if err := CheckUpNodes(cmp.Or(u.Nodes, 1)); err != nil {
		return err
	}
	if u.CertLifetime < member.MinCertLifetime {
		return block.Errorf(block.Invalid, "--cert-lifetime %v: use at least %v", u.CertLifetime,
			member.MinCertLifetime)
	}
	disks, err := parseDisks(u.Disks)
	if err != nil {
		return err
	}
	var token enroll.Token
	if u.Join != "" {
		if token, err = enroll.ParseToken(u.Join); err != nil {
			return err
		}
	}
	if u.StopWait < 0 {
		return block.Errorf(block.Invalid, "--stop-wait %v: give a time such as 1h, or 0 to stop at once", u.StopWait)
	}
	formation, err := u.formation()
	if err != nil {
		return err
	}
	etcd.IgnoreProxy()
	for {
		s := &upServer{cfg: &u, process: p, token: token, formation: formation}
		ctx, release := s.delayStop(ctx)
		err := daemon.ServeUntil(ctx, p.Log, func(ctx context.Context, parts *daemon.Stack, failed func(error)) error {
			// A member may wait for etcd for any time, and learn meanwhile that it must stop.
			ctx, cancel := context.WithCancelCause(ctx)
			s.parts, s.failed = parts, func(err error) { failed(err); cancel(err) }
			if err := s.open(ctx, disks, volumes); err != nil {
				return cmp.Or(context.Cause(ctx), err)
			}
			return nil
		})
		release()
		switch {
		case errors.Is(err, member.ErrLeft):
			return notify.Forget(u.Data)
		case !errors.Is(err, member.ErrJoined):
			return err
		}
	}
}

// upServer is one run of `firn up`.
type upServer struct {
	cfg       *UpConfig
	process   Process
	parts     *daemon.Stack
	failed    func(error)
	token     enroll.Token
	formation member.Formation

	// The start sets these fields, one after another. Calls of the API use them once serving is true.
	access    *grants.Keeper
	listeners *gatewayListeners
	state     upState
	disks     [][]node.DiskConfig // by node
	devices   device.Set          // of the first node
	member    *member.Member
	cluster   block.ClusterID
	store     *meta.Etcd
	networks  *upNetworks
	nodes     upNodes
	gateway   *servedGateway
	serving   atomic.Bool

	ports portServers
}

// open starts etcd, the nodes and the gateway, in that order. It registers the shutdown of everything that it
// opens with parts, even if it fails.
func (s *upServer) open(ctx context.Context, disks []node.DiskConfig, volumes []volumeSpec) error {
	if err := s.process.openAudit(ctx, "up", s.parts); err != nil {
		return err
	}
	s.access = grants.New(s.parts.Log, s.process.audit.Record)
	if err := s.openDir(ctx, disks); err != nil {
		return err
	}
	if err := s.form(ctx); err != nil {
		return err
	}
	// A server that has run before joins only once it runs again, and so knows that it has no volumes.
	if s.cfg.Join != "" && (s.member.Joined() || daemon.Missing(filepath.Join(s.cfg.Data, upName))) {
		if err := s.join(ctx); err != nil {
			return err
		}
	}
	if err := s.member.FinishJoin(func() error { return s.discardSingle(ctx) }); err != nil {
		return err
	}
	start := s.startSingle
	if s.state.Member = s.member.Joined(); s.state.Member {
		start = s.startMember
	}
	if err := start(ctx); err != nil {
		return err
	}
	if s.cfg.Join != "" && !s.member.Joined() {
		return cmp.Or(s.join(ctx), member.ErrJoined)
	}
	if len(s.cfg.Peers) > 0 && s.member.Elected() {
		return cmp.Or(s.member.Found(ctx), member.ErrJoined)
	}
	return s.serve(ctx, volumes)
}

// openDir takes the data folder and the ports, and reads what the folder says about the server.
func (s *upServer) openDir(ctx context.Context, disks []node.DiskConfig) (err error) {
	u, disk := s.cfg, vfs.NewOS()
	if s.listeners, err = u.claim(ctx, s.process.Version, s.parts); err != nil {
		return err
	}
	s.listeners.guardAPI(s.access.Guard(), permit.OfServer)
	u.Frontend.keepPorts(s.listeners)
	s.listeners.cfg.SSD.own, s.listeners.cfg.SSD.data = filepath.Join(u.Data, "ssd"), u.Data
	if s.state, err = openUpState(disk, u.Data, u.Nodes); err != nil {
		return err
	}
	if err := s.state.setDisks(disks); err != nil {
		return err
	}
	if len(disks) > 0 && s.state.Nodes > 1 {
		s.parts.Log.Warn("all disks of --disk belong to node 1; the other nodes keep their replicas in --data",
			"folder", u.Data)
	}
	s.disks = s.state.disksOf(u.Data, int64(u.Capacity))
	if s.devices, err = openDevices(ctx, s.disks[0], UpNotes(u.Data), s.parts); err != nil {
		return err
	}
	s.member, err = member.Open(member.Config{Data: u.Data, Address: u.Address, Nodes: s.state.Nodes,
		Version: s.process.Version, CertLifetime: u.CertLifetime, Log: s.parts.Log, Stop: s.failed, Host: s,
		Tier: member.Tier{URL: u.Tier.URL, After: int64(u.Tier.After), Keep: int64(u.Tier.Keep)}, Access: s.access,
		Formation: s.formation})
	s.listeners.console.member.Store(s.member)
	if err != nil {
		return err
	}
	s.access.Guard().Recognize(s.member.Recognize)
	s.parts.Push("etcd", s.member.Close)
	s.parts.Push("NBD for other machines", func(context.Context) error { s.ports.nbd.Wait(); return nil })
	switch {
	case s.member.Joined():
	case s.state.Member:
		return block.Errorf(block.Corrupt,
			"this server belongs to a cluster, but %s is gone: put it back if it was moved; %s",
			filepath.Join(u.Data, enroll.MemberDir), member.WithoutState)
	default:
		err = beginAnew(s.devices.FS(), u.Data, s.state)
	}
	for _, name := range []string{"etcd", "ssd"} { // the cache may not be opened; nodes see to their own folders
		if err := vfs.Conceal(disk, filepath.Join(u.Data, name)); err != nil {
			s.parts.Log.Warn("other users of this machine may be able to read the data", "folder", u.Data, "err", err)
		}
	}
	return err
}

func (s *upServer) startEtcd(ctx context.Context) error {
	return s.process.Progress.Waiting(ctx, "opening etcd", func(ctx context.Context) (err error) {
		s.store, err = s.member.Start(ctx)
		return err
	})
}

// startSingle starts etcd and the nodes of a server that has no others.
func (s *upServer) startSingle(ctx context.Context) error {
	disk := s.devices.FS()
	if err := cmp.Or(checkNotJoined(disk, slices.Concat(s.disks...)), s.checkAdoption()); err != nil {
		return err
	}
	id, anew, err := formerCluster(disk, s.cfg.Data, slices.Concat(s.disks...))
	if err != nil {
		return err
	}
	if err := s.startEtcd(ctx); err != nil {
		return err
	}
	dropped, err := s.dropDamaged(ctx)
	if err == nil {
		err = s.scrubAtStart(ctx)
	}
	if err != nil {
		return err
	}
	found, err := meta.InitCluster(ctx, s.store, id)
	if err != nil {
		return err
	}
	s.cluster = found.ID
	if err := s.startNodes(ctx); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, daemon.StartTime)
	defer cancel()
	if err := s.awaitNodes(ctx, "starting", (*storageNode).started); err != nil || !anew && !dropped {
		return err
	}
	if !anew {
		return s.awaitNodes(ctx, "completing the catalog", (*storageNode).reconciled)
	}
	s.parts.Log.Warn("the files of the embedded etcd are gone: its catalog is rebuilt from the disks. Volumes that were never attached, the last renames, quotas for patterns, and iSCSI targets with their rules and accounts are gone; until you make them again, --iscsi-auto=false keeps volumes closed to initiators")
	if err := s.awaitNodes(ctx, "rebuilding the catalog", (*storageNode).reconciled); err != nil {
		return err
	}
	return rebuilt(disk, s.cfg.Data)
}

func (s *upServer) awaitNodes(ctx context.Context, what string, holds func(*storageNode, context.Context) error) error {
	return s.process.Progress.Waiting(ctx, what,
		func(ctx context.Context) error { return daemon.AwaitReady(ctx, s.nodes.all(holds)) })
}

// startNodes opens the disks and starts the nodes, which need no etcd for that.
func (s *upServer) startNodes(ctx context.Context) error {
	u, self, t := s.cfg, s.member.Self(), s.member.Tier()
	followAccess(s.access, s.store, s.cluster, inFolder(u.Data), s.parts)
	shared := u.Tier
	shared.URL = t.URL
	cold, err := shared.open(ctx, s.cluster, s.store, s.parts)
	if err != nil {
		return err
	}
	fast, err := u.RDMA.open(self.Name(), s.listeners.page.Metrics, s.parts)
	if err != nil {
		return err
	}
	s.networks = &upNetworks{fabric: inproc.NewFabric(nil), member: s.member, log: s.parts.Log,
		wire: u.Wire && !s.member.Joined(), local: self.NodeIDs(), rdma: fast,
		admit: admitMembers(s.access.Guard(), s.listeners.users)}
	indexCache, err := indexCacheBytes(u.IndexCache, u.Frontend.Memory.Bytes, len(slices.Concat(s.disks...)))
	if err != nil {
		return err
	}
	configs := make([]storageConfig, s.state.Nodes)
	for i, id := range self.NodeIDs() {
		configs[i] = storageConfig{
			id:           id,
			cluster:      s.cluster,
			listen:       nodeDir(i),
			store:        s.store,
			network:      s.networks.network,
			rdma:         fast,
			metrics:      s.listeners.page.Metrics,
			cold:         cold,
			coldAfter:    time.Duration(t.After),
			coldKeep:     time.Duration(t.Keep),
			disks:        s.disks[i],
			diskIO:       u.IO,
			indexCache:   indexCache,
			indexJournal: u.IndexJournal,
			replaceAfter: u.ReplaceAfter,
			repair:       u.Repair,
			failed:       s.failed,
			audit:        s.process.audit,
		}
		if s.member.Joined() {
			configs[i].advertise, configs[i].zone = self.NodeAddr(i), self.Name()
		} else if u.Wire {
			configs[i].listen = "127.0.0.1:0"
		}
	}
	configs[0].devices = s.devices
	err = s.process.Progress.Waiting(ctx, "opening the disks", func(ctx context.Context) error {
		for _, cfg := range configs {
			n, err := openStorage(ctx, cfg, s.parts)
			if err != nil {
				return err
			}
			s.nodes = append(s.nodes, n)
		}
		return nil
	})
	if err != nil {
		return err
	}
	if err := s.state.save(vfs.NewOS(), u.Data); err != nil {
		return err
	}
	for i, n := range s.nodes {
		if err := n.start(ctx, configs[i], s.parts); err != nil {
			return err
		}
	}
	return nil
}

// gatewayID returns the name of the gateway. That of the first server keeps the one that it had alone.
func (s *upServer) gatewayID() string {
	if self := s.member.Self(); self.Number != 1 {
		return self.Name()
	}
	return "up"
}

// serve starts the gateway, creates the volumes of --volume, and lets clients in.
func (s *upServer) serve(ctx context.Context, volumes []volumeSpec) error {
	p, listeners := s.process, s.listeners
	ready := func(ctx context.Context) error {
		if !s.serving.Load() {
			return block.Errorf(block.Unavailable, "its volumes are being created")
		}
		return s.nodes.all((*storageNode).ready)(ctx)
	}
	listeners.startNotifier(s.gatewayID(), s.cfg.Data, s.parts)
	p.shareAudit(s.store, s.gatewayID(), listeners.page.Metrics, s.parts)
	g, err := openGateway(ctx, gatewayDeps{
		id: s.gatewayID(), cluster: s.cluster, dir: s.state.Dir, store: s.store, network: s.networks.network,
		listeners: listeners, metrics: listeners.page.Metrics, ready: ready, up: s, audit: p.audit, access: s.access,
		data: s.cfg.Data,
	}, s.parts, s.failed)
	if err != nil {
		return err
	}
	s.gateway = g
	if err := p.Progress.Waiting(ctx, "creating volumes",
		func(ctx context.Context) error { return g.ensure(ctx, p.Progress.Warn, s.state.Nodes, volumes) }); err != nil {
		return err
	}
	if err := p.Progress.Waiting(ctx, "registering", g.awaitRegistered); err != nil {
		return err
	}
	g.acceptClients() // not earlier, so that no client finds its volume missing
	addProcessors(len(slices.Concat(s.disks...)))
	started := listeners.started(s.cluster)
	started.Nodes = s.state.Nodes
	if self := s.member.Self(); s.member.Joined() {
		s.servePorts()
		started.Server, started.Address = self.Name(), string(self.Addr)
	}
	s.serving.Store(true)
	started.Volumes, err = g.api.Volumes(ctx)
	if err != nil && started.Server == "" && block.KindOf(err) != block.Corrupt { // health names a damaged record
		return err // a member goes on: its etcd may be electing a leader
	}
	if started.Server != "" { // the announcement suggests mkfs, and other servers may be using the rest
		started.Volumes = slices.DeleteFunc(started.Volumes, func(v *api.Volume) bool {
			return !slices.ContainsFunc(volumes, func(w volumeSpec) bool { return strings.EqualFold(w.name, v.Name) })
		})
	}
	started.Targets = map[string]string{}
	for _, v := range started.Volumes {
		if listeners.iscsi.auto && !v.Closed {
			started.Targets[v.Name] = targets.AutomaticName(v.Name)
		}
	}
	return p.Ready(started)
}

// nodeDir returns the name of a node's folder. The first node has index 0.
func nodeDir(i int) string { return fmt.Sprintf("node-%d", i+1) }

// upNodes holds the storage nodes of one process.
type upNodes []*storageNode

// all returns a function that runs the given check on each node in turn, and returns the first error.
func (s upNodes) all(holds func(*storageNode, context.Context) error) func(context.Context) error {
	return func(ctx context.Context) error {
		for _, n := range s {
			if err := holds(n, ctx); err != nil {
				return err
			}
		}
		return nil
	}
}

// claim locks the data folder and opens the ports. If the folder exists, it is locked first: if another `firn
// up` is running, the error then names that process, and not just a port. If the folder is missing, it is
// created last, so that no folder is left behind when a port is in use.
func (u *UpConfig) claim(ctx context.Context, version string, parts *daemon.Stack) (listeners *gatewayListeners,
	err error) {
	if !daemon.Missing(u.Data) {
		if err := daemon.TakeDir(ctx, u.Data, parts); err != nil {
			return nil, err
		}
		return u.Frontend.listen(ctx, version, parts, nil)
	}
	if listeners, err = u.Frontend.listen(ctx, version, parts, nil); err != nil {
		return nil, err
	}
	return listeners, daemon.TakeDir(ctx, u.Data, parts)
}

// ensure creates the volumes that are missing, and returns when they can be attached. It creates all of them
// before it waits for the first, so that the waits overlap. The timeout role.StartTime applies to each volume
// separately, so that a long list of volumes does not exceed it. If a volume is not ready in time, ensure
// warns and goes on, so that the others can still be used.
func (s *servedGateway) ensure(ctx context.Context, warn func(string), nodes int, volumes []volumeSpec) error {
	var made []block.VolumeID
	for _, w := range volumes {
		id := block.NewUUID()
		created, err := s.ensureOne(ctx, warn, nodes, w, id)
		if err != nil {
			return err
		}
		if created {
			made = append(made, id)
		}
	}
	for _, id := range made {
		waiting, cancel := context.WithTimeout(ctx, daemon.StartTime)
		_, err := s.catalog.AwaitReady(waiting, id)
		cancel()
		if errors.Is(err, block.Unavailable) {
			warn(err.Error())
			continue
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// ensureOne creates the volume w with that id, unless a volume of that name exists. An existing volume keeps
// its size and its replicas. If a new volume would differ in these, ensureOne warns.
func (s *servedGateway) ensureOne(ctx context.Context, warn func(string), nodes int, w volumeSpec,
	id block.VolumeID) (created bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, daemon.StartTime)
	defer cancel()
	v, err := meta.FindVolume(ctx, s.store, w.name)
	if err == nil {
		if v.SizeBytes != w.bytes {
			warn(fmt.Sprintf("volume %s is there with %s and keeps that; `firn volume resize` changes it",
				w.name, units.FormatSize(v.SizeBytes)))
		}
		if v.Replicas == 1 && nodes >= 3 {
			warn(fmt.Sprintf(
				"volume %s has 1 replica, and is lost with its disk; `firn volume set %s replicas=3` adds two",
				w.name, w.name))
		}
		return false, nil
	}
	if block.KindOf(err) != block.NotFound {
		return false, err
	}
	if _, err := meta.CreateVolume(ctx, s.store, meta.NewVolume{ID: id, Name: w.name, SizeBytes: w.bytes}); err != nil {
		return false, err
	}
	if nodes == 2 { // the user asked for several nodes, but two are not enough for three replicas
		warn(fmt.Sprintf("volume %s has 1 replica, and is lost with its disk; volumes made on 3 nodes or more have 3",
			w.name))
	}
	return true, nil
}
