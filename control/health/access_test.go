package health

import (
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
)

func TestOlderGatewayInClosedCluster(t *testing.T) {
	gateways := []meta.GatewayMeta{{ID: "old", Level: 9}, {ID: "new", Level: 10}}
	for mode, want := range map[authz.Mode]int{authz.Report: 0, authz.Enforce: 1} {
		if got := CheckAccess(authz.Rules{Mode: mode}, gateways); len(got) != want {
			t.Error(mode, got)
		}
	}
}
