package node

import (
	"cmp"
	"context"
	"log/slog"
	"slices"
	"time"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node/catchup"
	"firn.io/firn/cluster/node/cold"
	"firn.io/firn/cluster/raftgroup"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/ring"
	"firn.io/firn/internal/vfs"
)

// DiskConfig describes one disk of a node.
type DiskConfig struct {
	// Dir is the folder at which the disk is mounted. An empty folder is formatted.
	Dir string
	// CapacityBytes is how much of the disk Firn may fill. Watermarks are relative to it. 0 means the
	// free space of the file system plus the space that Firn's log already takes, minus a margin for
	// the index and other users.
	CapacityBytes int64
	// Sharing is the number of disks that share the file system; 0 counts as 1. It is used only if
	// CapacityBytes is 0.
	Sharing int
}

// Config holds the settings and dependencies of a node. All fields not marked optional must be set.
type Config struct {
	ID      block.NodeID
	Cluster block.ClusterID
	// Listen is the address to serve on. Advertise (optional) is the address at which others reach
	// the node, if that differs from the bound one.
	Listen, Advertise string
	Zone              string // optional
	// Credentials go into the liveness key. They may be nil.
	Credentials *meta.Credentials
	// Boot is the machine's boot id, for the liveness key.
	Boot  string
	Disks []DiskConfig

	FS vfs.FS
	// OpenStore opens the store of a disk's index in dir, which exists. The argument room is the disk's space
	// reserve. The store uses it to make its writes wait while the file system is full.
	OpenStore func(dir string, room *vfs.Reserve) (index.Store, error)
	Network   transport.Network
	Meta      meta.Store
	Loop      loop.Loop
	// DiskLoop returns a Loop whose pools are used only for one disk's blocking work, so that a
	// disk that hangs does not hold up the others. If nil, all disks use Loop.
	DiskLoop func() loop.Loop
	// Wire is the loop on which Network runs. Set it if DiskLoop gives each disk an independent loop. Loop
	// must then be the loop.Sharded that spans those loops or, in a simulation, the same loop as Wire. If Wire
	// is nil, all work runs on Loop.
	Wire loop.Loop
	// Incarnation differs from that of every earlier process of this node.
	Incarnation uint64
	// Created is the date recorded on a newly formatted disk, for people to read. Optional.
	Created string
	// NewDiskID returns the id for a newly formatted disk: random, or from a seed.
	NewDiskID func() block.DiskID

	// Parallel is the number of goroutines that read a disk while it opens, or that serve one
	// request for scattered blocks. 0 and 1 mean one goroutine, whose order of reads is
	// reproducible. With more, all disks also open side by side.
	Parallel int
	// Ring does the reads of clients in batches. Without it, each takes a worker. Optional.
	Ring ring.Reader

	// Cold stores the chunks that have not been written for ColdAfter, or for their volume's own
	// setting if it has one. When disks fill up, it also takes younger chunks. Optional.
	Cold      Cold
	ColdAfter time.Duration
	// ColdKeep is how long the object store keeps objects that are no longer needed, if that is
	// longer than Pace.ColdGrace. An older backup of the disks needs them.
	ColdKeep time.Duration
	// MigratingStore is set while the cluster is switching to a new object store, and objects remain to
	// be copied from the former one. It must be the same store as Cold. Optional.
	MigratingStore cold.MigratingStore
	// Home returns where the node's data lives, so that a copy of the node can be detected. The strings in
	// marks identify the machine and the disks' folders, and differ for a copy of the folders. The string
	// place describes the location for operators. Home may block. Optional.
	Home func() (marks []string, place string)
	// Date is the clock for ColdAfter, in milliseconds since an instant that is the same at every
	// start. It also dates the passes of scrubbing. Optional unless Cold is set.
	Date func() int64

	// Connections lists the data connections of a process that uses RDMA. It is called on the Loop. Optional.
	Connections func() []wire.Connection

	// GivenUp is called on the Loop, perhaps several times, when a rescue has given up this node. The node then
	// talks to nobody, and should be stopped. Optional.
	GivenUp func(error)

	// Index is for the indexes of all disks; optional.
	Index index.Options

	Pace Pace // optional
	// Log should name the node in each message. If Log is nil, messages are discarded.
	Log *slog.Logger
}

