package node

import (
	"cmp"
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/raftgroup"
	"firn.io/firn/cluster/wire"
)

// shrink carries out the order to remove members of a group that this node leads.
// replicaTasks.reconcile reports the outcome. The order is cancelled if a volume in the group needs
// those members.
func (o *replicaTasks) shrink(g meta.GroupMeta, rep *replica) {
	n := o.node
	if !n.catalog.watchCache.Ready() || !rep.group.Current() {
		return
	}
	base := cmp.Or(g.ConfVersion, raftgroup.InitialIndex)
	if rep.group.Conf().Index != base {
		return
	}
	staying, needed := g.Members()-len(g.Surplus), false
	rep.state.EachVolume(func(rec *wire.VolumeRecord) {
		v, known := n.catalog.known[rec.Volume] // a restored etcd may lack it yet
		needed = needed || !rec.Tombstone && (!known || v.Replicas > staying)
	})
	lost := func(r meta.ReplicaMeta) bool { return r.Dead() && !slices.Contains(g.Surplus, r.Replica) }
	if needed || slices.ContainsFunc(g.Replicas, lost) {
		o.notify(taskSlot{group: g.ID}, func() error {
			return meta.CancelShrink(n.ctx, n.cfg.Meta, g.ID,
				g.ConfVersion)
		},
			func() {})
		return
	}
	// Several replicas mend one another later. A surplus leader first hands over to the one that stays.
	if staying > 1 || slices.Contains(g.Surplus, rep.key.Replica) || rep.audited() {
		rep.group.PursueShrink(base, g.Surplus)
	}
}

// unsealed reports whether a group has shrunk, and the catalog must not learn of that yet: the removed members
// would delete their data while the others may still need their votes (raftgroup.Group.Seal).
func (o *replicaTasks) unsealed(rep *replica) bool {
	g, known := o.record(rep.key.Group)
	conf := rep.group.Conf()
	return known && len(conf.Members) < g.Members() && conf.Index > g.ConfVersion && !rep.group.Seal()
}
