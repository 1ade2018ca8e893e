//go:build e2e || system || long

package e2e

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// live returns the bytes of live data on each node's disk.
func (c *cluster) live() (bytes [3]int64) {
	c.t.Helper()
	for i, n := range c.nodes {
		for line := range strings.Lines(page(c.t, n, "/metrics")) {
			if name, value, _ := strings.Cut(strings.TrimSpace(line),
				" "); strings.HasPrefix(name, "firn_disk_live_bytes{") {
				var f float64
				if _, err := fmt.Sscan(value, &f); err != nil {
					c.t.Fatal(err)
				}
				bytes[i] = int64(f)
			}
		}
	}
	return bytes
}

// TestTierTroubles checks that each problem with the object store is reported at the start and by
// `firn health`, with its own message, and that hot data is still served.
func TestTierTroubles(t *testing.T) {
	s3 := process.S3(t, t.TempDir())
	good := s3.URL("cold", s3.Addr)
	process.Up(t, t.TempDir(), "--tier", good)
	process.Until(t, "a cluster to take the prefix", func() bool {
		ids, err := filepath.Glob(filepath.Join(s3.Dir, "cold/firn/*/store-id"))
		return err == nil && len(ids) == 1
	})
	for _, c := range []struct{ name, url, secret, want string }{
		{"a wrong key", strings.Replace(good, "firn?", "other?", 1), "not-the-secret", "correct AWS_SECRET_ACCESS_KEY"},
		{"a missing bucket", strings.Replace(good, "cold", "missing", 1), "", "there is no bucket missing: create it"},
		{"a closed port", s3.URL("cold", process.Addr(t)), "", "connection refused"},
		{"a bucket of another cluster", good, "", "holds objects of another cluster"},
	} {
		t.Run(c.name, func(t *testing.T) {
			if c.secret != "" {
				t.Setenv("AWS_SECRET_ACCESS_KEY", c.secret)
			}
			s := process.Up(t, t.TempDir(), "--tier", c.url, "--volume", "v=64M")
			s.Await(s.Stderr, c.want)
			process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 7 0 1M", "-c", "read -P 7 0 1M", s.URI("v"))
			awaitOutput(t, s, "health", 0, c.want)
		})
	}
}
