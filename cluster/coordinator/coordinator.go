// Package coordinator gives volumes their groups, creates and repairs groups, and carries out
// deletions. Every storage node runs a candidate on its loop, and one of them is elected.
//
// The coordinator keeps no state that it could not rebuild. It only moves the catalog one step at a
// time, and each step is one transaction. So it may crash at any point, and the next coordinator
// continues from there. It plans on a mirror of the catalog, which may be old. Each transaction
// therefore compares what it changes, and also checks that the election key is still this
// coordinator's own (C2). A coordinator that was paused or cut off, and deposed without knowing it,
// changes nothing.
//
//	Creating --(groups missing)--> CreateGroups --(nodes acknowledge)--> spans, Ready
//	Ready, WantBytes above the spans --> the same, spans appended, still Ready
//	a replica is lost, damaged, on a failed disk, on a disk missing from its node,
//	or on a node that is away for too long
//	  --> a new replica ordered --(its group's leader)--> member in its place
//	a volume wants more replicas than its group has --> all that are missing ordered --> the same
//	a replica is on a disk or node that is being drained --> the same as for a lost one
//	nothing of that is left, and a disk is much fuller than another --> the same, one move a disk
//	the new one is gone too, or the old one returns before the new one is created
//	  --> order given up --(its group's leader)--> members as before; the next order follows
//	Deleting --> CmdDelete in every group --> the volume's key removed
//	a snapshot is to be removed, or its owner died --> CmdDrop in every group --> its entry removed
//	a group is used by no volume --> marked --(its leader finds it empty)--> ended --(nodes)--> gone
//
// Steps outside the catalog (CmdDelete, CmdDrop) are idempotent. They happen only for volumes in
// state Deleting and snapshots in state SnapshotRemoving. These states end with the removal, unless
// a restored store learns of a clone first.
package coordinator

import (
	"context"
	"log/slog"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// DefaultMaxGroupsPerDisk bounds the replicas that new volumes put on a disk.
const DefaultMaxGroupsPerDisk = 100

// DefaultAbsentAfter is how long the coordinator waits for a disk that its node started without.
const DefaultAbsentAfter = time.Minute

// DefaultUnusedAfter is how long an unused group is kept.
const DefaultUnusedAfter = time.Minute

// DefaultMeasureEvery is how often the coordinator asks all nodes how full they are.
const DefaultMeasureEvery = 10 * time.Second

const (
	// retryDelay is the pause after a failed step.
	retryDelay = 500 * time.Millisecond
	// hintPatience is how long to wait until the mirrors of the catalog show the result of a step.
	hintPatience = 2 * time.Second
	// settleTime is how long a coordinator waits before it assigns groups to volumes, after its
	// election or after the store was restored from a backup. It does not wait if there are no groups
	// yet. Meanwhile the groups' leaders add the missing records to the store. Otherwise a volume that
	// got its groups after the backup would get different ones.
	settleTime = 8 * time.Second
	// relistEvery is the interval of full lists, in case a watch misses something.
	relistEvery = 5 * time.Minute
	// maxDeletes bounds how many groups work on deletions at once.
	maxDeletes = 16
	// deletePatience is how long a group may take to answer before another group gets its turn. It
	// is longer than an election.
	deletePatience = 8 * time.Second
)

// Deleter deletes volumes and snapshots in their groups. The node or command that runs the
// coordinator provides it, using cluster.Client.
type Deleter interface {
	// DeleteInGroup proposes CmdDelete for the volume, at v.Epoch, in group g. It is called on the
	// coordinator's loop. It calls done on that loop, once, when apply has answered or with an
	// error; the coordinator then retries. ctx ends when the coordinator stops or is deposed.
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
	// Gauge may be nil. Then no replica moves only to even out the disks.
	Gauge Gauge
	// MaxGroupsPerDisk bounds the replicas that new volumes put on a disk; 0 means
	// DefaultMaxGroupsPerDisk.
	MaxGroupsPerDisk int
	// AbsentAfter is how long a disk may be missing from a running node before its replicas are
	// replaced. If a node is away for as long, its new replicas that are not members yet are
	// created elsewhere. 0 means DefaultAbsentAfter.
	AbsentAfter time.Duration
	// ReplaceAfter is how long a node may be away before its replicas are replaced. 0 means never:
	// the node is expected back.
	ReplaceAfter time.Duration
	// UnusedAfter is how long a group must be unused before it is removed. Until then, a new volume can
	// reuse it. 0 means DefaultUnusedAfter.
	UnusedAfter time.Duration
	// MeasureEvery is how often the coordinator asks all nodes how full they are. A disk begins at most
	// one move in that time. 0 means DefaultMeasureEvery.
	MeasureEvery time.Duration
	// Log may be nil.
	Log *slog.Logger
}

// Coordinator is a candidate and, while elected, the coordinator. All methods are called on the
// loop.
type Coordinator struct {
	cfg     Config
	ctx     context.Context // from Start to Stop
	cancel  context.CancelFunc
	session *meta.Session
	// election follows the election key, so that the candidate can campaign as soon as the key is
	// gone.
	election    *meta.Mirror
	nonce       uint64 // of the current campaign
	campaigning bool
	timer       uint64 // the latest timer set by campaignIn
	stopped     bool

	lead *leadership // nil unless this candidate is elected

	ordered, givenUp uint64
}

// Status is a snapshot of a candidate.
type Status struct {
	// Leading is the result of Coordinator.Leading. The numbers of groups are known only if it is
	// true.
	Leading bool
	// Groups is the number of groups. Degraded counts the groups that are still being created, or have
	// a member that is not on a running node with a working disk. Stuck counts the groups that are in
	// use and lack a majority of working members.
	Groups, Degraded, Stuck int
	// Ordered and GivenUp count the replacements that this candidate has ordered and given up since
	// it started.
	Ordered, GivenUp uint64
}

// Status returns a snapshot of the candidate.
func (c *Coordinator) Status() Status {
	s := Status{Leading: c.Leading(), Ordered: c.ordered, GivenUp: c.givenUp}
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
	c.election = meta.NewMirror(cfg.Loop, cfg.Store, meta.ElectionKey, func(kv meta.KV) {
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

// Leading reports whether this candidate believes that it is elected. It is for people and tests,
// since another one may be elected at the same time.
func (c *Coordinator) Leading() bool { return c.lead != nil }

// Stop ends the candidacy and frees the election for others at once. It calls done when the store
// has answered or failed to.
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
// and after a while, since a watch may be late.
func (c *Coordinator) campaign() {
	lease := c.session.Lease()
	if c.stopped || c.campaigning || c.lead != nil || lease == 0 {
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
// since that may belong to another coordinator.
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
