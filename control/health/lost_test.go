package health

import (
	"strings"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
)

func TestOnlyVolumesWithoutAnyReplicaAreLost(t *testing.T) {
	lost, others := lostVolumes([]*api.Volume{{Name: "a", Groups: []uint64{1, 2}}, {Name: "b", Groups: []uint64{2}}},
		[]meta.GroupMeta{{ID: 1, Replicas: []meta.ReplicaMeta{{Lost: true}}},
			{ID: 2, Replicas: []meta.ReplicaMeta{{Lost: true}, {Lost: true}, {}}}})
	if len(lost) != 1 || !strings.Contains(lost[0].What, "volume a ") || len(others) != 1 || others[0].Name != "b" {
		t.Error(lost, others)
	}
}
