package node

import (
	"errors"
	"fmt"
	"slices"

	"firn.io/firn/cluster/raftgroup"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// divergedReason marks a diverged replica in the quarantine list (C10). The proof is in its leader's log, which may be
// truncated by the next start.
const divergedReason = "it has diverged"

// diverged reports whether the replica may hold the only copy of acknowledged writes. It takes no part in its group,
// and is neither filled nor removed. It still opens, so that a rescue can go on from it.
func (rep *replica) diverged() bool {
	return rep.disk.quarantine.list[rep.key] == divergedReason || errors.Is(rep.trouble(), raftgroup.ErrDiverged)
}

// unmarkDiverged fails with kind Busy until the mark is durably gone. If it outlasted a forced change of members, the
// group's only replica would stay halted.
func (rep *replica) unmarkDiverged() error {
	if !rep.diverged() {
		return nil
	}
	rep.disk.confine(rep.key, "", func(error) {})
	if q := &rep.disk.quarantine; q.writing || q.behind {
		return block.Errorf(block.Busy, "its replica is leaving the quarantine")
	}
	return nil
}

// reportDiverged lets diverged replicas take precedence over other halted ones, also after they were replaced.
func (n *Node) reportDiverged(h *wire.NodeHealth) {
	all := slices.Clone(n.sorted())
	for _, key := range sortedFunc(n.retired, seglog.ReplicaKey.Compare) {
		if rep := n.retired[key]; rep.diverged() {
			all = append(all, rep)
			h.Retired, h.Replicas, h.Halted = h.Retired-1, h.Replicas+1, h.Halted+1
		}
	}
	if i := slices.IndexFunc(all, (*replica).diverged); i >= 0 {
		h.HaltedReason = fmt.Sprintf("group %d replica %d: %s", all[i].key.Group, all[i].key.Replica, wire.Diverged)
	}
}
