package health

import (
	"strings"
	"testing"

	"firn.io/firn/cluster/meta"
)

// TestClosedTargets checks that targets that admit nobody are reported with a remedy.
func TestClosedTargets(t *testing.T) {
	t.Parallel()
	c := &meta.ISCSIConfig{Targets: map[string]*meta.ISCSITarget{
		"iqn.a": {Rules: []meta.ISCSIRule{{}}}, "iqn.b": {},
		"iqn.c": {Rules: []meta.ISCSIRule{{}}, ISCSIAuth: meta.ISCSIAuth{CHAP: true}},
	}, Discovery: meta.ISCSIAuth{CHAP: true}}
	var got []string
	for _, p := range closedTargets(c) {
		got = append(got, p.What)
	}
	if len(got) != 3 || !strings.Contains(got[0], "iqn.b") || !strings.Contains(got[1], "iqn.c") ||
		!strings.Contains(got[2], "discovery") {
		t.Errorf("%q", got)
	}
}
