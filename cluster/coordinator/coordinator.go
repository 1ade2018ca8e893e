// Package coordinator gives volumes their groups, creates and repairs groups, and carries out
// deletions. Every storage node runs a candidate on its loop, and one of the candidates is elected.
//
// The coordinator keeps no state that it could not rebuild. It only changes the catalog, one step at a time,
// and each step is one transaction. So it may crash at any point, and the next coordinator continues from
// there. It plans on a mirror of the catalog, which may be stale. Each transaction therefore checks that the keys
// it changes are as the coordinator read them, and also checks that the election key is still this coordinator's
// own (C2). A coordinator that was paused or cut off, and deposed without knowing it, changes nothing.
//
//	Creating --(groups missing)--> CreateGroups --(nodes acknowledge)--> spans, Ready
//	Ready, WantBytes above the spans --> groups created as above, spans appended, still Ready
//	a replica is lost, damaged, on a failed disk, on a disk missing from its node,
//	or on a node that is away for too long
//	  --> a new replica ordered --(its group's leader)--> it becomes a member in place of the old one
//	a volume wants more replicas than its group has --> all missing replicas ordered --> they become members
//	a replica is on a disk or node that is being drained --> replaced like a lost replica
//	replicas of a group share a zone, and another zone has room --> moved apart, one at a time per disk
//	no other work is left, and a disk is much fuller than another --> replicas moved, one at a time per disk
//	the new replica is gone too, or the old one returns before the new one is created
//	  --> order given up --(its group's leader)--> members as before; the next order follows
//	Deleting --> CmdDelete in every group --> the volume's key removed
//	a snapshot is to be removed, or its owner died --> CmdDrop in every group --> its entry removed
//	a group is used by no volume --> marked --(its leader finds it empty)--> ended --(nodes)--> gone
//
// It also places the leaders of the groups (leaders.go). That changes nothing in the catalog.
//
// Steps outside the catalog (CmdDelete, CmdDrop) are idempotent. They happen only for volumes in state Deleting
// and snapshots in state SnapshotRemoving. A volume or snapshot stays in that state until it is removed, with
// one exception. After etcd was restored from a backup, the catalog may learn of a clone that still needs the
// volume or snapshot, or that the volume had left the trash. The removal is then undone.
package coordinator

