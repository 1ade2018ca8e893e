package control

import (
	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// wantedReplicas maps each group to the number of replicas that its volumes ask for.
func wantedReplicas(volumes []*api.Volume) map[block.GroupID]int {
	wanted := map[block.GroupID]int{}
	for _, v := range volumes {
		for _, g := range v.Groups {
			wanted[block.GroupID(g)] = max(wanted[block.GroupID(g)], int(v.Replicas))
		}
	}
	return wanted
}

// backlogOf totals the replica copies that are still needed to drain disks and to add replicas. It
// returns nil if there are none.
func backlogOf(groups []meta.GroupMeta, wanted map[block.GroupID]int, nodes []*api.Node,
	repairs []*api.Repair) *api.Backlog {
	draining, average := map[string]bool{}, map[block.NodeID]int64{}
	for _, n := range nodes {
		for _, d := range n.Disks {
			draining[d.Id] = d.Draining
			average[block.NodeID(n.Id)] += d.LiveBytes / int64(max(1, n.Replicas+n.RetiredReplicas))
		}
	}
	b := &api.Backlog{}
	size := map[uint64]int64{} // of one replica, by group
	for _, g := range groups {
		members, copies := 0, 0
		for _, r := range g.Replicas {
			if r.Joining {
				continue
			}
			members++
			size[uint64(g.ID)] = max(size[uint64(g.ID)], average[r.Node])
			if draining[r.Disk.String()] {
				copies++
			}
		}
		copies += max(0, wanted[g.ID]-members)
		b.Replicas += uint32(copies)
		b.Bytes += int64(copies) * size[uint64(g.ID)]
	}
	if b.Replicas == 0 {
		return nil
	}
	rate := int64(0) // bytes per second
	for _, r := range repairs {
		if r.TotalBytes == 0 || r.Reason != api.RepairDrain && r.Reason != api.RepairAdded {
			continue
		}
		left := max(0, r.TotalBytes-r.Bytes)
		b.Bytes = max(0, b.Bytes-size[r.Group]) + left
		if r.LeftSeconds > 0 {
			rate += left / int64(r.LeftSeconds)
		}
	}
	if rate > 0 {
		b.LeftSeconds = uint32((b.Bytes + rate - 1) / rate)
	}
	return b
}
