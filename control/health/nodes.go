package health

import (
	"fmt"
	"strings"

	"firn.io/firn/api"
	"firn.io/firn/cluster/leaders"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
)

// nodeProblems reports nodes that are down, and disks that failed. A node that is down causes only
// a warning if no group has a replica there any more.
func nodeProblems(nodes []*api.Node, groups []meta.GroupMeta) (out []*api.Problem) {
	holds := map[uint32]bool{}
	for _, g := range groups {
		for _, r := range g.Replicas {
			holds[uint32(r.Node)] = true
		}
	}
	if len(nodes) == 0 {
		out = append(out, &api.Problem{Code: api.ProblemNoNodes, Severity: api.SeverityError,
			What:   "there is no storage node",
			Remedy: "start one with `firn node`"})
	}
	for _, n := range nodes {
		if !n.Alive && len(groups) > 0 && !holds[n.Id] {
			out = append(out, &api.Problem{Code: api.ProblemEmptyNodeDown, Severity: api.SeverityWarning,
				What:   fmt.Sprintf("node %d at %s is down, and no group has a replica there", n.Id, n.Addr),
				Remedy: fmt.Sprintf("no data are missing; start it again if you need its space, or forget it with `firn node rm %d`", n.Id)})
		} else if !n.Alive {
			out = append(out, &api.Problem{Code: api.ProblemNodeDown, Severity: api.SeverityError,
				What:   fmt.Sprintf("node %d at %s is down", n.Id, n.Addr),
				Remedy: "start it again with the same --id and --disk; it catches up by itself. If its disks are lost, start it with the same --id and empty ones, see docs/reference/repair.md"})
		}
		for _, d := range n.Disks {
			if d.Failed {
				what := fmt.Sprintf("disk %s of node %d has failed", d.Id, n.Id)
				if d.State == wire.DiskFailed.String() {
					again := "disk " + d.Id + " failed"
					what += ": " + strings.NewReplacer(again+": ", "", again+" before: ", "").Replace(d.Reason)
				}
				out = append(out, &api.Problem{Code: api.ProblemDiskFailed, Severity: api.SeverityError, What: what,
					Remedy: "do what it says, or replace it; a disk that failed a sync is not used again"})
			}
		}
	}
	return out
}

// NodeReport is a node's answer to a request for its health.
type NodeReport struct {
	Node *api.Node
	// Leased says that the node has a lease from etcd.
	Leased bool
	// Health is valid if Err is nil.
	Health *wire.NodeHealth
	Err    error
	// Slow is what the coordinator has found to be slow at the node.
	Slow []leaders.Verdict
}

// reportProblems reports nodes that only etcd or only this gateway hears from, and what the nodes say is wrong.
func reportProblems(reports []NodeReport) (out []*api.Problem) {
	for _, r := range reports {
		switch {
		case r.Err == nil && !r.Leased:
			out = append(out, &api.Problem{Code: api.ProblemNodeWithoutLease, Severity: api.SeverityWarning,
				What:   fmt.Sprintf("node %d answers, and has no lease from etcd", r.Node.Id),
				Remedy: "it registers again within seconds; if not, check its log and its connection to etcd"})
		case r.Err != nil && r.Leased:
			out = append(out, &api.Problem{Code: api.ProblemNodeUnreachable, Severity: api.SeverityWarning,
				What: r.Err.Error(), Remedy: reachRemedy(r.Err)})
		}
		if r.Err == nil {
			out = append(out, healthProblems(r.Node, r.Health)...)
			out = append(out, slowProblems(r.Node.Id, r.Slow)...)
		}
	}
	return out
}