// Pace controls when background work is done. A zero field takes its value from DefaultPace.
type Pace struct {
	// SegmentBytes is the segment size of a newly formatted disk.
	SegmentBytes int64
	// LogBytes bounds the disk space that the Raft logs on one disk may hold. Above this limit, the disk's
	// replicas are checkpointed so that their logs can be truncated. 0 means 5 % of the disk, at most 64 GiB.
	LogBytes int64
	// CheckpointUpdates is the number of updates in memory, per disk, that starts checkpoints.
	CheckpointUpdates int
	// CheckpointBytes is how much the log of a disk may grow between checkpoints. When a node
	// starts after a crash, it reads the headers of that part of the log and applies its entries
	// again.
	CheckpointBytes int64
	// CheckpointAge bounds the age of an update that is not checkpointed.
	CheckpointAge time.Duration
	// CopyBytes limits how many bytes per second a node sends to fill replicas on other nodes (C3).
	// 0 means no limit.
	CopyBytes int64
	// CopyPercent is the share of the time that such copies take even on a busy disk.
	CopyPercent int
	// ColdGrace is how long an unused object stays in the object store.
	ColdGrace time.Duration
	// RecallBytes limits how many bytes per second of frequently read data a node recalls from the
	// object store into its groups.
	RecallBytes int64
	// ColdYoungest is the minimum age of data that become cold because disks are full.
	ColdYoungest time.Duration
	// A disk counts as idle while clients send at most QuietOps operations a second. Once it has
	// been idle or in light use for QuietFor, it begins to gather scattered blocks.
	QuietOps int
	QuietFor time.Duration
	// DefragPieces is the minimum number of fragments that 1 MiB of data must have to be gathered.
	DefragPieces int
	// ScrubTime is the time within which all data on a disk are read and checked.
	ScrubTime time.Duration
	// Maintenance is the interval at which the node checks whether background work is due.
	Maintenance time.Duration
}

// DefaultPace suits disks of hundreds of gigabytes.
var DefaultPace = Pace{
	SegmentBytes:      seglog.DefaultSegmentBytes,
	CheckpointUpdates: 1 << 20,
	CheckpointBytes:   1 << 30,
	CheckpointAge:     60 * time.Second,
	CopyPercent:       25,
	ColdGrace:         10 * time.Minute,
	RecallBytes:       8 << 20,
	ColdYoungest:      time.Minute,
	QuietOps:          20,
	QuietFor:          5 * time.Second,
	DefragPieces:      16,
	ScrubTime:         14 * 24 * time.Hour,
	Maintenance:       200 * time.Millisecond,
}

// The cap on the logs of a disk is a percentage of its size, within bounds.
const (
	logPercent  = 5
	maxLogBytes = 64 << 30
	minLogBytes = 64 << 20
)

// Node is one storage process. The package comment lists its invariants.
type Node struct {
	cfg   Config
	loop  loop.Loop
	hosts []*raftgroup.Host // one for each disk; a single one if all disks share the loop

	ctx    context.Context // bounds calls to the metadata store and connections
	cancel context.CancelFunc

	disks          []*disk                    // in the order of the configuration
	replicas       map[block.GroupID]*replica // changed only by setActiveReplica
	sortedReplicas []*replica                 // cache of replicas, sorted by group; nil after a change
	// retired holds the replicas on this node that do not have their group's seat (activereplica.go): replaced ones
	// whose data have not been removed yet, and new ones that wait for an old one to give up the seat.
	retired map[seglog.ReplicaKey]*replica

	peers    *peerPool
	tasks    *replicaTasks
	space    *spaceGuard
	register nodeRegistration
	era      eraKeeper
	leaders  leaderAgent
	links    *linkAgent
	session  *meta.Session
	nodes    *meta.WatchCache
	groups   *meta.WatchCache
	counter  *meta.WatchCache // mirrors the counters of group ids and of rescues
	catalog  *catalogFollower

	tier     *cold.Tier
	sender   *catchup.Sender
	receiver *catchup.Receiver

	addr       string // at which others reach this node
	stopListen func()
	senders    map[transport.Peer]block.NodeID // the node at the other end of each accepted connection

	lastCall uint64 // id of the latest request to another node

	counters Counters
	headers  transport.Headers // header buffers for answers that bypass the disks' outboxes

	stopping bool // no new work begins
	stopped  bool // all work has ended
}

