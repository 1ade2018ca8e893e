package control

import (
	"context"
	"slices"
	"sync"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/leaders"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/control/health"
	"firn.io/firn/internal/block"
)

// nodeReports holds what the nodes report about themselves.
type nodeReports struct {
	served health.Replicas
	copies map[uint32][]wire.CopyHealth
	// used is the number of bytes that each volume occupies in the groups whose leaders have reported usage.
	// led is the set of those groups.
	used    map[block.VolumeID]int64
	led     map[block.GroupID]bool
	cold    coldData
	scrubs  []*api.DiskScrub
	reports []health.NodeReport
}

// addHealth asks the nodes for their health, and adds the answers to the nodes' disks. A node that
// answers counts as alive even without a lease, since etcd may have been unavailable. If there is an
// order to move a volume's data or to check the object store, addHealth sends it to the nodes too.
func (s *Server) addHealth(ctx context.Context, nodes []*api.Node, order wire.TierRequest) nodeReports {
	w := nodeReports{served: health.NewReplicas(), copies: map[uint32][]wire.CopyHealth{},
		used: map[block.VolumeID]int64{}, led: map[block.GroupID]bool{}}
	ids := make([]block.NodeID, len(nodes))
	for i, n := range nodes {
		ids[i] = block.NodeID(n.Id)
	}
	var tiers []nodeResponse[wire.TierReport]
	var answers []nodeResponse[wire.NodeHealth]
	var standings []nodeResponse[leaders.Standing]
	for pause := firstHandoverPause; ; pause *= 2 {
		var asked sync.WaitGroup
		asked.Go(func() { w.scrubs = s.briefScrubs(ctx, ids) })
		asked.Go(func() { tiers = s.queryTiers(ctx, ids, order) })
		asked.Go(func() { standings = queryAll(ctx, s, ids, s.catalog.client.NodeStanding) })
		answers = s.queryNodes(ctx, ids)
		asked.Wait()
		// An order is not repeated here, since that would begin a recall that another node has refused.
		if pause > lastHandoverPause || order != (wire.TierRequest{}) || ctx.Err() != nil ||
			!amidHandover(answers, tiers) {
			break
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
		}
	}
	w.cold = takeTiers(nodes, tiers)
	w.cold.nameSnapshots(ctx, s.store)
	for i, a := range answers {
		n := nodes[i]
		w.reports = append(w.reports, health.NodeReport{Node: n, Leased: n.Alive, Health: &a.said, Err: a.err,
			Slow: standings[i].said.Slow})
		n.Alive = n.Alive || a.err == nil
		w.served.Reachable[ids[i]], w.served.Nodes[ids[i]] = n.Alive && !a.away, n
		if a.err == nil {
			w.take(n, &a.said)
		}
	}
	return w
}

// Nodes that were asked amid a handover are asked again, after pauses that double.
const firstHandoverPause, lastHandoverPause = 20 * time.Millisecond, 160 * time.Millisecond

// amidHandover reports whether all nodes have answered, and yet a working group has no leader among them, or two.
// Its usage would be missing then, or count twice.
func amidHandover(answers []nodeResponse[wire.NodeHealth], tiers []nodeResponse[wire.TierReport]) bool {
	leads, reports := map[block.GroupID]int{}, map[block.GroupID]int{}
	for i, a := range answers {
		if a.err != nil || tiers[i].err != nil {
			return false
		}
		for _, r := range a.said.Served {
			if r.Leads {
				leads[r.Group]++
			}
		}
		for _, g := range tiers[i].said.Led {
			reports[g]++
		}
	}
	return slices.ContainsFunc(answers, func(a nodeResponse[wire.NodeHealth]) bool {
		return slices.ContainsFunc(a.said.Served, func(r wire.ServedReplica) bool {
			return r.Follows && (leads[r.Group] != 1 || reports[r.Group] != 1)
		})
	})
}

func (w *nodeReports) take(n *api.Node, h *wire.NodeHealth) {
	takeHealth(n, h)
	w.served.AddReport(block.NodeID(n.Id), h)
	w.copies[n.Id] = h.Copies
	for _, r := range h.Served {
		if r.Leads {
			n.Leaders++
		}
		if r.Leads && len(h.Used) < wire.MaxHealthVolumes {
			w.led[r.Group] = true
		}
	}
	for _, u := range h.Used {
		w.used[u.Volume] += u.Bytes
	}
}

// addUsage sets UsedBytes of each volume for which the leaders of all its groups have reported usage.
// It also adds the volumes' cold usage.
func (w *nodeReports) addUsage(volumes ...*api.Volume) {
	for _, v := range volumes {
		id, err := block.ParseUUID(v.Id)
		known := err == nil && len(v.Groups) > 0
		for _, g := range v.Groups {
			known = known && w.led[block.GroupID(g)]
		}
		if known {
			used := w.used[block.VolumeID(id)]
			v.UsedBytes = &used
		}
		w.cold.addUsage(v)
	}
}

// takeHealth adds a node's own report to what etcd knows about the node.
func takeHealth(n *api.Node, h *wire.NodeHealth) {
	n.Replicas, n.HaltedReplicas, n.HaltedReason, n.RetiredReplicas = h.Replicas, h.Halted, h.HaltedReason, h.Retired
	n.GivenReplicas, n.MissingReplicas, n.Answered = h.Given, h.Missing, true
	for i := range h.Disks {
		d := &h.Disks[i]
		id := d.Disk.String()
		if d.Disk == (block.DiskID{}) {
			id = "unknown"
		}
		if d.State == wire.DiskFailed && !slices.ContainsFunc(n.Disks,
			func(to *api.Disk) bool { return to.Id == id }) {
			// The disk was left out when the node started, so etcd has it as absent.
			n.Disks = append(n.Disks, &api.Disk{Id: id, Failed: true, State: d.State.String(), Reason: d.Reason})
			continue
		}
		for _, to := range n.Disks {
			if to.Id != id {
				continue
			}
			to.State, to.Reason, to.CorruptReads = d.State.String(), d.Reason, d.Corrupt
			to.RoomBytes, to.TakenBytes, to.LiveBytes, to.LogBytes = d.FreeBytes, d.TakenBytes, d.LiveBytes, d.LogBytes
			to.Failed = to.Failed || d.State == wire.DiskFailed
		}
	}
}
