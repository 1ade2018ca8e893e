package node

import (
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// A node whose lost replica is replaced on another of its disks misses none, but has no vote until the new one has.
func TestReplacementOnTheSameNodeIsJoining(t *testing.T) {
	lost, fresh := meta.ReplicaMeta{Node: 3, Lost: true, Leaving: true}, meta.ReplicaMeta{Node: 3, Created: true}
	learner := meta.ReplicaMeta{Node: 3, Created: true, Joining: true}
	o := replicaTasks{node: &Node{}, groups: map[block.GroupID]meta.GroupMeta{
		1: {Replicas: []meta.ReplicaMeta{fresh, {Node: 2, Created: true, Joining: true}}},
		2: {Replicas: []meta.ReplicaMeta{lost, learner}},
		3: {Replicas: []meta.ReplicaMeta{learner}, Ended: true},
	}}
	if o.node.cfg.ID = 3; o.joining() != 1 {
		t.Errorf("%d replicas are joining, want 1", o.joining())
	}
}
