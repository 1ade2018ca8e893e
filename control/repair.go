package control

import (
	"slices"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
)

// repairsOf returns the replicas that are being created or filled. It combines the orders in etcd
// with the copies that nodes report.
func repairsOf(groups []meta.GroupMeta, nodes []*api.Node,
	copies map[uint32][]wire.CopyHealth) (out []*api.Repair) {
	type key struct {
		group   uint64
		replica uint64
	}
	known := map[key]*api.Repair{}
	for _, g := range groups {
		var left meta.ReplicaMeta
		for _, r := range g.Replicas {
			if r.Leaving {
				left = r
			}
		}
		for _, r := range g.Replicas {
			if !r.Joining {
				continue
			}
			v := &api.Repair{Group: uint64(g.ID), Replica: uint64(r.Replica), Node: uint32(r.Node),
				Replaces: uint64(left.Replica), ReplacesNode: uint32(left.Node), Added: left.Replica == 0,
				Reason: reasonOf(left, nodes)}
			if left.Balance && inZoneOf(g, left, nodes) > inZoneOf(g, r, nodes) {
				v.Reason = api.RepairZone
			}
			switch {
			case r.GivenUp:
				v.State = api.RepairGivenUp
			case r.Created:
				v.State = api.RepairJoining
			default:
				v.State = api.RepairOrdered
			}
			known[key{v.Group, v.Replica}] = v
			out = append(out, v)
		}
	}
	for _, g := range groups { // ordered by group
		for _, r := range g.Replicas {
			for _, c := range copies[uint32(r.Node)] {
				if c.Group != g.ID || c.Replica != r.Replica {
					continue
				}
				v := known[key{uint64(c.Group), uint64(c.Replica)}]
				if v == nil {
					v = &api.Repair{Group: uint64(c.Group), Replica: uint64(c.Replica), Node: uint32(r.Node),
						Reason: api.RepairBehind}
					out = append(out, v)
				}
				takeCopy(v, &c)
			}
		}
	}
	return out
}

// reasonOf returns why a new replica is being made. The parameter "left" is the replica that it replaces;
// left.Replica is 0 if the new replica is an additional one.
func reasonOf(left meta.ReplicaMeta, nodes []*api.Node) string {
	switch {
	case left.Replica == 0:
		return api.RepairAdded
	case left.Balance:
		return api.RepairBalance
	}
	for _, n := range nodes {
		if n.Id == uint32(left.Node) && slices.ContainsFunc(n.Disks,
			func(d *api.Disk) bool { return d.Id == left.Disk.String() && d.Draining }) {
			return api.RepairDrain
		}
	}
	return api.RepairLost
}

// inZoneOf counts the group's replicas in the zone of r, including r.
func inZoneOf(g meta.GroupMeta, r meta.ReplicaMeta, nodes []*api.Node) (n int) {
	zones := map[uint32]string{}
	for _, node := range nodes {
		zones[node.Id] = node.Zone
	}
	for _, o := range g.Replicas {
		if zones[uint32(o.Node)] == zones[uint32(r.Node)] {
			n++
		}
	}
	return n
}

func takeCopy(v *api.Repair, c *wire.CopyHealth) {
	if v.State == api.RepairGivenUp {
		return
	}
	v.State = api.RepairWaiting
	if c.From != 0 {
		v.State = api.RepairCopying
	}
	v.FromNode, v.DoneChunks, v.TotalChunks = uint32(c.From), c.Done, c.Total
	v.Bytes, v.TotalBytes, v.LeftSeconds = c.Bytes, c.TotalBytes, c.LeftSeconds
}
