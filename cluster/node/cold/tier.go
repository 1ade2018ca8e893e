// Package cold is a node's part of the tier (rules T). It moves chunks to an object store, reads them
// there, brings them back, and deletes objects that nobody needs. Any replica serves cold reads; all
// else is done by the leader of a group, through its log.
//
//	cooler     walks the chunks, uploads those that are due, and deletes their unused objects
//	coldReads  fetches the cold blocks of clients' reads
//	recaller   brings chunks back, by order or because they are read often
//	sweeper    compares the store's listing with the index, to find orphans and missing objects
//	losses     keeps the ranges that the store has lost
//	claims     stops all deletions while a copy of the cluster may use the same store
//	census     counts what the trash and expendable snapshots take on disks that are filling up
//
// A Tier is a single-threaded core on the node's loop. It sees the node only through Node and Replica.
package cold

import (
	"context"
	"log/slog"
	"time"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/raftgroup"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// Config holds the settings and dependencies of a Tier. They are documented in node.Config and node.Pace.
type Config struct {
	ID      block.NodeID
	Cluster block.ClusterID
	Loop    loop.Loop
	Meta    meta.Store
	Log     *slog.Logger
	// Store is nil if the node has none. Reads of cold data then fail, and nothing becomes cold.
	Store          Store
	MigratingStore MigratingStore                        // optional
	Home           func() (marks []string, place string) // optional
	// NewID returns random bytes, for the names of objects and claims.
	NewID func() block.DiskID

	After, Youngest time.Duration // age at which data become cold: normally, and at the earliest
	Grace, Keep     time.Duration // unused objects stay for the longer of the two
	RecallBytes     int64         // bytes per second for recalling frequently read chunks
	Maintenance     time.Duration // interval between calls of Tier.Maintain
}

// Node is the interface through which a Tier uses its node.
type Node interface {
	// Replicas returns the replicas that may open here, in the order of their groups.
	Replicas() []Replica
	// Replica returns the group's replica that may open here, or nil.
	Replica(block.GroupID) Replica
	// Register writes the node's entry in the metadata store again, with Tier.StoreID.
	Register()
	// LogWrites returns how often the node has written to its logs.
	LogWrites() uint64
	// SampleAges records the replicas' current applied versions, for Oldest and Replica.Older.
	SampleAges()
	// Oldest returns the age of the oldest sample.
	Oldest() time.Duration
	// LacksSpace returns a message about a disk without room for all cold data of a volume, or "".
	LacksSpace(block.VolumeID) string
	// Filling returns the disks that are close to making gateways delete from the trash.
	Filling() []Disk
	// Trashed reports whether the volume of a group's record is in the trash or being deleted.
	Trashed(*wire.VolumeRecord) bool
}

// Replica is the interface through which a Tier uses a replica. All callbacks run on the node's loop.
type Replica interface {
	Key() seglog.ReplicaKey
	State() *index.Replica
	Logger() *slog.Logger

	// Group returns nil while the replica is closed. ReadIndex and Propose need an open replica.
	Group() *raftgroup.Group
	ReadIndex(done func(leads bool))
	// Propose takes over the caller's reference to p, which may be nil.
	Propose(cmd *wire.Command, p *payload.Buf, done func(wire.ApplyResult, wire.Status))
	// LeadsAt reports whether the replica leads a group that has reached a feature level. If it leads
	// but the level is too low, LeadsAt starts to raise the level, and Raising is true until that ends.
	LeadsAt(level uint32) bool
	Raising() bool

	// Failed reports whether the replica's disk has failed.
	Failed() bool
	// Load runs a blocking read of the disk off the loop, and then calls done on the loop.
	Load(read, done func())
	// Pin keeps the blocks on the disk in their places until unpin is called.
	Pin() (unpin func())
	// ReadRuns reads the runs that are on the disk into their places in dst, and checks them. It blocks.
	ReadRuns(runs []index.Run, dst []byte) error
	// Corrupt reports that blocks on the disk have failed their checksums.
	Corrupt(index.Query)

	// ColdAfter returns how long data of a volume must be unwritten to become cold, if there is room.
	ColdAfter(block.VolumeID) time.Duration
	// Older returns the newest version that is known to have been applied at least d ago, or 0.
	Older(d time.Duration) block.Version
	// Outlasted is like Older, but trusts no calendar: it counts only the time for which the node has run.
	Outlasted(d time.Duration) block.Version
	// WantsTier reports whether a disk of the group is so full that its oldest data should become cold.
	WantsTier() bool
	// Crowded reports whether the group's writers are slowed for lack of room.
	Crowded() bool
	// Full returns why the group has no room for recalled data of a volume, or "".
	Full(block.VolumeID) string
}

// TierCounters holds totals since New.
type TierCounters struct {
	// Uploaded counts chunks committed to cold objects, and UploadedBytes their size. Fetched counts
	// reads of objects, and FetchedBytes the bytes of their blocks. Deleted counts deleted objects, and
	// ColdErrors failed calls. Recalled counts the bytes of blocks that came back to the disks.
	Uploaded, UploadedBytes, Fetched, FetchedBytes, Deleted, ColdErrors, Recalled uint64
	// Orphans counts deleted objects that no record named.
	Orphans uint64
	// ColdCorrupt counts clients' reads that found an object damaged.
	ColdCorrupt uint64
}

// Tier is a node's part of the tier. Relieves and Works change nothing, and may also be called on the
// loop of a disk.
type Tier struct {
	host Node
	cfg  Config
	loop loop.Loop

	ctx           context.Context // bounds calls to the store
	nodes, groups *meta.WatchCache
	stopping      bool
	counters      TierCounters

	offloader offloader
	coldReads coldReads
	recaller  recaller
	sweeper   storeSweeper
	losses    lostRanges
	claims    storeClaims
	census    spaceCensus
}

// New returns a Tier that does nothing until Start. It does not use the loop.
func New(host Node, cfg Config) *Tier {
	t := &Tier{host: host, cfg: cfg, loop: cfg.Loop}
	t.offloader, t.coldReads, t.recaller = newOffloader(t), newColdReads(t), newRecaller(t)
	t.sweeper, t.losses.tier, t.claims = newSweeper(t), t, newClaims(t)
	t.census.tier = t
	return t
}

// Start gives the Tier the node's mirrors of nodes and groups. Calls to the store end with ctx.
func (t *Tier) Start(ctx context.Context, nodes, groups *meta.WatchCache) {
	t.ctx, t.nodes, t.groups = ctx, nodes, groups
}

// Stop prevents new work. Upkeep must not be called afterwards.
func (t *Tier) Stop() { t.stopping = true }

// Maintain starts the work that is due.
func (t *Tier) Maintain(now clock.Instant) {
	t.claims.maintain(now)
	t.offloader.maintain(now)
	t.recaller.maintain(now)
	t.coldReads.maintain(now)
	t.losses.maintain(now)
	t.sweeper.maintain(now)
}

// StoreID returns the id of the object store, or zero until it has been read.
func (t *Tier) StoreID() block.StoreID { return t.offloader.store }

// Works reports whether there is a store, and it has had no recent error.
func (t *Tier) Works() bool { return t.cfg.Store != nil && t.offloader.problem == nil }

// Requested reports whether there is an order to make a volume cold.
func (t *Tier) Requested() bool { return len(t.offloader.requests) > 0 }

// Status returns how many reads wait for the store, the store's current problem (or ""), and how many
// ranges the store has lost.
func (t *Tier) Status() (reads int, problem string, lost int) {
	return t.coldReads.waiting, t.offloader.trouble(), len(t.losses.ranges)
}

// Counters returns the totals.
func (t *Tier) Counters() TierCounters { return t.counters }

// replica returns the replica with the key, or nil if it may no longer open here.
func (t *Tier) replica(key seglog.ReplicaKey) Replica {
	if rep := t.host.Replica(key.Group); rep != nil && rep.Key() == key {
		return rep
	}
	return nil
}

func leading(rep Replica) bool { return rep.Group() != nil && rep.Group().Leading() }

// viewsOf returns all generations at which a volume can be read, ascending.
func viewsOf(rep Replica, v block.VolumeID) []block.Generation {
	return append(rep.State().Views(v), block.GenerationLatest)
}

// sees reports whether a view can be read. A look-up in a dropped view may return locations that have been reused.
func sees(rep Replica, v block.VolumeID, view block.Generation) bool {
	return view == block.GenerationLatest || rep.State().Sees(v, view)
}

// lookup loads a look-up and calls read with it, off the loop. done gets the error from the load or from read.
func lookup(rep Replica, q index.Query, read func(*index.Lookup) error, done func(error)) {
	l := rep.State().Lookup(q)
	var err error
	rep.Load(func() {
		if l.Pending() {
			err = l.Load()
		}
		if err == nil {
			err = read(l)
		}
	}, func() {
		l.Release()
		done(err)
	})
}
