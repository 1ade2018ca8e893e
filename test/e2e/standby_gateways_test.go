//go:build system || long

package e2e

import (
	"fmt"
	"testing"

	"firn.io/firn/test/process"
)

// TestStandbyAtSeveralGateways follows at three gateways, of which two die in turn. The last one promotes.
func TestStandbyAtSeveralGateways(t *testing.T) {
	url := "file://" + t.TempDir()
	a, _ := twoSites(t, url)
	_, etcd := process.Etcd(t, t.TempDir())
	process.Node(t, etcd, 1, "--disk", t.TempDir()+"=4G")
	var gateways []standbySite
	for _, id := range []string{"gw1", "gw2", "gw3"} {
		gateways = append(gateways, standbySite{process.Gateway(t, etcd, t.TempDir(), id), t})
	}
	last := gateways[2]
	last.Command("store", "add", "offsite", url)
	last.Command("volume", "follow", "offsite", "db")
	for i, dying := range gateways[:2] {
		a.write("db", fmt.Sprint("-P ", 10+i, " 0 64M"))
		a.Command("volume", "backup", "db")
		for _, g := range gateways[i:] {
			g.Command("volume", "follow", "offsite", "db")
			g.equals(a)
		}
		a.write("db", fmt.Sprint("-P ", 20+i, " 0 64M"))
		a.Command("volume", "backup", "db")
		dying.Kill()
		process.Until(t, "the standby to catch up", func() bool {
			return process.Try(t, "qemu-io", "-r", "-f", "raw", "-c", fmt.Sprint("read -P ", 20+i, " 0 4k"),
				last.URI("db")).Exit == 0
		})
		last.equals(a)
	}
	a.write("db", "-P 30 1M 4k")
	a.Command("volume", "demote", "db")
	last.Command("volume", "promote", "db")
	last.read("db", "-P 30 1M 4k")
	last.write("db", "-P 31 0 4k")
}
