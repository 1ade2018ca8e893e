package control

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"

	"firn.io/firn/api"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

// wellness holds what the nodes report about themselves.
type wellness struct {
	served servedReplicas
	copies map[uint32][]wire.CopyHealth
	// used is the number of bytes that each volume occupies in the groups whose leaders have reported usage.
	// led is the set of those groups.
	used     map[block.VolumeID]int64
	led      map[block.GroupID]bool
	cold     coldData
	problems []*api.Problem
}

// addHealth asks the nodes for their health, and adds the answers to the nodes' disks. A node that
// answers counts as alive even without a lease, since etcd may have been unavailable. If there is an
// order to move a volume's data or to check the object store, addHealth sends it to the nodes too.
func (s *Server) addHealth(ctx context.Context, nodes []*api.Node, order wire.TierOrder) wellness {
	w := wellness{served: newServed(), copies: map[uint32][]wire.CopyHealth{}, used: map[block.VolumeID]int64{},
		led: map[block.GroupID]bool{}}
	ids := make([]block.NodeID, len(nodes))
	for i, n := range nodes {
		ids[i] = block.NodeID(n.Id)
	}
	var tiers []nodeAnswer[wire.TierReport]
	var asked sync.WaitGroup
	asked.Go(func() { tiers = s.askTiers(ctx, ids, order) })
	answers := s.askNodes(ctx, ids)
	asked.Wait()
	w.cold = takeTiers(nodes, tiers)
	w.cold.nameSnapshots(ctx, s.store)
	for i, a := range answers {
		n := nodes[i]
		switch {
		case a.err == nil && !n.Alive:
			n.Alive = true
			w.problems = append(w.problems, &api.Problem{Severity: api.SeverityWarning,
				What:   fmt.Sprintf("node %d answers, and has no lease from etcd", n.Id),
				Remedy: "it registers again within seconds; if not, check its log and its connection to etcd"})
		case a.err != nil && n.Alive:
			w.problems = append(w.problems, &api.Problem{Severity: api.SeverityWarning, What: a.err.Error(),
				Remedy: reachRemedy(a.err)})
		}
		w.served.alive[ids[i]], w.served.came[ids[i]] = n.Alive && !a.away, n
		if a.err == nil {
			w.take(n, &a.said)
		}
	}
	w.problems = append(w.problems, w.served.reachProblem(nodes)...)
	return w
}

// reachProblem returns a problem if this gateway reaches none of the nodes that are up. Reports of
// groups without a majority would reveal that too, but a new cluster has no groups.
func (s servedReplicas) reachProblem(nodes []*api.Node) []*api.Problem {
	up := false
	for _, n := range nodes {
		if s.alive[block.NodeID(n.Id)] {
			return nil
		}
		up = up || n.Alive
	}
	if !up { // every node is already reported as down
		return nil
	}
	return []*api.Problem{{Severity: api.SeverityError,
		What:   "this gateway reaches none of the storage nodes: no volume can be opened here",
		Remedy: "for each node, the reason is shown above"}}
}

// reachRemedy tells operators what to do about a node that does not answer.
func reachRemedy(why error) string {
	if text := why.Error(); strings.Contains(text, "tls: ") || strings.Contains(text, "x509: ") {
		return "node and gateway do not accept each other's certificates: check that --tls-cert of each is valid, and signed by an authority in --tls-ca of the other"
	}
	return "if this lasts, check the node's log and the network between it and this gateway"
}

func (w *wellness) take(n *api.Node, h *wire.NodeHealth) {
	takeHealth(n, h)
	w.served.tell(block.NodeID(n.Id), h)
	w.copies[n.Id] = h.Copies
	for _, r := range h.Served {
		if r.Leads && len(h.Used) < wire.MaxHealthVolumes {
			w.led[r.Group] = true
		}
	}
	for _, u := range h.Used {
		w.used[u.Volume] += u.Bytes
	}
	w.problems = append(w.problems, healthProblems(n, h)...)
}

// addUsage sets UsedBytes of each volume for which the leaders of all its groups have reported usage.
// It also adds the volumes' cold usage.
func (w *wellness) addUsage(volumes ...*api.Volume) {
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
			to.RoomBytes, to.TakenBytes, to.LiveBytes, to.LogBytes = d.RoomBytes, d.TakenBytes, d.LiveBytes, d.LogBytes
			to.Failed = to.Failed || d.State == wire.DiskFailed
		}
	}
}

