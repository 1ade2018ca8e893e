package meta_test

import (
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// An unused group in the middle of a replacement ends only if nothing could give it a leader again.
func TestAGroupWithoutHopeEnds(t *testing.T) {
	f := newFixture(t, 3)
	guard, _, err := meta.Campaign(ctx, f.s, 1, 1, f.lease(time.Hour))
	f.ok(err)
	for lost, ends := range []bool{false, false, false, true} {
		g := meta.GroupMeta{ID: block.GroupID(lost + 1), Era: 1, LastReplica: 4}
		for i := range 4 {
			g.Replicas = append(g.Replicas, meta.ReplicaMeta{Node: block.NodeID(i + 1), Disk: block.NewUUID(),
				Replica: block.ReplicaID(i + 1), Created: true, Lost: i < lost, Leaving: i == 0, Joining: i == 3})
		}
		_, err := f.s.Txn(ctx, meta.Txn{Then: []meta.Op{meta.Put(meta.GroupKey(g.ID), meta.EncodeGroup(g), 0)}})
		f.ok(err)
		f.ok(meta.SetUnused(ctx, f.s, guard, g.ID, true))
		kv, err := f.s.Get(ctx, meta.GroupKey(g.ID))
		f.ok(err)
		g, err = meta.DecodeGroup(kv)
		if f.ok(err); g.Ended != ends {
			t.Errorf("with %d of 3 members lost: %+v", lost, g)
		}
	}
}
