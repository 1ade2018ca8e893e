//go:build e2e || system || long

package e2e

import (
	"encoding/json"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestScrubCommands: a pause outlasts a kill and shows in health, and a started pass reads what was written.
func TestScrubCommands(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	_, etcd := process.Etcd(t, dir+"/etcd")
	flags := []string{"--disk", dir + "/a=1G", "--disk", dir + "/b=1G", "--repair-rate", "50M", "--repair-share", "40"}
	node := process.Node(t, etcd, 1, flags...)
	g := process.Gateway(t, etcd, dir, "gw1", "--memory", "0")
	g.Command("volume", "create", "v", "64M")
	qemuIO(t, g.URI("v"), "write -P 7 0 8M")
	awaitOutput(t, g, "disk scrub pause", 0, "paused")

	node.Kill()
	awaitOutput(t, g, "disk scrub", 0, "unknown")
	awaitOutput(t, g, "disk scrub resume", 6)
	node.Again()
	awaitOutput(t, g, "health", 0, "and on 1 more disk")
	qemuIO(t, g.URI("v"), "read -P 7 0 8M")

	awaitOutput(t, g, "disk scrub start", 0, "LAST PASS")
	process.Until(t, "a complete pass", func() bool {
		var disks [2]struct {
			Bytes int64  `json:"last_bytes"`
			Ended string `json:"last_ended"`
		}
		if err := json.Unmarshal([]byte(g.Command("disk", "scrub", "--json")), &disks); err != nil {
			t.Fatal(err)
		}
		return disks[0].Bytes+disks[1].Bytes == 8<<20 && disks[0].Ended != "" && disks[1].Ended != ""
	})
	if out := g.Command("status"); strings.Contains(out, "scrubbing") {
		t.Errorf("after the pause: %s", out)
	}
}
