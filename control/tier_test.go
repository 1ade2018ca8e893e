package control

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/control/health"
	"firn.io/firn/internal/block"
)

// TestTiers checks that the nodes' reports about the object store are added up by volume, if all
// groups of the volume have reported. Each problem must be listed once, with the nodes that have
// it.
func TestTiers(t *testing.T) {
	v, w := block.VolumeID{1}, block.VolumeID{2}
	volumes := []*api.Volume{{Id: v.String(), Groups: []uint64{1, 2}}, {Id: w.String(), Groups: []uint64{2, 3}}}
	said := func(r wire.TierReport) nodeResponse[wire.TierReport] { return nodeResponse[wire.TierReport]{said: r} }
	silent := nodeResponse[wire.TierReport]{err: errors.New("silent")}
	cold := []wire.TierVolume{{Volume: v, Cold: 10, Left: 3}}
	for _, c := range []struct {
		name      string
		responses []nodeResponse[wire.TierReport]
		problems  []string // severity and words of the text
	}{
		{"well", []nodeResponse[wire.TierReport]{said(wire.TierReport{URL: "u", Led: []block.GroupID{1},
			Volumes: cold}),
			said(wire.TierReport{URL: "u", Led: []block.GroupID{2}, Volumes: cold}), silent}, nil},
		{"no tier", []nodeResponse[wire.TierReport]{said(wire.TierReport{}), said(wire.TierReport{}), silent}, nil},
		{"nothing cold yet", []nodeResponse[wire.TierReport]{said(wire.TierReport{URL: "u", Problem: "no bucket"}),
			said(wire.TierReport{URL: "u", Problem: "no bucket"}),
			said(wire.TierReport{URL: "u", Problem: "no answer"})},
			[]string{"warning", "nodes 1, 2 say: no bucket", "warning", "node 3 says: no answer"}},
		{"cold data", []nodeResponse[wire.TierReport]{said(wire.TierReport{URL: "u", Volumes: cold,
			Problem: "no answer"}), said(wire.TierReport{URL: "u"}), said(wire.TierReport{})},
			[]string{"error", "node 1 says: no answer", "error", "node 3 says: it was started without --tier"}},
	} {
		nodes := []*api.Node{{Id: 1}, {Id: 2}, {Id: 3}}
		d := takeTiers(nodes, c.responses)
		var got []string
		for _, p := range health.CheckTier(d.view(nil), nodes) {
			got = append(got, p.Severity, p.What)
			if p.Remedy == "" {
				t.Errorf("%s: %q says not what to do", c.name, p.What)
			}
		}
		ok := len(got) == len(c.problems)
		for i := range got {
			ok = ok && strings.Contains(got[i], c.problems[i])
		}
		if !ok {
			t.Errorf("%s: %q, want %q", c.name, got, c.problems)
		}
		if d.old != nil {
			t.Errorf("%s: %v", c.name, d.old)
		}
		if c.name != "well" {
			continue
		}
		for _, vol := range volumes {
			d.addUsage(vol)
		}
		if volumes[0].GetColdBytes() != 20 || d.left[v] != 6 || volumes[1].ColdBytes != nil {
			t.Errorf("%v, %d left; one whose group 3 has not told: %v", volumes[0].ColdBytes, d.left[v],
				volumes[1].ColdBytes)
		}
	}
	if d := takeTiers([]*api.Node{{}},
		[]nodeResponse[wire.TierReport]{{err: block.Errorf(block.Unsupported, "old")}}); d.old == nil {
		t.Error("an older build is not told of")
	}
}

// What a node has not reported is unknown, not 0 (O3).
func TestColdThatNobodyReports(t *testing.T) {
	v, parent := &api.Volume{Id: idOf("v").String(), Groups: []uint64{1}},
		&api.Volume{Id: idOf("parent").String(), Groups: []uint64{2}}
	reports := func(groups []block.GroupID, volumes ...wire.TierVolume) tierProgress {
		nodes := []*api.Node{{Id: 1}}
		return tierProgress{nodes: nodes, cold: takeTiers(nodes,
			[]nodeResponse[wire.TierReport]{{said: wire.TierReport{URL: "u", Led: groups, Volumes: volumes}}})}
	}
	cold := wire.TierVolume{Volume: idOf("parent"), Cold: 10, Left: 3}
	for _, c := range []struct {
		name   string
		said   tierProgress
		silent uint32
		left   string
	}{
		{"all answer", reports([]block.GroupID{1, 2}, cold), 0, "3"},
		{"the parent's group does not", reports([]block.GroupID{1}), 1, "unknown"},
		{"the report is cut", reports([]block.GroupID{1, 2}, make([]wire.TierVolume, wire.MaxHealthVolumes)...), 2,
			"unknown"},
	} {
		if _, silent := c.said.cold.total(nil, []*api.Volume{v, parent}); silent != c.silent {
			t.Errorf("%s: %d groups are silent", c.name, silent)
		}
		all := []tierProgress{c.said, c.said}
		all[0].volume, all[1].volume = v, parent
		answer, err := progressOf(all)
		if err != nil {
			t.Fatal(err)
		}
		left := "unknown"
		if answer.LeftChunks != nil {
			left = fmt.Sprint(*answer.LeftChunks)
		}
		if left != c.left {
			t.Errorf("%s: a recall of the clone has %s chunks left", c.name, left)
		}
	}
}
