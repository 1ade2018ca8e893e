package meta_test

import (
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

func TestFewerReplicasNeedNewNodes(t *testing.T) {
	f, v, _ := cloneable(t)
	old := meta.NodeMeta{ID: 1, Catalog: feature.Revert.CatalogLevel()}
	_, err := f.s.Txn(ctx, meta.Txn{Then: []meta.Op{meta.Put(meta.NodeKey(1), meta.EncodeNode(old), 0)}})
	f.ok(err)
	_, err = meta.SetPolicy(ctx, f.s, v.Name, meta.Policy{Replicas: new(1), QuotaBytes: new(int64(1 << 30))})
	f.want(err, block.Unsupported, "first upgrade node 1")
	if now, err := meta.GetVolume(ctx, f.s, v.ID); err != nil || now.Replicas != 3 || now.QuotaBytes != 0 {
		t.Errorf("%+v, %v", now, err)
	}
}

// A schedule would take a snapshot in the middle of a flatten, even if there is none now.
func TestAScheduleStandsInTheWayOfAFlatten(t *testing.T) {
	f, v, s := cloneable(t)
	spare := func(meta.Snapshot) bool { return true }
	if spares, err := meta.PlanFlatten(ctx, f.s, v.ID, spare); err != nil || len(spares) != 1 || spares[0].ID != s.ID {
		t.Errorf("%v, %v", spares, err)
	}
	daily, err := meta.ParseSchedule("daily:7")
	f.ok(err)
	f.ok(meta.SetSchedule(ctx, f.s, v.ID, daily, time.Unix(1, 0)))
	_, err = meta.PlanFlatten(ctx, f.s, v.ID, spare)
	f.want(err, block.Busy, "snapshots=none`, flatten it, and then set snapshots=daily:7 again")
	f.want(meta.CheckFlat(ctx, f.s, v.ID, 2), block.Busy, "snapshots=none` and remove them, which loses that history")
}
