package node

import (
	"cmp"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/raftgroup"
)

// pursue advances the replacement of members by one step in each group that this node leads, and
// adds missing members to the metadata store.
func (o *replicaTasks) pursue() {
	for _, rep := range o.node.sorted() {
		id := rep.key.Group
		if !rep.leading() || o.busy[taskSlot{group: id}] || o.unsealed(rep) || o.reconcile(rep) {
			continue
		}
		if g, known := o.record(id); known && g.Joining() {
			o.replace(g, rep.group)
			continue
		}
		switch g, known := o.groups[id]; {
		case known && len(g.Surplus) > 0 && !g.Ended:
			o.shrink(g, rep)
		case known && g.Unused != 0 && !g.Ended:
			o.end(rep, g.Unused)
		}
	}
}

// replace carries out one order. Once the new replica has been created, the group admits it, and
// the outcome is written to the catalog. If the order was given up, the group undoes it.
func (o *replicaTasks) replace(g meta.GroupMeta, group *raftgroup.Group) {
	order := raftgroup.MemberTask{Base: cmp.Or(g.ConfVersion, raftgroup.InitialIndex)}
	var joining meta.ReplicaMeta
	created := true
	for _, r := range g.Replicas {
		switch {
		case r.Joining:
			joining, order.GivenUp, created = r, r.GivenUp, created && r.Created
			order.Add = append(order.Add, raftgroup.Member{Replica: r.Replica, Node: r.Node, Disk: r.Disk})
		case r.Leaving:
			order.Remove = append(order.Remove, r.Replica)
		}
	}
	if !created && !joining.GivenUp {
		return
	}
	state := group.Pursue(order)
	if state == raftgroup.TaskOpen {
		return
	}
	n, now := o.node, o.membership(group)
	if state == raftgroup.TaskDone {
		n.cfg.Log.Info("a group has a new replica", "group", g.ID, "replica", joining.Replica)
	} else {
		n.cfg.Log.Info("a new replica was given up", "group", g.ID, "replica", joining.Replica)
	}
	o.notify(taskSlot{group: g.ID}, func() error {
		return meta.EndReplacement(n.ctx, n.cfg.Meta, g.ID, joining.Replica, now)
	}, func() {})
}
