package cluster

import (
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// TestNodeTier: a node receives the order for a volume. A node with an older build, which would not
// understand the request, is not asked.
func TestNodeTier(t *testing.T) {
	s := newScripted(t, 1<<30)
	n := meta.NodeMeta{ID: 2, Addr: "2", Level: feature.ColdData.GroupLevel()}
	if _, err := s.store.Txn(t.Context(),
		meta.Txn{Then: []meta.Op{meta.Put(meta.NodeKey(2), meta.EncodeNode(n), 0)}}); err != nil {
		t.Fatal(err)
	}
	s.attach()
	s.script = func(a requested) bool {
		if a.req.Kind != wire.ReqTier {
			return false
		}
		p, err := wire.AppendTierReport(nil,
			&wire.TierReport{URL: "store", Volumes: []wire.TierVolume{{Volume: a.req.Volume, Left: int(a.node)}}})
		if err != nil {
			t.Error(err)
		}
		a.reply(wire.Response{Status: wire.StatusOK, Health: p})
		return true
	}
	ask := func(id block.NodeID) (r wire.TierReport, err error) {
		over := false
		s.loop.Post(func() {
			s.client.NodeTier(t.Context(), id, wire.TierRequest{Volume: s.vol.ID, ID: 7},
				func(got wire.TierReport, e error) { r, err, over = got, e, true })
		})
		s.until("an answer", func() bool { return over })
		return r, err
	}
	if r, err := ask(2); err != nil || r.URL != "store" || len(r.Volumes) != 1 ||
		r.Volumes[0] != (wire.TierVolume{Volume: s.vol.ID, Left: 2}) {
		t.Errorf("%+v, %v", r, err)
	}
	if _, err := ask(1); block.KindOf(err) != block.Unsupported {
		t.Errorf("an older build: %v", err)
	}
	if _, err := ask(9); block.KindOf(err) != block.Unavailable {
		t.Errorf("nobody: %v", err)
	}
	for _, a := range s.log {
		if a.req.Kind == wire.ReqTier && a.node != 2 {
			t.Errorf("node %d was asked", a.node)
		}
	}
}
