package node

import (
	"slices"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// catalogFollower follows the volumes in etcd and compares them with the records of the
// groups that this node leads. If a restored etcd lacks a volume or has an older version of it,
// this type corrects etcd from those records (S8). If etcd brings back a volume that a
// group knows as deleted, the volume is deleted again. A group learns of a volume only after
// etcd has it, so any other difference is damage (D3).
type catalogFollower struct {
	node       *Node
	watchCache *meta.WatchCache
	known      map[block.VolumeID]mirroredVolume
	// policies holds the volumes whose policy is not the default.
	policies map[block.VolumeID]volumePolicy
	// trash holds the volumes that are in the trash or being deleted.
	trash map[block.VolumeID]bool
	// pinned holds the volumes that clones with meta.TierNever read from. It is nil after a change.
	pinned map[block.VolumeID]bool
	after  block.GroupID // the sweep continues after this group
	busy   map[block.VolumeID]bool
	logged map[block.VolumeID]string // the last problem that was logged for each volume
}

// mirroredVolume is a volume whose Spans are replaced by their digest.
type mirroredVolume struct {
	meta.VolumeMeta
	spans uint64
}

const (
	// sweepTicks is how many upkeep ticks it takes to check all groups that this node leads.
	sweepTicks = 10
	// maxReconciling bounds the volumes that are reconciled at once.
	maxReconciling = 16
)

func newCatalog(n *Node) *catalogFollower {
	return &catalogFollower{node: n, known: make(map[block.VolumeID]mirroredVolume),
		policies: make(map[block.VolumeID]volumePolicy),
		trash:    make(map[block.VolumeID]bool), busy: make(map[block.VolumeID]bool),
		logged: make(map[block.VolumeID]string)}
}

// volumePolicy holds the settings of a volume that concern nodes.
type volumePolicy struct {
	quota     int64         // bytes; 0: none
	coldAfter time.Duration // 0: Config.ColdAfter
}

func policyOf(v *meta.VolumeMeta) volumePolicy {
	p := volumePolicy{quota: v.QuotaBytes, coldAfter: time.Duration(v.TierAfter) * time.Second}
	if v.TierAfter == meta.TierNever {
		p.coldAfter = NeverCold
	}
	return p
}

// policy returns the policy of a volume: the current one from etcd. Until etcd has
// been reached, it returns the policy that the group recorded at the last Fence (S8).
func (c *catalogFollower) policy(rep *replica, v block.VolumeID) volumePolicy {
	if c.watchCache != nil && c.watchCache.Ready() {
		return c.policies[v]
	}
	return rep.known(v).policy
}

// staysHot reports whether a clone that is never to become cold reads from the volume, or whether that is not
// known yet.
func (c *catalogFollower) staysHot(v block.VolumeID) bool {
	if c.watchCache == nil || !c.watchCache.Ready() {
		return true
	}
	if c.pinned == nil {
		c.pinned = make(map[block.VolumeID]bool)
		for id, p := range c.policies {
			clone := c.known[id]
			if p.coldAfter != NeverCold || clone.State == meta.Deleting {
				continue
			}
			for ; clone.Parent != nil && !c.pinned[clone.Parent.Volume]; clone = c.known[clone.Parent.Volume] {
				c.pinned[clone.Parent.Volume] = true
			}
		}
	}
	return c.pinned[v]
}

// changed handles a change in the mirror of volumes.
func (c *catalogFollower) changed(kv meta.KV) {
	id, err := meta.ParseVolumeKey(kv.Key)
	if err != nil {
		return
	}
	v, err := meta.DecodeVolume(kv)
	delete(c.policies, id)
	delete(c.trash, id)
	c.pinned = nil
	if kv.Exists() && err == nil && (v.Trash != nil || v.State == meta.Deleting) {
		c.trash[id] = true
	}
	if p := policyOf(&v); kv.Exists() && err == nil && p != (volumePolicy{}) {
		c.policies[id] = p
	}
	switch {
	case !kv.Exists():
		delete(c.known, id)
	case err == nil:
		spans := v.LayoutSum()
		v.Spans = nil
		c.known[id] = mirroredVolume{v, spans}
	default:
		// Undecodable: it is not corrected, keeps all its replicas, and stays on the disks (D1).
		c.known[id] = mirroredVolume{VolumeMeta: meta.VolumeMeta{State: meta.Deleting, Replicas: meta.MaxReplicas}}
		c.policies[id] = volumePolicy{coldAfter: NeverCold}
	}
}

// sweep checks the next few groups that this node leads.
func (c *catalogFollower) sweep() {
	n := c.node
	if !c.watchCache.Ready() {
		return
	}
	var led []*replica
	for _, rep := range n.sorted() {
		if rep.leading() && rep.group.Current() {
			led = append(led, rep)
		}
	}
	from := slices.IndexFunc(led, func(rep *replica) bool { return rep.key.Group > c.after })
	if from < 0 {
		from = 0
	}
	for _, rep := range led[from:min(len(led), from+len(led)/sweepTicks+1)] {
		c.after = rep.key.Group
		rep.state.EachVolume(func(rec *wire.VolumeRecord) {
			if r := c.record(rep, rec); !c.agrees(rep, rec.Volume, &r) {
				c.reconcile(rep, rec.Volume)
			}
		})
	}
}

func (c *catalogFollower) record(rep *replica, rec *wire.VolumeRecord) meta.VolumeRecord {
	return meta.VolumeRecord{
		Group:      rep.key.Group,
		Epoch:      rec.Epoch,
		Nonce:      rec.Nonce,
		Generation: rec.Generation,
		SizeBytes:  rec.Size,
		ReadOnly:   rec.ReadOnly,
		Settings:   rec.Settings,
		Layout:     rep.Layout(rec.Volume),
		Tombstone:  rec.Tombstone,
		Value:      rec.VolumeValue,
	}
}

func (c *catalogFollower) agrees(rep *replica, id block.VolumeID, r *meta.VolumeRecord) bool {
	v, known := c.known[id]
	if !known {
		return r.Agrees(nil)
	}
	if v.Layout == r.Layout && v.State == meta.Ready && v.spans != rep.known(id).spans {
		whole, _ := meta.DecodeVolume(c.watchCache.Get(meta.VolumeKey(id)))
		v.Spans = whole.Spans
	}
	return r.Agrees(&v.VolumeMeta)
}

// reconcile corrects a volume in the catalog from the group's record. It first has a majority confirm that this node
// still leads the group. Without that check, a deposed leader could bring back a volume that has since been deleted.
func (c *catalogFollower) reconcile(rep *replica, id block.VolumeID) {
	n := c.node
	if c.busy[id] || len(c.busy) >= maxReconciling {
		return
	}
	c.busy[id] = true
	rep.ReadIndex(func(ok bool) {
		rec, has := rep.state.Record(id)
		r := c.record(rep, &rec)
		r.Kept = rep.state.Views(id)
		if !ok || !has || n.stopping || c.agrees(rep, id, &r) {
			delete(c.busy, id)
			return
		}
		var corrected bool
		var err error
		n.loop.Do(loop.Meta, func() { corrected, err = meta.ReconcileVolume(n.ctx, n.cfg.Meta, id, r) }, func() {
			// Wait until the mirror has received what was written.
			n.loop.After(metaRetry, func() { delete(c.busy, id) })
			if corrected {
				n.counters.Reconciled++
			}
			if corrected || err != nil { // otherwise only the mirror was behind
				c.logOnce(rep.key.Group, id, r.Tombstone, err)
			}
		})
	})
}

// logOnce logs the outcome for a volume. It does not repeat the same error.
func (c *catalogFollower) logOnce(g block.GroupID, id block.VolumeID, deleted bool, err error) {
	n := c.node
	switch {
	case err != nil && c.logged[id] == err.Error() || n.stopping:
	case err != nil:
		c.logged[id] = err.Error()
		n.cfg.Log.Warn("cannot correct a volume in the catalog", "uuid", id, "group", g, "err", err)
	case deleted:
		n.cfg.Log.Warn("the catalog had a deleted volume again, which is deleted once more; was etcd restored from a backup?",
			"uuid", id, "group", g)
	default:
		delete(c.logged, id)
		n.cfg.Log.Warn("the catalog had no record of a volume, or an old one, and is corrected; was etcd restored from a backup?",
			"uuid", id, "group", g)
	}
}
