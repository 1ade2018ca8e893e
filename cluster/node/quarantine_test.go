package node_test

import (
	"bytes"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node"
	"firn.io/firn/internal/block"
)

// TestASecondGroupOfTheSameIDIsNotMade: a restored metadata store gives out the id of a group
// again, with members in other places. A node that holds a replica of the first group must not
// create one of the second group, nor report the one that it has as a replica of the second group.
func TestASecondGroupOfTheSameIDIsNotMade(t *testing.T) {
	t.Parallel()
	l := newLab(t, 3)
	v := l.volume("demo", 16<<20)
	a := newClient(l).attach(v, 1)
	a.write(0, 0, pattern(1, 4))
	admin, id := l.meta.Client(), v.Groups()[0]
	for _, m := range l.nodes { // to set the short cap of the log
		m.stop()
		m.start()
	}
	was, err := meta.GetGroup(l.ctx, admin, id)
	if err != nil {
		t.Fatal(err)
	}
	second := was
	second.Replicas = slices.Clone(was.Replicas)
	second.ConfVersion = 1 << 40 // so that the leader of the first group does not correct it
	for i := range second.Replicas {
		r := &second.Replicas[i]
		r.Created, r.Replica = false, was.Replicas[(i+1)%3].Replica
	}
	put := func(g meta.GroupMeta) {
		if _, err := admin.Txn(l.ctx, meta.Txn{Then: []meta.Op{meta.Put(meta.GroupKey(id),
			meta.EncodeGroup(g), 0)}}); err != nil {
			t.Fatal(err)
		}
	}
	put(second)
	l.eventually("all nodes refuse it",
		func() bool { return strings.Count(l.log.String(), "another group with that id") == 3 })
	for _, m := range l.nodes {
		if s := m.status(); s.Retired > 0 {
			t.Errorf("node %d has made a replica", m.id)
		}
	}
	second.ConfVersion = 0
	put(second)
	l.eventually("the leader of the first one has put it right", func() bool {
		g, err := meta.GetGroup(l.ctx, admin, id)
		return err == nil && g.Complete() && len(g.Removed) == 0 &&
			!slices.ContainsFunc(was.Replicas, func(r meta.ReplicaMeta) bool { return !slices.Contains(g.Replicas, r) })
	})
	a.write(0, 4, pattern(2, 4))
}

// TestASecondGroupOfTheSameIDIsKept: all nodes of the first group were away while its id was given
// out again. Now the leader of the first group has written its own members to the catalog, and listed
// those of the second group as removed.
func TestASecondGroupOfTheSameIDIsKept(t *testing.T) {
	t.Parallel()
	l := newLab(t, 3)
	v := l.volume("demo", 16<<20)
	a := newClient(l).attach(v, 1)
	a.write(0, 0, pattern(1, 4))
	admin, id := l.meta.Client(), v.Groups()[0]
	second, err := meta.GetGroup(l.ctx, admin, id)
	if err != nil {
		t.Fatal(err)
	}
	put := func(g meta.GroupMeta) {
		if _, err := admin.Txn(l.ctx, meta.Txn{Then: []meta.Op{meta.Put(meta.GroupKey(id),
			meta.EncodeGroup(g), 0)}}); err != nil {
			t.Fatal(err)
		}
	}
	first := meta.GroupMeta{ID: id, Era: second.Era, Removed: second.Replicas,
		ConfVersion: 1 << 40} // so that the leader of the second group does not correct it
	for i := range 3 {
		first.Replicas = append(first.Replicas,
			meta.ReplicaMeta{Node: block.NodeID(11 + i), Disk: block.NewUUID(), Replica: block.ReplicaID(i + 1),
				Created: true})
	}
	put(first)
	for _, m := range l.nodes {
		l.eventually("the replica of the second one is closed", func() bool {
			return !slices.ContainsFunc(m.status().Replicas, func(r node.ReplicaStatus) bool { return r.Group == id })
		})
	}
	put(second) // as an operator could, after noticing the mistake
	a.write(0, 4, pattern(2, 4))
	if got := a.read(1, 0, 0, 8); !bytes.Equal(got, append(pattern(1, 4), pattern(2, 4)...)) {
		t.Error("its data is gone")
	}
	for _, m := range l.nodes {
		if n := m.status().Counters.Removed; n > 0 {
			t.Errorf("node %d has removed %d replicas", m.id, n)
		}
	}
}

// TestRemovedReplicasAreNeverMadeAgain: a metadata store was restored to a time before new replicas
// were made, and orders them again. The disk has already removed replicas with these ids, so the
// node reports them as lost and does not make them.
func TestRemovedReplicasAreNeverMadeAgain(t *testing.T) {
	t.Parallel()
	l := newLab(t, 3)
	v := l.volume("demo", 16<<20)
	newClient(l).attach(v, 1)
	m, admin := l.nodes[1], l.meta.Client()
	disk := m.status().Disks[0].ID
	id := v.Groups()[0]
	group := func() meta.GroupMeta {
		g, err := meta.GetGroup(l.ctx, admin, id)
		if err != nil {
			t.Fatal(err)
		}
		return g
	}
	order := func() { // replica 4 is made, given up, and removed
		g := group()
		g.Born, g.LastReplica = g.BirthMembers(), 4
		g.Replicas = append(g.Replicas, meta.ReplicaMeta{Node: m.id, Disk: disk, Replica: 4, Joining: true,
			GivenUp: true, Created: true})
		if _, err := admin.Txn(l.ctx, meta.Txn{Then: []meta.Op{meta.Put(meta.GroupKey(id),
			meta.EncodeGroup(g), 0)}}); err != nil {
			t.Fatal(err)
		}
	}
	order()
	l.eventually("the order is undone, and nothing is left of it", func() bool {
		g := group()
		return g.Complete() && g.LastReplica == 4 && len(g.Removed) == 0
	})
	p, err := os.ReadFile(filepath.Join(m.dir, "quarantine"))
	if err != nil || !strings.Contains(string(p), " 4: it was removed") {
		t.Errorf("the disk says %q, %v", p, err)
	}
	for _, restart := range []bool{false, true} {
		if restart {
			m.stop()
			m.start()
		}
		g := group()
		g.ConfVersion += 1 << 20 // so that the group's leader does not correct it
		g.Replicas = append(g.Replicas, meta.ReplicaMeta{Node: m.id, Disk: disk, Replica: 4, Joining: true})
		if _, err := admin.Txn(l.ctx, meta.Txn{Then: []meta.Op{meta.Put(meta.GroupKey(id),
			meta.EncodeGroup(g), 0)}}); err != nil {
			t.Fatal(err)
		}
		l.eventually("the replica is lost", func() bool {
			return slices.ContainsFunc(group().Replicas,
				func(r meta.ReplicaMeta) bool { return r.Replica == 4 && r.Lost && !r.Created })
		})
		g.Replicas = g.Replicas[:3]
		g.ConfVersion -= 1 << 20
		if _, err := admin.Txn(l.ctx, meta.Txn{Then: []meta.Op{meta.Put(meta.GroupKey(id),
			meta.EncodeGroup(g), 0)}}); err != nil {
			t.Fatal(err)
		}
	}
}
