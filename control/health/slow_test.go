package health

import (
	"strings"
	"testing"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/leaders"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

func TestOnlyConfirmedSlownessIsNamed(t *testing.T) {
	disk := block.DiskID{7}
	got := reportProblems([]NodeReport{{Node: &api.Node{Id: 2}, Leased: true, Health: &wire.NodeHealth{},
		Slow: []leaders.Verdict{
			{Disk: block.DiskID{6}, Symptom: leaders.Reads},
			{Disk: disk, Symptom: leaders.Writes, Takes: 50 * time.Millisecond, Confirmed: true},
			{Symptom: leaders.Lag, Confirmed: true},
		}}})
	if len(got) != 2 || got[0].Code != api.ProblemDiskSlow || got[1].Code != api.ProblemNodeSlow ||
		!strings.Contains(got[0].What, disk.String()+" of node 2 is slow: its writes take 50ms") {
		t.Error(got)
	}
}
