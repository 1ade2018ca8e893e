package node

import (
	"slices"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
	"firn.io/firn/internal/loop"
)

// metaRetry is the pause after a failed call to the metadata store.
const metaRetry = time.Second

// nodeRegistration keeps this node's entry in the metadata store up to date: that it is alive, its
// address and its disks. It runs for each new lease, and when a disk fails, hangs or recovers from
// hanging, and retries until it succeeds (L8).
type nodeRegistration struct {
	node    *Node
	lease   meta.LeaseID
	done    bool
	busy    bool
	redo    bool
	problem error // why the last attempt failed
}

// granted handles a new lease from the session.
func (r *nodeRegistration) granted(lease meta.LeaseID) {
	r.lease = lease
	r.update()
}

// Advertise registers another address and zone, as when a single server gets others. It is called on the Loop.
func (n *Node) Advertise(addr, zone string) {
	n.addr, n.cfg.Zone = addr, zone
	n.register.update()
}

// highestGroup returns the highest id of all groups of which this node holds a replica.
func (n *Node) highestGroup() (id block.GroupID) {
	for _, d := range n.disks {
		if d.failed != nil {
			continue
		}
		for _, key := range d.known() {
			id = max(id, key.Group)
		}
	}
	return id
}

// counted handles a change of the counter of group ids. A store restored from a backup could give
// out ids of groups that this node already holds, so the node registers again, which raises the counter.
func (r *nodeRegistration) counted(kv meta.KV) {
	if last, err := meta.DecodeCounter(kv); err == nil && last < uint64(r.node.highestGroup()) {
		r.update()
	}
}

// stands handles a change of a node's entry in the catalog. If the entry of this node has become
// wrong, for example because etcd was restored, the node registers again.
func (r *nodeRegistration) stands(kv meta.KV) {
	n := r.node
	if kv.Key != meta.NodeKey(n.cfg.ID) || !r.done {
		return
	}
	nm, err := meta.DecodeNode(kv)
	if err != nil && kv.Exists() {
		return
	}
	if nm.Addr != n.addr || nm.Zone != n.cfg.Zone || nm.Level != feature.CurrentGroupLevel() ||
		n.tier.StoreID() != (block.StoreID{}) && nm.Store != n.tier.StoreID() ||
		slices.ContainsFunc(n.disks, func(d *disk) bool { return !d.absent && !d.registered(nm) }) {
		r.update()
	}
}

// registered reports whether nm has the current state of the disk.
func (d *disk) registered(nm meta.NodeMeta) bool {
	return slices.ContainsFunc(nm.Disks, func(dm meta.DiskMeta) bool {
		return dm.ID == d.id && dm.Absent == d.hang.out && dm.Suspended == d.suspension.on &&
			(dm.Failed || d.failed == nil)
	})
}

func (r *nodeRegistration) update() {
	n := r.node
	if r.lease == 0 || n.stopping {
		return
	}
	if r.busy {
		r.redo = true
		return
	}
	r.busy, r.redo = true, false
	reg := meta.Registration{Node: meta.NodeMeta{
		ID:    n.cfg.ID,
		Addr:  n.addr,
		Zone:  n.cfg.Zone,
		Level: feature.CurrentGroupLevel(),
		Store: n.tier.StoreID(),
	}, Incarnation: n.cfg.Incarnation, Boot: n.cfg.Boot, Credentials: n.cfg.Credentials}
	for _, d := range n.disks {
		if d.absent {
			continue // the catalog keeps its last entry for the disk
		}
		reg.Node.Disks = append(reg.Node.Disks,
			meta.DiskMeta{ID: d.id, CapacityBytes: d.size(), Failed: d.failed != nil, Absent: d.hang.out,
				Suspended: d.suspension.on})
	}
	reg.HighestGroup = n.highestGroup()
	lease := r.lease
	var stands meta.NodeMeta
	var err error
	n.loop.Do(loop.Meta, func() {
		// An empty store may have replaced a lost one. It must belong to this cluster, too.
		// Otherwise the next process to start would create a new cluster, to which no disk belongs.
		if _, err = meta.InitCluster(n.ctx, n.cfg.Meta, n.cfg.Cluster); err == nil {
			stands, err = meta.RegisterNode(n.ctx, n.cfg.Meta, reg, lease)
		}
	}, func() {
		r.busy = false
		if n.stopping {
			return
		}
		if err != nil {
			if r.problem == nil || r.problem.Error() != err.Error() {
				n.cfg.Log.Warn("cannot register the node; it is tried until it works", "err", err)
			}
			r.problem = err
			n.loop.After(metaRetry, r.update)
			return
		}
		r.problem, r.done = nil, true
		n.tier.Registered(stands.Store)
		n.tasks.synced()
		for _, dm := range stands.Disks {
			if d := n.diskOf(dm.ID); d != nil && dm.Failed && d.failed == nil {
				d.fail(block.Errorf(block.Unavailable, "the metadata store holds disk %v as failed: replace it", d.id))
			}
		}
		if r.redo || r.lease != lease {
			r.update()
		}
	})
}
