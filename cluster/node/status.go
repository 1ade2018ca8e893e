package node

import (
	"firn.io/firn/cluster/leaders"
	"firn.io/firn/cluster/node/catchup"
	"firn.io/firn/cluster/node/cold"
	"firn.io/firn/cluster/node/maintenance"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/latency"
)

// Counters holds totals since the node was opened.
type Counters struct {
	// Requests counts requests by kind, and Answers counts answers by status.
	Requests  [wire.ReqFill + 1]uint64
	Responses [wire.StatusSinceGone + 1]uint64
	// NoSpace counts writes refused for lack of space.
	NoSpace uint64
	// ReadBytes counts bytes read for clients, and CorruptReads counts reads that failed their
	// checksums.
	ReadBytes, CorruptReads uint64
	// These count background work: Checkpoints of replicas, Flushes of indexes, Truncations of
	// logs, runs of blocks Moved by collection, and jobs of the reaper (Reaped).
	Checkpoints, Flushes, Truncations, Moved, Reaped uint64
	// Removed counts replaced replicas whose data were removed.
	Removed uint64
	// Reconciled counts groups and volumes that were corrected in the metadata store, because they
	// were missing there or older than in the groups.
	Reconciled uint64
	// LeadsRequested counts commands that a gateway sent to a follower here because the leader did not answer.
	LeadsRequested uint64
	// Handovers counts the leaderships that the node began to hand over by order of the coordinator.
	Handovers uint64

	catchup.CopyCounters
	cold.TierCounters
	maintenance.BlockCounters
}

func (c *Counters) onResponse(k wire.RequestKind, st wire.Status) {
	if int(k) < len(c.Requests) {
		c.Requests[k]++
	}
	if int(st) < len(c.Responses) {
		c.Responses[st]++
	}
}

// add adds the counters of a disk that has a loop of its own. Such a loop updates only these fields.
func (c *Counters) add(d *Counters) {
	for i, v := range d.Requests {
		c.Requests[i] += v
	}
	for i, v := range d.Responses {
		c.Responses[i] += v
	}
	c.NoSpace += d.NoSpace
	c.ReadBytes += d.ReadBytes
	c.CorruptReads += d.CorruptReads
	c.Moved += d.Moved
	c.LeadsRequested += d.LeadsRequested
}

// DiskStatus describes one disk.
type DiskStatus struct {
	ID  block.DiskID
	Dir string
	// Failed is why the disk is not in use, or empty.
	Failed string
	// Health is how the disk treats new writes and why, and its checksum failures.
	Health wire.DiskHealth
	// SizeBytes is how much Firn may fill, and TakenBytes how much it has filled (S7). LogBytes is the
	// part claimed by logs, and LiveBytes the part that is live data.
	SizeBytes, TakenBytes, LogBytes, LiveBytes int64
	// CorruptSegments is the number of log segments with unreadable headers. They are rewritten, except
	// for data that a damaged replica may need.
	CorruptSegments int
	// ReserveBytes is the space held back for the index, and for a start when the file system is
	// full.
	ReserveBytes int64
	// Log holds the statistics of the disk's log since it was opened.
	Log seglog.Stats
	// Reads is how long the reads of clients took. Slow means that leaders and reads avoid the disk (C9).
	Reads latency.Histogram
	Slow  bool
	// Pending is the number of updates that are in no checkpoint yet.
	Pending  int
	Replicas int
}

// ReplicaStatus describes one replica.
type ReplicaStatus struct {
	Group   block.GroupID
	Replica block.ReplicaID
	Disk    block.DiskID
	// Open is false until the replica has been recovered and acknowledged.
	Open bool
	// Failed is why the replica halted, or empty.
	Failed            string
	Leading           bool
	Leader            block.NodeID // 0: unknown
	Term              uint64
	Applied           uint64
	Committed         uint64
	DurablyApplied    uint64
	LogFirst, LogLast uint64
	// Copy is set while the replica is being filled from another one's state, because it is new or
	// has fallen behind the start of the group's log. The replica is closed during that time.
	Copy *catchup.Status
}

