package node

import (
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
)

// end marks rep's group as ended in the catalog. The caller has found that rep leads the group, and
// that the catalog lists the group as unused. The group must also prove to be empty, because a catalog that was
// restored from a backup may lack volumes that the group has (S8). The nodes then remove the group's replicas
// (see replicaTasks.clear).
func (o *replicaTasks) end(rep *replica, unused meta.Revision) {
	if !rep.empty() || !o.node.tier.Vacated(rep) {
		return
	}
	n, at := o.node, taskSlot{group: rep.key.Group}
	o.busy[at] = true
	rep.ReadIndex(func(leads bool) {
		delete(o.busy, at)
		if leads && rep.group != nil && !n.stopping && rep.empty() && n.tier.Vacated(rep) {
			o.notify(at, func() error { return meta.EndGroup(n.ctx, n.cfg.Meta, at.group, unused) }, func() {})
		}
	})
}

// empty reports whether the replica's group has no volume left, and no data in the object store. If
// the group ended while it had data there, nobody would ever delete that data.
func (rep *replica) empty() bool {
	empty := true
	rep.state.EachVolume(func(v *wire.VolumeRecord) {
		empty = empty && v.Tombstone && rep.state.ColdUsage(v.Volume) == 0
	})
	return empty
}

// clear removes this node's replicas of a group that has ended.
func (o *replicaTasks) clear(g meta.GroupMeta) {
	n := o.node
	for _, r := range g.Replicas {
		if d := n.diskOf(r.Disk); r.Node == n.cfg.ID && d != nil && d.usable() && !o.busy[taskSlot{g.ID, d.id}] {
			o.remove(d, g, r)
		}
	}
}
