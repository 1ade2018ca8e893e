//go:build e2e || system || long

package e2e

import (
	"regexp"
	"testing"

	"firn.io/firn/test/process"
)

// TestLeadersGather checks that a volume in use gets one leading node, and that users can see this and the latency
// of the disks.
func TestLeadersGather(t *testing.T) {
	s := process.Up(t, t.TempDir(), "--nodes", "3")
	s.Command("volume", "create", "v", "64M", "--replicas", "3")
	dev, leadsAll := dialVolume(t, s.NBD, "v", 1), regexp.MustCompile(`(?m) 6 +6$`)
	process.Until(t, "one node to lead all six groups", func() bool {
		for i := range int64(64) {
			if err := dev.WriteAt(t.Context(), make([]byte, 4096), i<<20); err != nil {
				t.Fatal(err)
			}
		}
		return leadsAll.MatchString(s.Command("node", "ls"))
	})
	writes := regexp.MustCompile(`firn_disk_latency_seconds_count\S*operation="write"} [1-9]`)
	if n := len(writes.FindAllString(page(t, s, "/metrics"), -1)); n != 3 {
		t.Errorf("%d disks have a latency of writes", n)
	}
}