// reachProblem returns a problem if this gateway reaches none of the nodes that are up. Reports of
// groups without a majority would reveal that too, but a new cluster has no groups.
func (s Replicas) reachProblem(nodes []*api.Node) []*api.Problem {
	up := false
	for _, n := range nodes {
		if s.Reachable[block.NodeID(n.Id)] {
			return nil
		}
		up = up || n.Alive
	}
	if !up { // every node is already reported as down
		return nil
	}
	return []*api.Problem{{Code: api.ProblemAllNodesUnreachable, Severity: api.SeverityError,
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

// Suspended reports whether the groups of a disk go on without it, because its file system is full.
func Suspended(d *api.Disk) bool { return strings.HasPrefix(d.GetReason(), wire.Suspended) }

// MoreSpace lists the ways to give a disk more space.
const MoreSpace = "--disk DIR=SIZE of `firn node`, --capacity of `firn up`, a larger file system or raw device"

// healthProblems reports disks that delay or refuse writes or have lost data, and replicas that
// have halted.
func healthProblems(n *api.Node, h *wire.NodeHealth) (out []*api.Problem) {
	problem := func(code, severity, remedy, what string, args ...any) {
		out = append(out, &api.Problem{Code: code, Severity: severity, What: fmt.Sprintf(what, args...),
			Remedy: remedy})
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
				problem(api.ProblemDiskCopyOnWrite, api.SeverityWarning,
					"replace the disk by an empty folder, where Firn turns that off, one disk at a time: see docs/reference/operations.md",
					"disk %s of node %d: %s", d.Id, n.Id, d.Reason)
			default:
				problem(api.ProblemDiskOvercommitted, api.SeverityWarning,
					"make room there, or let the disk fill less (--disk DIR=SIZE of `firn node`, --capacity of `firn up`)",
					"disk %s of node %d: %s", d.Id, n.Id, d.Reason)
			}
		case wire.DiskFull.String():
			if Suspended(d) {
				problem(api.ProblemDiskFull, api.SeverityError,
					"make room there, and it catches up by itself; or move its replicas with `firn disk drain "+d.Id+"`. Until then its volumes have one copy less, and those without another may refuse writes",
					"disk %s of node %d at %s is %s", d.Id, n.Id, n.Addr, d.Reason)
				continue
			}
			problem(api.ProblemDiskFull, api.SeverityError,
				less+", or give it more room ("+MoreSpace+"); writes resume by themselves",
				"disk %s of node %d is %s", d.Id, n.Id, d.Reason)
		case wire.DiskSlow.String(), wire.DiskFilling.String():
			problem(api.ProblemDiskFilling, api.SeverityWarning, less+", or give it more room ("+MoreSpace+")",
				"disk %s of node %d is %s", d.Id, n.Id, d.Reason)
		}
	}
	for i := range h.Disks {
		if h.Disks[i].Corrupt > 0 {
			out = append(out, corruptionProblem(n.Id, &h.Disks[i]))
		}
	}
	if n.MissingReplicas > 0 {
		out = append(out, missingProblem(n))
	}
	if strings.HasSuffix(n.HaltedReason, wire.Diverged) {
		problem(api.ProblemReplicasDiverged, api.SeverityError,
			"stop the clients, and erase nothing. To go on with this node's data, stop the servers with the other replicas, and run `firn rescue`; to give it up, stop this one and replace it. Either loses what only the other side has: see docs/reference/rescue.md",
			"node %d may have the only copy of some data, since another node ran from an old copy of its disks: %s",
			n.Id, n.HaltedReason)
	} else if n.HaltedReplicas > 0 {
		problem(api.ProblemReplicasHalted, api.SeverityError,
			"the other replicas of its groups go on without it; with a single replica its chunks are not served. The node's log says more",
			"node %d: %d of %d replicas take no part: %s", n.Id, n.HaltedReplicas, n.Replicas, n.HaltedReason)
	}
	if n.RetiredReplicas > 0 {
		out = append(out, retiredProblem(n))
	}
	return out
}

// corruptionProblem reports failed checksums. If all damage was repaired, the problem is a warning, not
// an error.
func corruptionProblem(node uint32, d *wire.DiskHealth) *api.Problem {
	what := fmt.Sprintf("disk %v of node %d: checksums have failed in %d %s since the node was started", d.Disk, node,
		d.Corrupt, textfmt.Plural(int(d.Corrupt), "read"))
	if d.Lost == 0 {
		return &api.Problem{Code: api.ProblemDiskCorruptionRepaired, Severity: api.SeverityWarning,
			What:   what + "; the damaged blocks were replaced",
			Remedy: "nothing is missing now. Check the disk's SMART data, and replace the disk if this goes on"}
	}
	return &api.Problem{Code: api.ProblemDiskCorruption, Severity: api.SeverityError,
		What: fmt.Sprintf("%s, and %d %s of blocks could not be repaired",
			what, d.Lost, textfmt.Plural(int(d.Lost), "range")),
		Remedy: "other replicas answer reads in its place; blocks that no replica has are lost until they are written again, and the node's log names them. Check the disk's SMART data, and replace the disk"}
}

// missingProblem reports replicas that should be on a node's disks but are not.
func missingProblem(n *api.Node) *api.Problem {
	return &api.Problem{Code: api.ProblemReplicasMissing, Severity: api.SeverityError,
		What: fmt.Sprintf("node %d: %d of %d replicas that belong on this node are not on its disks",
			n.Id, n.MissingReplicas, n.GivenReplicas),
		Remedy: "check its --disk and what is mounted there, and start it again with the right disks. A disk that stays away is replaced by copies of the other replicas, as long as those are a majority"}
}

// retiredProblem reports replicas that were replaced but still have data on a disk.
func retiredProblem(n *api.Node) *api.Problem {
	return &api.Problem{Code: api.ProblemReplicasRetired, Severity: api.SeverityWarning,
		What: fmt.Sprintf("node %d holds the data of %d replaced %s", n.Id, n.RetiredReplicas,
			textfmt.Plural(int(n.RetiredReplicas), "replica")),
		Remedy: "nothing: it is removed once all other replicas of the group are healthy"}
}
