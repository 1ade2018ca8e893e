package node_test

import (
	"bytes"
	"slices"
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// groupKeys returns all groups of the catalog, including those that have ended.
func (l *lab) groupKeys() (out []meta.GroupMeta) {
	l.t.Helper()
	kvs, _, err := l.meta.Client().List(l.ctx, meta.GroupsPrefix)
	if err != nil {
		l.t.Fatal(err)
	}
	for _, kv := range kvs {
		g, err := meta.DecodeGroup(kv)
		if err != nil {
			l.t.Fatal(err)
		}
		out = append(out, g)
	}
	return out
}

// markUnused marks all groups as the elected coordinator would.
func (l *lab) markUnused() {
	l.t.Helper()
	admin := l.meta.Client()
	elected, err := admin.Get(l.ctx, meta.ElectionKey)
	if err != nil {
		l.t.Fatal(err)
	}
	for _, g := range l.groupKeys() {
		kv, err := admin.Get(l.ctx, meta.GroupKey(g.ID))
		if err != nil {
			l.t.Fatal(err)
		}
		if !kv.Exists() {
			continue
		}
		if g, err = meta.DecodeGroup(kv); err != nil { // a node may have changed it since
			l.t.Fatal(err)
		}
		if g.Ended {
			continue
		}
		g.Unused = elected.Created
		if _, err := admin.Txn(l.ctx, meta.Txn{If: []meta.Cond{meta.Unchanged(kv)},
			Then: []meta.Op{meta.Put(kv.Key, meta.EncodeGroup(g), 0)}}); err != nil {
			l.t.Fatal(err)
		}
	}
}

func (l *lab) forgetVolume(v meta.VolumeMeta) {
	l.t.Helper()
	if _, err := l.meta.Client().Txn(l.ctx, meta.Txn{Then: []meta.Op{meta.Delete(meta.VolumeKey(v.ID))}}); err != nil {
		l.t.Fatal(err)
	}
}

// TestUnusedGroupsAreRemoved: a group ends once it holds nothing, whatever the catalog says, and a node
// that was away removes its replicas later.
func TestUnusedGroupsAreRemoved(t *testing.T) {
	t.Parallel()
	l := newLab(t, 3)
	v := l.volume("demo", 16<<20)
	a := newClient(l).attach(v, 1)
	a.write(0, 0, pattern(1, 4))

	// A restored store lacks the volume, but the groups have it.
	l.markUnused()
	l.forgetVolume(v)
	l.eventually("the volume is back", func() bool {
		_, err := meta.GetVolume(l.ctx, l.meta.Client(), v.ID)
		return err == nil
	})
	for _, g := range l.groupKeys() {
		if g.Ended {
			t.Fatalf("group %d has ended with the only copies of a volume", g.ID)
		}
	}
	if got := a.read(1, 0, 0, 4); !bytes.Equal(got, pattern(1, 4)) {
		t.Error("the volume has other data")
	}

	away := l.nodes[2]
	away.stop()
	for _, g := range v.Groups() {
		a.c.must(wire.Request{Kind: wire.ReqPropose, Group: g, Layout: v.Layout, Command: wire.Command{
			Type: wire.CmdDelete, Cluster: l.cluster, Volume: v.ID, Epoch: 2, Layout: v.Layout}}, nil)
	}
	l.forgetVolume(v)
	empty := func(m *stateMachine) bool {
		s := m.status()
		return len(s.Replicas) == 0 && s.Retired == 0 && s.Given == 0
	}
	l.eventually("two nodes have removed their replicas", func() bool {
		l.markUnused()
		return empty(l.nodes[0]) && empty(l.nodes[1])
	})
	l.eventually("the store names only the replicas of the node that is away", func() bool {
		for _, g := range l.groupKeys() {
			if !g.Ended || len(g.Replicas) != 1 || g.Replicas[0].Node != away.id {
				return false
			}
		}
		return len(l.groupKeys()) > 0
	})
	away.start()
	l.eventually("nothing is left", func() bool { return empty(away) && len(l.groupKeys()) == 0 })
	l.nodes[0].stop()
	l.nodes[0].start()
	if !empty(l.nodes[0]) {
		t.Error("replicas are back after a restart")
	}
	if _, err := meta.GetVolume(l.ctx, l.meta.Client(), v.ID); block.KindOf(err) != block.NotFound {
		t.Errorf("the deleted volume: %v", err)
	}
}

// TestBlankReplicaOfALostGroupIsRemoved: a new replica that no majority can admit must not keep an unused
// group from ending. A new replica that has data stays, since it may have become a voter.
func TestBlankReplicaOfALostGroupIsRemoved(t *testing.T) {
	t.Parallel()
	l := newLab(t, 3)
	a := newClient(l).attach(l.volume("demo", 16<<20), 1)
	a.write(0, 0, pattern(1, 4))
	id := a.v.Groups()[0]
	a.read(2, 0, 0, 4) // node 2 has applied the write
	for _, m := range l.nodes {
		m.stop()
	}
	group := func() meta.GroupMeta {
		all := l.groupKeys()
		return all[slices.IndexFunc(all, func(g meta.GroupMeta) bool { return g.ID == id })]
	}
	g := group()
	g.Born, g.LastReplica = g.BirthMembers(), 4
	blank := meta.ReplicaMeta{Node: 3, Replica: 4, Joining: true}
	for i := range g.Replicas {
		r := &g.Replicas[i]
		r.Joining, r.Lost = r.Node == 2, r.Node != 2
		if r.Node == blank.Node {
			blank.Disk = r.Disk
		}
	}
	g.Replicas = append(g.Replicas, blank)
	if _, err := l.meta.Client().Txn(l.ctx, meta.Txn{
		Then: []meta.Op{meta.Put(meta.GroupKey(id), meta.EncodeGroup(g), 0)}}); err != nil {
		t.Fatal(err)
	}
	l.nodes[1].start()
	l.eventually("the replica with data is open", func() bool {
		return slices.ContainsFunc(l.nodes[1].status().Replicas, func(r node.ReplicaStatus) bool {
			return r.Group == id && r.Open
		})
	})
	l.nodes[2].start()
	l.eventually("the blank replica counts as lost", func() bool { return group().Replicas[3].Lost })
	for _, r := range group().Replicas {
		if r.Node == 2 && r.Lost {
			t.Error("a replica with data was removed")
		}
	}
}
