package node_test

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node"
	"firn.io/firn/internal/block"
)

// replaceSecond starts node 2 with another disk in place of its old one, and waits until its
// replicas have been ordered and made there.
func (l *lab) replaceSecond(m *stateMachine, made func(g meta.GroupMeta) bool) {
	l.t.Helper()
	m.stop()
	m.dir, m.second = l.t.TempDir(), ""
	m.start()
	l.eventually("new replicas were made on the other disk", func() bool {
		groups, err := meta.ListGroups(l.ctx, l.meta.Client())
		return err == nil && !slices.ContainsFunc(groups, func(g meta.GroupMeta) bool { return !made(g) })
	})
}

// TestUnfilledReplicaLeavesTheSeat: the disk of a node returns while another node is down, after
// new replicas were made beside it that hold nothing yet. The complete replicas serve, and the
// orders for the new ones are given up.
func TestUnfilledReplicaLeavesTheSeat(t *testing.T) {
	t.Parallel()
	l := newLab(t, 3)
	v := l.volume("demo", 16<<20)
	a := newClient(l).attach(v, 1)
	a.write(0, 0, pattern(1, 4))
	l.absentAfter = 50 * time.Millisecond
	for _, m := range l.nodes { // so that every candidate for coordinator has the short absentAfter
		m.stop()
		m.start()
	}
	l.nodes[2].stop() // there is no leader, so the new replicas cannot be filled
	m := l.nodes[1]
	had := m.dir
	l.replaceSecond(m, func(g meta.GroupMeta) bool {
		return slices.ContainsFunc(g.Replicas, func(r meta.ReplicaMeta) bool { return r.Joining && r.Created })
	})
	m.stop()
	m.second = had
	m.start()
	a.write(0, 4, pattern(2, 4)) // by nodes 1 and 2
	if got := a.read(2, 0, 0, 8); !bytes.Equal(got, append(pattern(1, 4), pattern(2, 4)...)) {
		t.Error("node 2 has other data")
	}
	l.nodes[2].start()
	l.eventually("the members are as before, and nothing is left of the new ones", func() bool {
		groups, err := meta.ListGroups(l.ctx, l.meta.Client())
		whole := err == nil && !slices.ContainsFunc(groups,
			func(g meta.GroupMeta) bool { return !g.Complete() || len(g.Removed) > 0 })
		s := m.status()
		return whole && s.Retired == 0 && !slices.ContainsFunc(s.Replicas,
			func(r node.ReplicaStatus) bool { return r.Replica != 2 || !r.Open })
	})
}

// TestSeatMovesToTheReplicaThatItsGroupLacks: a replica that was replaced, but does not know it,
// holds the seat. Its group cannot work without the new replica.
func TestSeatMovesToTheReplicaThatItsGroupLacks(t *testing.T) {
	t.Parallel()
	l := newLab(t, 3)
	v := l.volume("demo", 16<<20)
	a := newClient(l).attach(v, 1)
	a.write(0, 0, pattern(1, 4))
	l.absentAfter = 50 * time.Millisecond
	for _, m := range l.nodes {
		m.stop()
		m.start()
	}
	m := l.nodes[1]
	had, old := m.dir, m.status().Disks[0].ID
	l.replaceSecond(m, func(g meta.GroupMeta) bool { return g.Complete() && g.LastReplica == 4 })
	m.stop()
	for _, g := range v.Groups() { // only the replicas themselves still know who is a member
		if err := meta.ForgetReplica(l.ctx, l.meta.Client(), g, 2, old); err != nil {
			t.Fatal(err)
		}
	}
	m.second = had
	m.start()
	l.eventually("the new replicas have the seats", func() bool {
		s := m.status()
		return s.Retired > 0 && !slices.ContainsFunc(s.Replicas,
			func(r node.ReplicaStatus) bool { return r.Replica != 4 || !r.Open })
	})
	m.loop.Call(func() {
		for _, g := range v.Groups() {
			m.node.ActiveReplica(g, 2)
		}
	})
	l.nodes[2].stop()
	l.eventually("the new replicas have the seats again", func() bool {
		s := m.status()
		return !slices.ContainsFunc(s.Replicas, func(r node.ReplicaStatus) bool { return r.Replica != 4 || !r.Open })
	})
	a.write(0, 4, pattern(2, 4))
	l.nodes[2].start()
	if got := a.read(2, 0, 0, 8); !bytes.Equal(got, append(pattern(1, 4), pattern(2, 4)...)) {
		t.Error("node 2 has other data")
	}
}