// Open recovers the disks: it formats empty ones, locks them, reads their logs and opens their
// indexes. It blocks and does not use the Loop.
//
// A disk is left out, with its reason in Status, if it is marked failed, fails now, is damaged or
// missing, or belongs to another node, cluster or build. Open fails if another process uses a disk
// (kind Busy), or if no disk is usable (the kind of the first disk's error).
func Open(ctx context.Context, cfg Config) (*Node, error) {
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	if len(cfg.Disks) == 0 {
		return nil, block.Errorf(block.Invalid, "node %d has no disks", cfg.ID)
	}
	p := &cfg.Pace
	p.SegmentBytes = cmp.Or(p.SegmentBytes, DefaultPace.SegmentBytes)
	p.CheckpointUpdates = cmp.Or(p.CheckpointUpdates, DefaultPace.CheckpointUpdates)
	p.CheckpointBytes = cmp.Or(p.CheckpointBytes, DefaultPace.CheckpointBytes)
	p.CheckpointAge = cmp.Or(p.CheckpointAge, DefaultPace.CheckpointAge)
	p.Maintenance = cmp.Or(p.Maintenance, DefaultPace.Maintenance)
	p.ColdGrace = cmp.Or(p.ColdGrace, DefaultPace.ColdGrace)
	p.RecallBytes = cmp.Or(p.RecallBytes, DefaultPace.RecallBytes)
	p.ColdYoungest = cmp.Or(p.ColdYoungest, DefaultPace.ColdYoungest)
	p.CopyPercent = cmp.Or(p.CopyPercent, DefaultPace.CopyPercent)
	p.QuietOps = cmp.Or(p.QuietOps, DefaultPace.QuietOps)
	p.QuietFor = cmp.Or(p.QuietFor, DefaultPace.QuietFor)
	p.ScrubTime = cmp.Or(p.ScrubTime, DefaultPace.ScrubTime)
	p.DefragPieces = cmp.Or(p.DefragPieces, DefaultPace.DefragPieces)

	if cfg.DiskLoop == nil {
		cfg.DiskLoop = func() loop.Loop { return cfg.Loop }
	}
	n := &Node{cfg: cfg, loop: cfg.Loop, replicas: make(map[block.GroupID]*replica),
		retired: make(map[seglog.ReplicaKey]*replica), senders: make(map[transport.Peer]block.NodeID)}
	n.peers, n.tasks, n.space, n.catalog = newPeers(n), newReplicaTasks(n), newSpace(n), newCatalog(n)
	n.sender, n.receiver = newCatchUp(n)
	n.register.node, n.tier, n.links = n, newTier(n), newLinkAgent(n)
	if err := n.openDisks(); err != nil {
		n.abandonDisks()
		return nil, err
	}
	usable := 0
	var first error
	for _, d := range n.disks {
		if d.failed == nil {
			usable++
		} else {
			first = cmp.Or(first, d.failed)
		}
	}
	if usable == 0 {
		n.abandonDisks()
		return nil, block.Wrap(block.KindOf(first), first, "node %d has no disk that it can use", cfg.ID)
	}
	if err := n.era.load(n); err != nil {
		n.abandonDisks()
		return nil, err
	}
	n.ctx, n.cancel = context.WithCancel(ctx)
	return n, nil
}

// Start begins to serve: it listens, opens the replicas on the disks, registers the node and
// follows the orders of the metadata store. It must be called on the Loop. After an error the node
// is closed.
func (n *Node) Start() error {
	n.makeHosts()
	n.leaders = leaderAgent{node: n, started: n.loop.Now()}
	bound, stop, err := n.cfg.Network.Listen(n.ctx, n.cfg.Listen, n)
	if err != nil {
		n.cancel()
		n.stopping, n.stopped = true, true
		n.abandonDisks()
		return err
	}
	n.addr, n.stopListen = cmp.Or(n.cfg.Advertise, bound), stop
	for _, h := range n.hosts {
		h.Start()
	}
	for _, d := range n.disks {
		d.start()
	}
	n.session = meta.NewSession(n.loop, n.cfg.Meta, meta.NodeTTL, n.register.granted, nil)
	n.nodes = meta.NewWatchCache(n.loop, n.cfg.Meta, meta.NodesPrefix, n.nodeChanged, n.allowJournals)
	n.groups = meta.NewWatchCache(n.loop, n.cfg.Meta, meta.GroupsPrefix, n.tasks.changed, n.tasks.synced)
	n.counter = meta.NewWatchCache(n.loop, n.cfg.Meta, meta.CountersPrefix, n.counterChanged, nil)
	n.catalog.watchCache = meta.NewWatchCache(n.loop, n.cfg.Meta, meta.VolumesPrefix, n.catalog.changed, nil)
	n.tier.Start(n.ctx, n.nodes, n.groups)
	n.session.Start(n.ctx)
	for _, m := range n.watchCaches() {
		m.Start(n.ctx)
	}
	n.space.tick()
	n.links.loop.Post(n.links.later)
	n.loop.After(n.cfg.Pace.Maintenance, n.maintain)
	return nil
}

