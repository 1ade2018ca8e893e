package control

import (
	"errors"
	"strings"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/control/health"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// TestTierCheck checks that the nodes' findings in the object store are added up until all groups
// were compared, and that lost ranges are reported with the names of their volumes.
func TestTierCheck(t *testing.T) {
	store := meta.NewMem(clock.System{}).Client()
	var ops []meta.Op
	for g := range block.GroupID(3) {
		ops = append(ops, meta.Put(meta.GroupKey(g+1),
			meta.EncodeGroup(meta.GroupMeta{ID: g + 1,
				Replicas: []meta.ReplicaMeta{{Node: 1, Disk: block.DiskID{1}, Replica: 1, Created: true}}}), 0))
	}
	if _, err := store.Txn(t.Context(), meta.Txn{Then: ops}); err != nil {
		t.Fatal(err)
	}
	v := block.VolumeID{1}
	all := &api.TierResponse{Volumes: []*api.Volume{{Id: v.String(), Name: "demo"}}}
	lost := wire.TierRange{Volume: v, Offset: 8192, Bytes: 4096, Object: "1/1-1-1-1"}
	one := wire.TierReport{URL: "u", Led: []block.GroupID{1},
		Lost:  []wire.TierRange{lost, {Volume: block.VolumeID{2}, Bytes: 4096}},
		Check: &wire.TierCheck{Groups: []block.GroupID{1}, Listed: 5, Missing: 1, Dirs: []string{"9/"}}}
	two := wire.TierReport{URL: "u", Led: []block.GroupID{2, 3},
		Check: &wire.TierCheck{Groups: []block.GroupID{2, 3}, Listed: 6, Orphans: 1, Dirs: []string{"9/"}}}
	old := wire.TierReport{URL: "u", Led: []block.GroupID{2, 3}}
	for _, c := range []struct {
		name    string
		second  wire.TierReport
		left    uint32
		listed  uint64
		problem string
	}{{"all of it", two, 0, 11, ""}, {"an older node", old, 2, 5, "node 2 runs an older build"}} {
		nodes := []*api.Node{{Id: 1}, {Id: 2}, {Id: 3}}
		d := takeTiers(nodes, []nodeResponse[wire.TierReport]{{said: one}, {said: c.second}, {err: errors.New("silent")}})
		got, err := d.response(t.Context(), store, all)
		if err != nil {
			t.Fatal(err)
		}
		if got.Left != c.left || got.Listed != c.listed || got.Missing != 1 || got.Foreign != 1 ||
			len(got.Names) != 1 || !strings.Contains(got.Problem, c.problem) ||
			(got.Problem == "") != (c.problem == "") {
			t.Errorf("%s: %+v", c.name, got)
		}
		problems := health.CheckTier(d.view(all.Volumes), nodes)
		if len(problems) != 2 || !strings.Contains(problems[1].What+problems[0].What,
			`volume "demo": the object store has lost 4`) {
			t.Errorf("%s: %v", c.name, problems)
		}
	}
	d := takeTiers([]*api.Node{{Id: 1}, {Id: 2}},
		[]nodeResponse[wire.TierReport]{{said: one}, {said: wire.TierReport{Led: old.Led}}})
	if _, err := d.response(t.Context(), store, all); block.KindOf(err) != block.Unsupported ||
		!strings.Contains(err.Error(), "node 2 was started without --tier") {
		t.Errorf("a node without a store: %v", err)
	}
}