// fitProblem warns of volumes that are larger than all disks together. Volumes take space only as they are
// written, so everything works until the disks are full. There is no warning if cold data are tiered, or
// while a node or a disk is down, because the repair will add room.
func fitProblem(volumes []*api.Volume, nodes []*api.Node) []*api.Problem {
	if api.Tiered(nodes) || slices.ContainsFunc(nodes, lacksRoom) {
		return nil
	}
	var what string
	more := 0
	for _, v := range volumes {
		switch room, known := api.RoomForData(nodes, int(v.Replicas)); {
		case !known || v.SizeBytes <= room:
		case what == "":
			what = fmt.Sprintf("volume %s cannot fit: it has %s, and all disks have room for %s with %d %s", v.Name,
				units.FormatSize(v.SizeBytes), units.FormatSize(room), v.Replicas,
				textfmt.Plural(int(v.Replicas), "replica"))
		default:
			more++
		}
	}
	if what == "" {
		return nil
	}
	if more > 0 {
		what += fmt.Sprintf("; nor can %d more", more)
	}
	return []*api.Problem{{Severity: api.SeverityWarning, What: what,
		Remedy: "writes are refused once the disks are full: add disks or nodes before that, or a --tier for cold data"}}
}

// lacksRoom reports whether a node offers less room than it will after a repair.
func lacksRoom(n *api.Node) bool {
	return !n.Alive || n.MissingReplicas > 0 ||
		slices.ContainsFunc(n.Disks, func(d *api.Disk) bool { return d.Failed })
}

// moreRoom lists the ways to give a disk more space.
const moreRoom = "--disk DIR=SIZE of `firn node`, --capacity of `firn up`, a larger file system"

// healthProblems reports disks that delay or refuse writes or have lost data, and replicas that
// have halted.
func healthProblems(n *api.Node, h *wire.NodeHealth) (out []*api.Problem) {
	problem := func(severity, remedy, what string, args ...any) {
		out = append(out, &api.Problem{Severity: severity, What: fmt.Sprintf(what, args...), Remedy: remedy})
	}
	less := "delete what is not needed, which cannot be undone: data in volumes, snapshots (`firn snapshot ls`), the trash (`firn trash empty`)"
	if n.GetTier().GetUrl() != "" {
		less += ", move a volume to the object store (`firn tier now NAME`)"
	}
	for _, d := range n.Disks {
		switch d.State {
		case wire.DiskOK.String():
			switch d.Reason {
			case "":
			case wire.KeepsOverwritten:
				problem(api.SeverityWarning,
					"replace the disk by an empty folder, where Firn turns that off, one disk at a time: see docs/reference/operations.md",
					"disk %s of node %d: %s", d.Id, n.Id, d.Reason)
			default:
				problem(api.SeverityWarning,
					"make room there, or let the disk fill less (--disk DIR=SIZE of `firn node`, --capacity of `firn up`)",
					"disk %s of node %d: %s", d.Id, n.Id, d.Reason)
			}
		case wire.DiskFull.String():
			problem(api.SeverityError, less+", or give it more room ("+moreRoom+"); writes resume by themselves",
				"disk %s of node %d is %s", d.Id, n.Id, d.Reason)
		case wire.DiskSlow.String(), wire.DiskFilling.String():
			problem(api.SeverityWarning, less+", or give it more room ("+moreRoom+")",
				"disk %s of node %d is %s", d.Id, n.Id, d.Reason)
		}
	}
	for i := range h.Disks {
		if h.Disks[i].Corrupt > 0 {
			out = append(out, rotProblem(n.Id, &h.Disks[i]))
		}
	}
	if n.MissingReplicas > 0 {
		out = append(out, missingProblem(n))
	}
	if n.HaltedReplicas > 0 {
		problem(api.SeverityError,
			"the other replicas of its groups go on without it; with a single replica its chunks are not served. The node's log says more",
			"node %d: %d of %d replicas take no part: %s", n.Id, n.HaltedReplicas, n.Replicas, n.HaltedReason)
	}
	if n.RetiredReplicas > 0 {
		out = append(out, retiredProblem(n))
	}
	return out
}

// rotProblem reports failed checksums. If all damage was repaired, the problem is a warning, not an error.
func rotProblem(node uint32, d *wire.DiskHealth) *api.Problem {
	what := fmt.Sprintf("disk %v of node %d: checksums have failed in %d %s since the node was started", d.Disk, node,
		d.Corrupt, textfmt.Plural(int(d.Corrupt), "read"))
	if d.Lost == 0 {
		return &api.Problem{Severity: api.SeverityWarning,
			What:   what + "; the damaged blocks were replaced",
			Remedy: "nothing is missing now. Check the disk's SMART data, and replace the disk if this goes on"}
	}
	return &api.Problem{Severity: api.SeverityError,
		What: fmt.Sprintf("%s, and %d %s of blocks could not be repaired",
			what, d.Lost, textfmt.Plural(int(d.Lost), "range")),
		Remedy: "other replicas answer reads in its place; blocks that no replica has are lost until they are written again, and the node's log names them. Check the disk's SMART data, and replace the disk"}
}
