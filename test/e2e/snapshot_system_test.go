//go:build system || long

package e2e

import (
	"strings"
	"syscall"
	"testing"

	"firn.io/firn/test/process"
)

// TestLeaderOfASetIsKilled kills the gateway that leads a set of snapshots, while the set waits for
// nodes. The gateway that has the other volume removes the whole set.
func TestLeaderOfASetIsKilled(t *testing.T) {
	t.Parallel()
	c := startCluster(t)
	leader, other := c.gateway, process.Gateway(t, c.etcdURL, c.dir, "gw2")
	leader.Command("volume", "create", "db", "16M")
	leader.Command("volume", "create", "log", "16M")
	dialVolume(t, leader.NBD, "db", 1)
	dev := dialVolume(t, other.NBD, "log", 1)
	for _, n := range c.nodes[:2] {
		n.Signal(syscall.SIGSTOP)
	}
	process.Launch(t, process.Firn, "snapshot", "create", "db@m", "log@m", "--api", leader.API)
	listed := func(text string) bool { return strings.Contains(other.Command("snapshot", "ls"), text) }
	process.Until(t, "the set to begin", func() bool { return listed("@m") })
	leader.Kill()
	for _, n := range c.nodes[:2] {
		n.Signal(syscall.SIGCONT)
	}
	process.Until(t, "the set to be removed", func() bool { return !listed("@") })
	if err := dev.WriteAt(t.Context(), make([]byte, 4096), 0); err != nil {
		t.Errorf("the client of the other gateway: %v", err)
	}
	process.Until(t, "the same set, taken again", func() bool {
		return process.Try(t, process.Firn, "snapshot", "create", "db@m", "log@m", "--api", other.API).Exit == 0
	})
}
