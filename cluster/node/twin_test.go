package node_test

import (
	"bytes"
	"slices"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node"
)

// TestIdThatIsGivenOutTwice: a restored metadata store orders a replica under an id that another
// disk of the same node already uses. Nothing is made, and the existing replica is not affected.
func TestIdThatIsGivenOutTwice(t *testing.T) {
	t.Parallel()
	l := newLab(t, 3)
	v := l.volume("demo", 16<<20)
	a := newClient(l).attach(v, 1)
	a.write(0, 0, pattern(1, 4))
	l.absentAfter = 50 * time.Millisecond
	m := l.nodes[1]
	m.second = t.TempDir()
	for _, x := range l.nodes {
		x.stop()
		x.start()
	}
	s, store, id := m.status(), l.meta.Client(), v.Groups()[0]
	first, second := s.Disks[0].ID, s.Disks[1].ID
	kv, err := store.Get(l.ctx, meta.GroupKey(id))
	if err != nil {
		t.Fatal(err)
	}
	g, err := meta.DecodeGroup(kv)
	if err != nil {
		t.Fatal(err)
	}
	i := slices.IndexFunc(g.Replicas, func(r meta.ReplicaMeta) bool { return r.Node == 2 })
	had := g.Replicas[i]
	g.Born = g.BirthMembers()
	g.Replicas[i] = meta.ReplicaMeta{Node: 2, Disk: second, Replica: had.Replica, Joining: true}
	if _, err := store.Txn(l.ctx, meta.Txn{Then: []meta.Op{meta.Put(kv.Key, meta.EncodeGroup(g), 0)}}); err != nil {
		t.Fatal(err)
	}
	l.eventually("the group's members are what they were, and nothing is left of the order", func() bool {
		kv, err := store.Get(l.ctx, meta.GroupKey(id))
		if err != nil {
			return false
		}
		g, err := meta.DecodeGroup(kv)
		return err == nil && g.Complete() && len(g.Removed) == 0 &&
			slices.ContainsFunc(g.Replicas, func(r meta.ReplicaMeta) bool {
				return r.Replica == had.Replica && r.Disk == first
			})
	})
	s = m.status()
	if !slices.ContainsFunc(s.Replicas, func(r node.ReplicaStatus) bool {
		return r.Group == id && r.Replica == had.Replica && r.Disk == first && r.Open
	}) {
		t.Errorf("replica %d is not open any more: %+v", had.Replica, s.Replicas)
	}
	l.nodes[2].stop() // the replica is needed for a majority
	a.write(0, 4, pattern(2, 4))
	if got := a.read(2, 0, 0, 8); !bytes.Equal(got, append(pattern(1, 4), pattern(2, 4)...)) {
		t.Error("node 2 has other data")
	}
	l.nodes[2].start()
}