func (n *Node) watchCaches() []*meta.WatchCache {
	return []*meta.WatchCache{n.nodes, n.groups, n.counter, n.catalog.watchCache}
}

func (n *Node) counterChanged(kv meta.KV) {
	switch kv.Key {
	case meta.GroupCounterKey:
		n.register.counted(kv)
	case meta.RescueKey:
		n.era.changed(kv)
	}
}

// nodeChanged handles a change in the mirror of nodes.
func (n *Node) nodeChanged(kv meta.KV) {
	n.peers.changed(kv)
	n.register.stands(kv)
	n.tier.NodeChanged(kv)
}

// Addr returns the address at which others reach the node. Start sets it.
func (n *Node) Addr() string { return n.addr }

// ID returns the node's id.
func (n *Node) ID() block.NodeID { return n.cfg.ID }

// Stop shuts the node down gracefully: it moves leadership to other nodes, checkpoints what is in
// memory, closes the disks and gives up the lease. A disk that hangs is left as a crash would leave it,
// and stays locked. The callback done is called on the Loop. Stop may be called once, after Start has succeeded.
func (n *Node) Stop(done func(error)) {
	n.stopping = true
	n.tier.Stop()
	n.receiver.Stop()
	n.sender.Stop()
	for _, m := range n.watchCaches() {
		m.Stop()
	}
	n.drain(func() {
		n.checkpointAll(func(err error) {
			n.stopListen()
			for _, h := range n.hosts {
				h.Stop()
			}
			n.peers.close()
			n.session.Stop(func(error) {
				n.stopped = true
				n.cancel()
				n.closeDisks(err, done)
			})
		})
	})
}

// makeHosts creates the hosts of the disks' Raft groups.
func (n *Node) makeHosts() {
	cfg := raftgroup.Config{Loop: n.loop, Sender: n.peers, Log: n.cfg.Log}
	if !n.sharded() {
		n.hosts = []*raftgroup.Host{raftgroup.NewHost(cfg)}
		for _, d := range n.disks {
			d.host = n.hosts[0]
		}
		return
	}
	cfg.Hosts = len(n.disks)
	for _, d := range n.disks {
		d.out = newOutbox(d)
		cfg.Loop, cfg.Sender = d.loop, d.out
		d.host, d.counters = raftgroup.NewHost(cfg), new(Counters)
		n.hosts = append(n.hosts, d.host)
	}
}

// drain moves leadership of all groups to other nodes. A group is skipped if no other node can lead it.
func (n *Node) drain(done func()) {
	waiting := len(n.hosts)
	for _, h := range n.hosts {
		h.Drain(func() {
			n.onNodeLoop(func() {
				if waiting--; waiting == 0 {
					done()
				}
			})
		})
	}
}

func (n *Node) closeDisks(err error, done func(error)) {
	waiting := len(n.disks)
	ended := func(cerr error) {
		err = cmp.Or(err, cerr)
		if waiting--; waiting == 0 {
			done(err)
		}
	}
	for _, d := range n.disks {
		if d.hang.out {
			d.logger().Warn("the disk hangs and is not waited for; the next start reads from its log what is only in memory")
			ended(nil)
			continue
		}
		if d.failed == nil {
			d.scrubber.Save()
		}
		d.loaded = func() { d.close(ended) }
		d.unused()
	}
}

// abandonDisks releases the disks' locks and stores after a failed start.
func (n *Node) abandonDisks() {
	for _, d := range n.disks {
		if err := d.abandon(); err != nil {
			d.logger().Warn("cannot close the disk", "err", err)
		}
	}
}

func (n *Node) diskOf(id block.DiskID) *disk {
	for _, d := range n.disks {
		if d.id == id {
			return d
		}
	}
	return nil
}

// sorted returns the replicas in the order of their groups. The caller must not change the slice.
// Later changes to the replicas do not affect it.
func (n *Node) sorted() []*replica {
	if n.sortedReplicas == nil {
		n.sortedReplicas = make([]*replica, 0, len(n.replicas))
		for _, id := range sortedKeys(n.replicas) {
			n.sortedReplicas = append(n.sortedReplicas, n.replicas[id])
		}
	}
	return n.sortedReplicas
}

func sortedKeys[K cmp.Ordered, V any](m map[K]V) []K { return sortedFunc(m, cmp.Compare) }

func sortedFunc[K comparable, V any](m map[K]V, compare func(a, b K) int) []K {
	keys := make([]K, 0, len(m))
	for k := range m {
		keys = append(keys, k)
	}
	slices.SortFunc(keys, compare)
	return keys
}
