package node

import (
	"slices"
	"strings"

	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
)

// maxNamedDisks bounds the disks named in one log message.
const maxNamedDisks = 4

// given returns the number of replicas that the metadata store records as created on this node. It also
// returns how many of them are missing: they are on no usable disk, because their disk is not mounted, was
// exchanged or emptied, or has failed.
func (o *replicaTasks) given() (given, missing int) {
	for _, id := range sortedKeys(o.groups) {
		mine, here := o.here(id)
		if mine {
			given++
		}
		if mine && !here {
			missing++
		}
	}
	return given, missing
}

// joining returns the number of new replicas on this node that the catalog does not count as members yet.
func (o *replicaTasks) joining() (n int) {
	for _, id := range sortedKeys(o.groups) {
		g := o.groups[id]
		for _, r := range g.Replicas {
			if !g.Ended && r.Node == o.node.cfg.ID && r.Created && r.Joining {
				n++
			}
		}
	}
	return n
}

func (o *replicaTasks) here(id block.GroupID) (mine, here bool) {
	n, g := o.node, o.groups[id]
	if g.Ended {
		return false, false
	}
	for _, r := range g.Replicas {
		if r.Node != n.cfg.ID || !r.Created && !r.Dead() {
			continue
		}
		mine = true
		if rep := n.held(seglog.ReplicaKey{Group: id, Replica: r.Replica}); rep != nil && rep.disk.failed == nil {
			here = true
		}
	}
	return mine, here
}

// synced logs how many replicas are missing here, whenever that number has grown.
func (o *replicaTasks) synced() {
	if !o.node.register.done {
		return // another process may be running as this node
	}
	given, missing := o.given()
	switch {
	case missing > o.notified:
		o.node.cfg.Log.Error("replicas are missing on this node's disks: check --disk and what is mounted there, and start the node again BEFORE another node is stopped. "+
			"A disk that stays away is replaced by copies of the other replicas",
			"missing", missing, "replicas", given, "disks", o.absentDisks())
	case missing == 0 && o.notified > 0:
		o.node.cfg.Log.Info("no replica is missing on this node's disks any more", "replicas", given)
	}
	o.notified = missing
}

// absentDisks names the disks that the node should have, but started without.
func (o *replicaTasks) absentDisks() string {
	var names []string
	for _, id := range sortedKeys(o.groups) {
		for _, r := range o.groups[id].Replicas {
			if name := r.Disk.String(); r.Node == o.node.cfg.ID && o.node.diskOf(r.Disk) == nil &&
				!slices.Contains(names, name) {
				names = append(names, name)
			}
		}
	}
	if len(names) > maxNamedDisks {
		names = append(names[:maxNamedDisks], "...")
	}
	return strings.Join(names, ", ")
}