// TestForgottenReplicaLeavesTheSeat: a new replica was made but never opened, and then the metadata
// store was restored to a time before its order. The next one, under another id, opens in its
// place, even if the node of the first one was not restarted.
func TestForgottenReplicaLeavesTheSeat(t *testing.T) {
	t.Parallel()
	for _, restarted := range []bool{false, true} {
		t.Run(fmt.Sprintf("restarted %v", restarted), func(t *testing.T) {
			t.Parallel()
			l := newLab(t, 3)
			v := l.volume("demo", 16<<20)
			a := newClient(l).attach(v, 1)
			a.write(0, 0, pattern(1, 4))
			l.absentAfter = 50 * time.Millisecond
			for _, m := range l.nodes {
				m.stop()
				m.start()
			}
			given := func(last block.ReplicaID) {
				for _, id := range v.Groups() {
					g, err := meta.GetGroup(l.ctx, l.meta.Client(), id)
					if err != nil {
						t.Fatal(err)
					}
					g.LastReplica = last
					if _, err := l.meta.Client().Txn(l.ctx,
						meta.Txn{Then: []meta.Op{meta.Put(meta.GroupKey(id), meta.EncodeGroup(g), 0)}}); err != nil {
						t.Fatal(err)
					}
				}
			}
			given(4) // as if a leader had reported the ids of the first ones
			backup := l.meta.Backup()
			given(3)
			l.nodes[2].stop() // there is no leader, so the new replicas do not become members
			m := l.nodes[1]
			l.replaceSecond(m, func(g meta.GroupMeta) bool {
				return slices.ContainsFunc(g.Replicas, func(r meta.ReplicaMeta) bool { return r.Joining && r.Created })
			})
			if restarted {
				m.stop()
			}
			l.meta.Restore(backup)
			if restarted {
				m.start()
			}
			l.nodes[2].start()
			l.eventually("the second new ones are members", func() bool {
				groups, err := meta.ListGroups(l.ctx, l.meta.Client())
				whole := err == nil && !slices.ContainsFunc(groups,
					func(g meta.GroupMeta) bool { return !g.Complete() })
				return whole && !slices.ContainsFunc(m.status().Replicas,
					func(r node.ReplicaStatus) bool { return r.Replica <= 4 || !r.Open })
			})
			if got := a.read(2, 0, 0, 4); !bytes.Equal(got, pattern(1, 4)) {
				t.Error("node 2 has other data")
			}
		})
	}
}

// TestDroppedLearnerLeavesTheSeat: a new replica was being filled when the metadata store was
// restored to a time before its order. The next replica opens in its place, and nothing is left of
// the first, even if the group drops the first before the next one is a member.
func TestDroppedLearnerLeavesTheSeat(t *testing.T) {
	t.Parallel()
	o := newOutage(t, 0)
	id, _ := o.v.Group(1)
	for _, m := range o.nodes {
		m.stop()
	}
	o.absentAfter = 50 * time.Millisecond
	m := o.nodes[1]
	m.dir = t.TempDir()
	for _, other := range []*stateMachine{o.nodes[0], o.nodes[2]} { // so that nothing can be filled
		other.corruptBlock(o.want[1][20*block.Size : 21*block.Size])
	}
	for _, m := range o.nodes {
		m.start()
	}
	seated := func() block.ReplicaID {
		reps := m.status().Replicas
		i := slices.IndexFunc(reps, func(s node.ReplicaStatus) bool { return s.Group == id })
		if i < 0 {
			return 0
		}
		return reps[i].Replica
	}
	o.eventually("a new replica is being filled",
		func() bool { return seated() == 4 && m.status().Counters.CopyFailures > 2 })
	g, err := meta.GetGroup(o.ctx, o.meta.Client(), id)
	if err != nil {
		t.Fatal(err)
	}
	g.Replicas = slices.DeleteFunc(g.Replicas, func(r meta.ReplicaMeta) bool { return r.Joining })
	for i := range g.Replicas {
		g.Replicas[i].Leaving = false
	}
	if _, err := o.meta.Client().Txn(o.ctx,
		meta.Txn{Then: []meta.Op{meta.Put(meta.GroupKey(id), meta.EncodeGroup(g), 0)}}); err != nil {
		t.Fatal(err)
	}
	o.eventually("the next one has the seat", func() bool { return seated() > 4 })
	o.ahead.Add(int64(time.Minute))
	o.eventually("the first one is dropped",
		func() bool { return strings.Contains(o.log.String(), "dropping a new replica") })
	o.write(1, 1000)
	o.eventually("the next one is a member, and nothing is left of the first one", func() bool {
		g, err := meta.GetGroup(o.ctx, o.meta.Client(), id)
		return err == nil && g.Complete() && seated() > 4 && m.status().Retired == 0
	})
	if got := o.a.read(2, 1, 1, outageBlocks); !bytes.Equal(got, o.want[1]) {
		t.Error("node 2 has other data")
	}
}

// TestForgottenReplicaIsRemoved: new replicas were made beside a disk that has since returned, and
// then the metadata store was restored to a time before their order.
func TestForgottenReplicaIsRemoved(t *testing.T) {
	t.Parallel()
	l := newLab(t, 3)
	l.volume("demo", 16<<20)
	l.absentAfter = 50 * time.Millisecond
	for _, m := range l.nodes {
		m.stop()
		m.start()
	}
	backup := l.meta.Backup()
	l.nodes[2].stop() // there is no leader, so the new replicas do not become members
	m := l.nodes[1]
	had := m.dir
	l.replaceSecond(m, func(g meta.GroupMeta) bool {
		return slices.ContainsFunc(g.Replicas, func(r meta.ReplicaMeta) bool { return r.Joining && r.Created })
	})
	m.stop()
	l.meta.Restore(backup)
	m.second = had
	m.start()
	l.nodes[2].start()
	l.eventually("nothing is left of the new ones", func() bool {
		s := m.status()
		return s.Retired == 0 && !slices.ContainsFunc(s.Replicas,
			func(r node.ReplicaStatus) bool { return r.Replica != 2 || !r.Open })
	})
}
