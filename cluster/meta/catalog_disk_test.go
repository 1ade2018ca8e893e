package meta_test

import (
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// TestRemoveDiskCountsNodesThatAreDown: a node that is down may never return, so a good disk is not given up
// on the strength of that node's replicas.
func TestRemoveDiskCountsNodesThatAreDown(t *testing.T) {
	f := newFixture(t, 4)
	f.ready("demo")
	f.put(born(1))
	_, err := f.s.Txn(ctx, meta.Txn{Then: []meta.Op{
		meta.Delete(meta.LiveKey(2)), meta.Delete(meta.LiveKey(3)), meta.Delete(meta.LiveKey(4))}})
	f.ok(err)
	err = meta.RemoveDisk(ctx, f.s, block.DiskID{3}, false)
	f.want(err, block.Busy, "nodes that are down (2)")
	f.want(err, block.Busy, "demo")
	if g := f.group(1); !g.Complete() {
		t.Fatalf("after the refusal: %+v", g)
	}
	_, err = f.s.Txn(ctx, meta.Txn{Then: []meta.Op{meta.Put(meta.LiveKey(2), []byte(`{"v":1}`), 0)}})
	f.ok(err)
	f.ok(meta.RemoveDisk(ctx, f.s, block.DiskID{3}, false))
}
