//go:build e2e || system || long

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

// TestTierRecall moves a volume to an S3 server and back while the cluster is in use. Then it reads
// the whole volume without the server.
func TestTierRecall(t *testing.T) {
	const bytes = 64 << 20
	dir := t.TempDir()
	s3 := process.S3(t, t.TempDir())
	url := s3.URL("cold", s3.Addr)
	c := startClusterOf(t, dir, func(i int) []string {
		return []string{"--disk", fmt.Sprintf("%s/node%d=1G", dir, i+1), "--tier", url, "--tier-after", "never"}
	})
	image(t, filepath.Join(dir, "first"), bytes, 1)
	c.gateway.Command("volume", "create", "first", fmt.Sprint(bytes))
	process.Run(t, "nbdcopy", filepath.Join(dir, "first"), c.gateway.URI("first"))
	c.gateway.Command("tier", "now", "first")

	begin := time.Now()
	var back struct {
		Name string `json:"name"`
		Used int64  `json:"used_bytes"`
	}
	if err := json.Unmarshal([]byte(c.gateway.Command("tier", "recall", "first", "--json")), &back); err != nil ||
		back.Name != "first" || back.Used < bytes/2 {
		t.Errorf("it ends with %+v, %v", back, err)
	}
	process.Measured(t, "%d MiB back on the disks after %.1f s", back.Used>>20, time.Since(begin).Seconds())

	s3.Kill()
	// This gateway has not read any of the data before.
	other := process.Gateway(t, c.etcdURL, dir, "gw2", "--iscsi", process.Addr(t))
	process.Until(t, "all bytes without the object store", func() bool {
		r := process.Try(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", filepath.Join(dir, "first"),
			"iscsi://"+other.ISCSI+"/"+iqn+"first/0")
		if r.Exit != 0 && !strings.Contains(r.Stderr, "Service unavailable") {
			t.Fatalf("compare: exit %d, %s%s", r.Exit, r.Stdout, r.Stderr)
		}
		return r.Exit == 0
	})
}
