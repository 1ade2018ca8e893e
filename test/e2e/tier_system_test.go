//go:build system || long

package e2e

import (
	"encoding/json"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"firn.io/firn/test/process"
)

// TestTierMakesRoom moves a volume that fills the disks to an S3 server by command, which makes
// room for another one. Every byte must be readable over iSCSI, without a node that led some of its
// groups, and through a gateway that has not read any of it before.
func TestTierMakesRoom(t *testing.T) {
	const bytes = 224 << 20
	dir := t.TempDir()
	s3 := process.S3(t, t.TempDir())
	url := s3.URL("cold", s3.Addr)
	c := startClusterOf(t, dir, func(i int) []string {
		return []string{"--disk", fmt.Sprintf("%s/node%d=512M", dir, i+1), "--tier", url, "--tier-after", "never"}
	})
	fill := func(volume string, seed uint64) process.Result {
		t.Helper()
		image(t, filepath.Join(dir, volume), bytes, seed)
		c.gateway.Command("volume", "create", volume, fmt.Sprint(bytes))
		return process.Try(t, "nbdcopy", filepath.Join(dir, volume), c.gateway.URI(volume))
	}
	if r := fill("first", 1); r.Exit != 0 {
		t.Fatal(r.Stderr)
	}
	before := c.live()
	if r := fill("second", 2); r.Exit == 0 || !strings.Contains(r.Stderr, "No space") {
		t.Fatalf("both volumes fit on the disks: exit %d, %s", r.Exit, r.Stderr)
	}
	onceIdle(t, c.gateway, "volume", "rm", "second", "--now", "--yes")

	begin := time.Now()
	var now struct {
		Cold int64 `json:"cold_bytes"`
		Used int64 `json:"used_bytes"`
	}
	if err := json.Unmarshal([]byte(c.gateway.Command("tier", "now", "first", "--json")), &now); err != nil ||
		now.Cold < bytes/2 || now.Used != 0 {
		t.Errorf("it ends with %+v, %v", now, err)
	}
	process.Measured(t, "%d MiB in the object store after %.1f s", now.Cold>>20, time.Since(begin).Seconds())
	process.Until(t, "the disks to be free of it", func() bool {
		for i, left := range c.live() {
			if left > before[i]/10 {
				return false
			}
		}
		return true
	})
	if r := fill("second", 2); r.Exit != 0 {
		t.Fatalf("there is no room now: %s", r.Stderr)
	}

	other := process.Gateway(t, c.etcdURL, dir, "gw2", "--iscsi", process.Addr(t))
	for i, n := range c.nodes {
		if metric(t, n, fmt.Sprintf(`firn_node_leading{node="%d"}`, i+1)) > 0 {
			n.Kill()
			break
		}
	}
	for _, volume := range []string{"first", "second"} {
		// Logins are refused until every group of the volume has a new leader.
		process.Until(t, "all bytes of "+volume, func() bool {
			r := process.Try(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", filepath.Join(dir, volume),
				"iscsi://"+other.ISCSI+"/"+iqn+volume+"/0")
			if r.Exit != 0 && !strings.Contains(r.Stderr, "Service unavailable") {
				t.Fatalf("compare %s: exit %d, %s%s", volume, r.Exit, r.Stdout, r.Stderr)
			}
			return r.Exit == 0
		})
	}
	process.Measured(t, "all of it, and the second volume: %.1f s", time.Since(begin).Seconds())
}