// Status is the state of a node at one moment.
type Status struct {
	// Registered is set if the metadata store has the current data of this node.
	Registered bool
	// Lease is set if the liveness lease is certainly valid.
	Lease    bool
	Disks    []DiskStatus
	Replicas []ReplicaStatus // in the order of groups
	// Retired is the number of replicas here that are not in Replicas: replaced ones whose data
	// have not been removed yet, and new ones that wait for an older one to end.
	Retired int
	// Given is the number of replicas that the catalog assigns to the node, and Missing is how many of
	// them are not on its usable disks. GivenKnown is true once the catalog has been read, which makes both
	// numbers valid.
	Given, Missing int
	GivenKnown     bool
	// Joining is the number of new replicas that may have no vote yet, even if they follow their leaders.
	Joining int
	// ColdReads is how many reads wait for the object store. ColdProblem is why the store is in
	// trouble, or empty.
	ColdReads   int
	ColdProblem string
	// ColdLost is how many ranges cannot be read because the object store has lost them.
	ColdLost int
	Counters Counters
}

// Leading returns the number of groups that the node leads.
func (s *Status) Leading() int {
	n := 0
	for _, r := range s.Replicas {
		if r.Leading {
			n++
		}
	}
	return n
}

// Status returns the node's current state. It must be called on the Loop.
func (n *Node) Status() Status {
	s := Status{Registered: n.register.done, Retired: len(n.retired), Counters: n.counters}
	if n.hosts != nil {
		s.Lease, s.GivenKnown = n.session.Valid(), n.groups.Ready()
	}
	if n.sharded() {
		for _, d := range n.disks {
			s.Counters.add(d.counters)
		}
	}
	s.Given, s.Missing = n.tasks.given()
	s.Joining = n.tasks.joining()
	s.ColdReads, s.ColdProblem, s.ColdLost = n.tier.Status()
	s.Counters.TierCounters = n.tier.Counters()
	s.Counters.CorruptReads += s.Counters.ColdCorrupt + s.Counters.CopyCorrupt
	for _, d := range n.disks {
		ds := d.status()
		ds.Reads, ds.Slow = d.latency.reads, leaders.Covers(n.leaders.verdicts(), d.id)
		s.Disks = append(s.Disks, ds)
	}
	for _, rep := range n.sorted() {
		s.Replicas = append(s.Replicas, rep.status())
	}
	return s
}

// Ready reports whether the node is registered, holds its lease, and has opened every replica on its
// usable disks. It ignores replicas that are being filled, are suspended or have halted. It also
// ignores replicas that were never open and whose order was lost when etcd was restored.
func (n *Node) Ready() bool { return n.Unready() == nil }

// Unready returns why the node is not Ready, or nil. The error is of kind Unavailable, or Busy if
// another process runs as this node.
func (n *Node) Unready() error {
	switch {
	case n.era.GaveUp(n.cfg.ID):
		return n.era.CheckNode(n.cfg.ID)
	case n.stopping || n.session == nil:
		return block.Errorf(block.Unavailable, "it is not running")
	case n.register.done && n.session.Valid():
	case n.session.Term().Problem != nil:
		return block.Wrap(block.Unavailable, n.session.Term().Problem, "it has no lease")
	case n.register.problem != nil:
		return block.Wrap(block.KindOf(n.register.problem), n.register.problem, "it is not registered")
	default:
		return block.Errorf(block.Unavailable, "it is not registered yet")
	}
	opening := 0
	for _, rep := range n.replicas {
		if rep.group == nil && rep.halted == nil && rep.disk.failed == nil && !n.receiver.Fills(rep.key.Group) &&
			!rep.suspended && !n.tasks.forgotten(rep, n.tasks.groups[rep.key.Group]) {
			opening++
		}
	}
	if opening > 0 {
		return block.Errorf(block.Unavailable, "%d of %d replicas are still being opened", opening, len(n.replicas))
	}
	return nil
}

// Leads reports whether this node leads the group, as far as it knows.
func (n *Node) Leads(id block.GroupID) bool {
	rep := n.replicas[id]
	return rep != nil && rep.leading()
}
