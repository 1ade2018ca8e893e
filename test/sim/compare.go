package sim

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node"
	"firn.io/firn/cluster/raftgroup"
	"firn.io/firn/internal/block"
)

// compare waits until all replicas have applied the same entries. It then checks that they have the same
// content, that this content is marked live on their disks, and that all other blocks have been freed.
func (c *Cluster) compare(r *Report) error {
	if !c.runUntil(settleLimit, c.settled) {
		return fmt.Errorf("progress: the replicas do not come together within %v\n%s", settleLimit, c.state())
	}
	first := map[block.GroupID]node.Digest{}
	for _, s := range c.nodes {
		digests, err := s.node.Digests()
		if err != nil {
			return fmt.Errorf("%s: digest: %w", nodeName(s.id), err)
		}
		for _, d := range digests {
			if s == c.victim && s.halted(d.Group) {
				continue
			}
			other, known := first[d.Group]
			if !known {
				first[d.Group] = d
				continue
			}
			r.Digests++
			if other != d {
				return fmt.Errorf("digests: group %d shows %016x at %v on %s, and %016x at %v elsewhere", d.Group,
					d.Sum, d.Applied, nodeName(s.id), other.Sum, other.Applied)
			}
		}
	}
	// Checkpoints and the reaper free what was overwritten or hidden.
	var readable, live int64
	var err error
	let := func() bool {
		readable, live, err = c.live()
		return err != nil || readable == live
	}
	for range int(settleLimit / time.Second) {
		if let() {
			break
		}
		c.runFor(time.Second)
	}
	r.Readable, r.Live = readable, live
	// A restore may bring back a group whose end had reached most nodes. The last replica frees nothing without a
	// leader, and stays, since it cannot be told from the survivor of a disaster.
	stranded := c.restored && slices.ContainsFunc(c.groupsNow(), func(g meta.GroupMeta) bool {
		well, _ := g.Well()
		return !g.Ended && g.Leaderless() && well > 0
	})
	if err == nil && readable != live && !stranded {
		err = fmt.Errorf("live bits: %d blocks are live and only %d can be read, %v after the last write\n%s",
			live, readable, settleLimit, c.state())
	}
	if err != nil {
		return err
	}
	for _, s := range c.nodes {
		if s == c.victim && s.rotten {
			continue
		}
		read, err := s.node.CheckBlocks(c.chunks())
		if err != nil {
			return fmt.Errorf("blocks: %s: %w", nodeName(s.id), err)
		}
		r.Read += read
	}
	if err = c.awaitObjects(); err == nil || !c.restored {
		return err
	}
	// Restored metadata may lack the last claim on the store. The cluster then suspects that a copy of it uses
	// the store (T9), and deletes no objects until an operator runs "firn tier claim". Until then it does not
	// finish interrupted deletions either, so do what the operator would do. The claim cannot hide a real loss:
	// an object that is in use keeps its record, so the check still fails if that object is missing.
	c.logf("the operator claims the object store: %v", err)
	if err := meta.OwnStore(c.ctx, c.Meta.Client()); err != nil {
		return err
	}
	return c.awaitObjects()
}

// awaitObjects waits until checkObjects passes. The check can fail for a while: an object may already be
// deleted before the entry that removes its record has been applied.
func (c *Cluster) awaitObjects() error {
	err := c.checkObjects()
	for i := 0; i < int(settleLimit/time.Second) && err != nil; i++ {
		c.runFor(time.Second)
		err = c.checkObjects()
	}
	return err
}

// groupsNow returns the groups in the metadata store.
func (c *Cluster) groupsNow() []meta.GroupMeta {
	gs, err := meta.ListGroups(c.ctx, c.Meta.Client())
	if err != nil {
		c.fail(err)
	}
	return gs
}

// lists reports whether the group exists in the metadata store.
func (c *Cluster) lists(id block.GroupID) bool {
	return slices.ContainsFunc(c.groupsNow(), func(g meta.GroupMeta) bool { return g.ID == id })
}

// live returns the numbers of readable and of live blocks, summed over all nodes. It checks that
// everything readable is live.
func (c *Cluster) live() (readable, live int64, err error) {
	chunks := c.chunks()
	for _, s := range c.nodes {
		r, l, err := s.node.CheckLive(chunks)
		if err != nil {
			return 0, 0, fmt.Errorf("live bits: %s: %w", nodeName(s.id), err)
		}
		readable, live = readable+r, live+l
	}
	return readable, live, nil
}

// chunks returns an upper bound for the number of chunks of a volume.
func (c *Cluster) chunks() block.Chunk {
	return block.Chunk(max(largestVolume, c.opt.VolumeBytes) / block.ChunkBytes)
}

// settled reports whether all nodes are up and all replicas of each group have
// applied the same entries.
func (c *Cluster) settled() bool {
	applied := map[block.GroupID]uint64{}
	for _, s := range c.nodes {
		if !s.running() || !s.node.Ready() {
			return false
		}
		for _, r := range s.node.Status().Replicas {
			if s == c.victim && r.Failed != "" {
				continue
			}
			if !r.Open && r.Failed == "" && r.LogLast == raftgroup.InitialIndex && !c.lists(r.Group) {
				continue // an unused replica of a group that an etcd restore has erased
			}
			if !r.Open || r.Failed != "" {
				return false
			}
			if was, known := applied[r.Group]; known && was != r.Applied {
				return false
			}
			applied[r.Group] = r.Applied
		}
	}
	return true
}

// halted reports whether a replica has stopped after a failure.
func (s *storage) halted(g block.GroupID) bool {
	for _, r := range s.node.Status().Replicas {
		if r.Group == g {
			return r.Failed != ""
		}
	}
	return false
}

// state describes the cluster, for a run that makes no progress.
func (c *Cluster) state() string {
	var b strings.Builder
	for _, g := range c.groupsNow() {
		fmt.Fprintf(&b, "the metadata store has %+v\n", g)
	}
	for _, s := range c.nodes {
		if !s.running() {
			fmt.Fprintf(&b, "%s is down\n", nodeName(s.id))
			continue
		}
		st := s.node.Status()
		fmt.Fprintf(&b, "%s: registered %v, lease %v, counters %+v\n",
			nodeName(s.id), st.Registered, st.Lease, st.Counters)
		for _, d := range st.Disks {
			fmt.Fprintf(&b, "  disk %+v\n", d)
		}
		for _, r := range st.Replicas {
			fmt.Fprintf(&b,
				"  group %d replica %d: open %v %s, leads %v, leader %d, term %d, applied %d of %d, durable %d, log %d..%d\n",
				r.Group, r.Replica, r.Open, r.Failed, r.Leading, r.Leader, r.Term, r.Applied, r.Committed,
				r.DurablyApplied, r.LogFirst, r.LogLast)
		}
	}
	return b.String()
}