import (
	"context"
	"log/slog"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

// DefaultMaxGroupsPerDisk bounds the replicas that new volumes put on a disk.
const DefaultMaxGroupsPerDisk = 100

// DefaultAbsentAfter is how long the coordinator waits for a disk that was missing when its node started.
const DefaultAbsentAfter = time.Minute

// DefaultUnusedAfter is how long an unused group is kept.
const DefaultUnusedAfter = time.Minute

// DefaultMeasureEvery is how often the coordinator asks all nodes how full they are.
const DefaultMeasureEvery = 10 * time.Second

const (
	// retryDelay is the pause after a failed step.
	retryDelay = 500 * time.Millisecond
	// hintTimeout is how long to wait at most for the mirrors of the catalog to show the result of a step.
	hintTimeout = 2 * time.Second
	// settleTime is how long a coordinator waits before it assigns groups to volumes, after its
	// election or after etcd was restored from a backup. It does not wait if there are no groups
	// yet. During the wait, the groups' leaders add the missing records to the catalog. Without the wait, a
	// volume that got its groups after the backup was taken would be assigned different groups.
	settleTime = 8 * time.Second
	// relistEvery is how often the mirrors list all their keys again, in case a watch has missed a change.
	relistEvery = 5 * time.Minute
	// maxDeletes bounds how many groups work on deletions at once.
	maxDeletes = 16
	// deleteTimeout is how long a group may take to answer before another group gets its turn. It is longer
	// than an election takes.
	deleteTimeout = 8 * time.Second
	// A coordinator that resigns abstains for long enough that its lease ends and another one is elected. If it is
	// elected again nevertheless, it stays for resignEvery.
	abstainFor  = 3 * meta.NodeTTL
	resignEvery = 5 * time.Minute
)

// Deleter deletes volumes and snapshots in their groups. The node or command that runs the
// coordinator provides it, using cluster.Client.
type Deleter interface {
	// DeleteInGroup proposes CmdDelete for the volume, at v.Epoch, in group g. It is called on the
	// coordinator's loop. It calls done once, on that loop, when the group has applied the command or the attempt
	// has failed. After an error, the coordinator retries. ctx ends when the coordinator stops or is deposed.
	DeleteInGroup(ctx context.Context, v meta.VolumeMeta, g block.GroupID, done func(error))
	// DropInGroup is like DeleteInGroup, but proposes CmdDrop for one generation of the volume.
	DropInGroup(ctx context.Context, v meta.VolumeMeta, gen block.Generation, g block.GroupID, done func(error))
}

// Config configures a coordinator.
type Config struct {
	Loop  loop.Loop
	Store meta.Store
	// Node is the node that runs this candidate.
	Node    block.NodeID
	Deleter Deleter
	// Gauge may be nil, which disables balancing: no replica is moved just to even out the disks.
	Gauge Gauge
	// Director may be nil. Leaders then stay where they were elected, and nothing is found to be slow.
	Director Director
	// MaxGroupsPerDisk bounds the replicas that new volumes put on a disk; 0 means
	// DefaultMaxGroupsPerDisk.
	MaxGroupsPerDisk int
	// AbsentAfter is how long a disk may be missing from a running node before its replicas are replaced. It
	// also applies to new replicas that are not members yet: if their node is down for this long, they are
	// created elsewhere. 0 means DefaultAbsentAfter.
	AbsentAfter time.Duration
	// ReplaceAfter is how long a node may be away before its replicas are replaced. 0 means never:
	// the node is expected back.
	ReplaceAfter time.Duration
	// UnusedAfter is how long a group must be unused before it is removed. Until then, a new volume can
	// reuse it. 0 means DefaultUnusedAfter.
	UnusedAfter time.Duration
	// MeasureEvery is how often the coordinator asks all nodes how full they are. At most one move per disk
	// starts in each such interval. 0 means DefaultMeasureEvery.
	MeasureEvery time.Duration
	// Expired, if set, is told of each volume that is deleted from the trash. It may be called on any goroutine.
	Expired func(name string, id block.VolumeID)
	// Log may be nil.
	Log *slog.Logger
}

// Coordinator is one node's candidate in the election. While elected, it acts as the cluster's coordinator.
// All methods are called on the loop.
type Coordinator struct {
	cfg     Config
	ctx     context.Context // from Start to Stop
	cancel  context.CancelFunc
	session *meta.Session
	// election follows the election key, so that the candidate can campaign as soon as the key is
	// gone.
	election    *meta.WatchCache
	nonce       uint64 // of the current campaign
	campaigning bool
	timer       uint64 // the latest timer set by campaignIn
	stopped     bool
	// Both are set by resign.
	abstainUntil, stayUntil clock.Instant

	lead *leaderTerm // nil unless this candidate is elected

	tasksIssued, givenUp uint64
}

// Status is the state of a Coordinator at one moment.
type Status struct {
	// Leading is the result of Coordinator.Leading. Groups, Degraded and Stuck are set only if Leading is true.
	Leading bool
	// Groups is the number of groups. Degraded counts the groups that are still being created, or have
	// a member that is not on a running node with a working disk. Stuck counts the groups that are in
	// use and lack a majority of working members.
	Groups, Degraded, Stuck int
	// Ordered and GivenUp count the replacements that this candidate has ordered and given up since
	// it started.
	Ordered, GivenUp uint64
}

// Status returns the Coordinator's current state.
func (c *Coordinator) Status() Status {
	s := Status{Leading: c.Leading(), Ordered: c.tasksIssued, GivenUp: c.givenUp}
	if c.lead != nil {
		s.Groups = len(c.lead.view.groups)
		for _, g := range c.lead.view.groups {
			there, members := 0, 0
			for _, r := range g.Replicas {
				if r.Joining {
					continue
				}
				members++
				if c.lead.back(r) {
					there++
				}
			}
			if there < members || !g.Created() {
				s.Degraded++
			}
			if 2*there <= members && c.lead.view.load[g.ID] > 0 {
				s.Stuck++
			}
		}
	}
	return s
}

// New returns a candidate. Start starts it.
func New(cfg Config) *Coordinator {
	if cfg.MaxGroupsPerDisk == 0 {
		cfg.MaxGroupsPerDisk = DefaultMaxGroupsPerDisk
	}
	if cfg.AbsentAfter == 0 {
		cfg.AbsentAfter = DefaultAbsentAfter
	}
	if cfg.UnusedAfter == 0 {
		cfg.UnusedAfter = DefaultUnusedAfter
	}
	if cfg.MeasureEvery == 0 {
		cfg.MeasureEvery = DefaultMeasureEvery
	}
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	c := &Coordinator{cfg: cfg}
	c.session = meta.NewSession(cfg.Loop, cfg.Store, meta.NodeTTL, func(meta.LeaseID) { c.campaign() }, c.depose)
	c.session.Withhold = c.abstains
	c.election = meta.NewWatchCache(cfg.Loop, cfg.Store, meta.ElectionKey, func(kv meta.KV) {
		if !kv.Exists() {
			c.campaign()
		}
	}, nil)
	return c
}

// Start starts to campaign. ctx bounds everything that the coordinator does.
func (c *Coordinator) Start(ctx context.Context) {
	c.ctx, c.cancel = context.WithCancel(ctx)
	c.session.Start(c.ctx)
	c.election.Start(c.ctx)
}

// Leading reports whether this candidate believes that it is elected. Use it only for display and in tests,
// since another candidate may have been elected already.
func (c *Coordinator) Leading() bool { return c.lead != nil }

// Stop ends the candidacy and releases the election key, so that another candidate can be elected at once. It
// calls done when etcd has answered or the request has failed.
func (c *Coordinator) Stop(done func()) {
	if c.stopped {
		c.cfg.Loop.Post(done)
		return
	}
	c.stopped = true
	c.depose()
	if c.ctx == nil {
		c.cfg.Loop.Post(done)
		return
	}
	c.election.Stop()
	// Revoking the lease deletes the election key.
	c.session.Stop(func(error) {
		c.cancel()
		done()
	})
}

// campaign tries once to be elected. It runs again after errors, when the election key vanishes,
// and periodically, since the watch may report a vanished key late.
func (c *Coordinator) campaign() {
	lease := c.session.Lease()
	if c.stopped || c.campaigning || c.lead != nil || lease == 0 {
		return
	}
	if c.abstains() {
		c.campaignIn(meta.NodeTTL)
		return
	}
	c.campaigning = true
	if c.nonce == 0 {
		c.nonce = c.cfg.Loop.Rand().Uint64() | 1
	}
	nonce := c.nonce
	var guard meta.Guard
	var won bool
	var err error
	c.cfg.Loop.Do(loop.Meta, func() {
		guard, won, err = meta.Campaign(c.ctx, c.cfg.Store, c.cfg.Node, nonce, lease)
	}, func() {
		c.campaigning = false
		switch {
		case c.stopped:
		case c.session.Lease() != lease:
			c.campaign()
		case err != nil:
			c.campaignIn(retryDelay)
		case won:
			c.nonce = 0
			c.lead = newLeadership(c, guard)
			c.lead.start()
		default:
			c.campaignIn(meta.NodeTTL)
		}
	})
}

// campaignIn campaigns after d. It replaces any campaign already scheduled, so that there is only
// ever one timer, however many campaigns are lost.
func (c *Coordinator) campaignIn(d time.Duration) {
	c.timer++
	timer := c.timer
	c.cfg.Loop.After(d, func() {
		if timer == c.timer {
			c.campaign()
		}
	})
}

// depose ends a leadership and everything it has in progress. It leaves the election key alone,
// since the key may belong to another coordinator by now.
func (c *Coordinator) depose() {
	if c.lead == nil {
		return
	}
	c.lead.stop()
	c.lead = nil
	if !c.stopped {
		c.campaignIn(retryDelay)
	}
}

// resign leaves the work to a node with a better network (C11).
func (c *Coordinator) resign() {
	if now := c.cfg.Loop.Now(); now >= c.stayUntil {
		c.abstainUntil, c.stayUntil = now.Add(abstainFor), now.Add(resignEvery)
		c.depose()
	}
}

func (c *Coordinator) abstains() bool { return c.cfg.Loop.Now() < c.abstainUntil }
