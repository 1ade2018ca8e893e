package node_test

import (
	"bytes"
	"slices"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// A block has rotted unnoticed on the replica that is to be the only one. The others mend it before they go.
func TestTheLastReplicaIsMendedFirst(t *testing.T) {
	t.Parallel()
	l := newLabOf(t, 3, 64<<20, 100*time.Millisecond)
	a := newClient(l).attach(l.volume("demo", 64<<20), 1)
	want := pattern(1, 8)
	a.write(1, 0, pattern(2, 8))
	a.write(9, 7, want)
	a.everywhere()
	m, store := l.nodes[0], l.meta.Client()
	m.stop()
	m.corruptBlock(want[block.Size : 2*block.Size])
	m.start()
	if _, err := meta.SetPolicy(l.ctx, store, "demo", meta.Policy{Replicas: new(1)}); err != nil {
		t.Fatal(err)
	}
	l.eventually("the other replicas are gone", func() bool {
		groups, err := meta.ListGroups(l.ctx, store)
		for _, g := range groups {
			var surplus []block.ReplicaID
			for _, r := range g.Replicas {
				if r.Node != m.id {
					surplus = append(surplus, r.Replica)
				}
			}
			if err := meta.ShrinkGroup(l.ctx, store, g.ID, g.ConfVersion, surplus); err != nil {
				t.Fatal(err)
			}
		}
		return err == nil &&
			!slices.ContainsFunc(groups, func(g meta.GroupMeta) bool { return len(g.Replicas)+len(g.Removed) > 1 })
	})
	if !m.whole() {
		t.Fatal("the only copy of a block is rotten")
	}
	if got := a.read(m.id, 9, 7, 8); !bytes.Equal(got, want) {
		t.Error("wrong bytes")
	}
}
