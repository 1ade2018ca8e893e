//go:build system || long

package e2e

import (
	"testing"

	"firn.io/firn/test/process"
)

// TestUpgradeToGrants upgrades a cluster of 53edff99 under load, closes it, and takes a gateway back.
func TestUpgradeToGrants(t *testing.T) {
	old := process.Released(t, "53edff99")
	f, root := startReleased(t, old), newPerson(t)
	for i := range f.nodes {
		f.upgrade(&f.nodes[i], process.Firn)
	}
	f.upgrade(&f.gateways[1], process.Firn)
	g := f.gateways[1]
	root.gets(f.gateways[0], "access ls", 13, "")
	root.gets(g, "access grant host use v", 0, "")
	root.gets(g, "access mode report", 0, "")
	for _, line := range []string{"access mode enforce", "access revoke host", "token create host"} {
		root.gets(g, line, 13, `upgrade gateway "gw1"`)
	}
	f.upgrade(&f.gateways[0], process.Firn)
	root.gets(g, "access mode enforce", 0, "")
	f.goOn(100)
	if r := process.Try(t, old, process.GatewayArgs(t, f.etcdURL, f.dir, "late")...); r.Exit != 13 {
		t.Errorf("an older gateway in a closed cluster: exit %d, %s", r.Exit, r.Stderr)
	}
	root.gets(g, "access mode report", 0, "")
	f.upgrade(&f.gateways[0], old)
	f.settle()
	f.finish()
}
