//go:build e2e || system || long

package e2e

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"firn.io/firn/test/process"
	"firn.io/firn/tier"
)

// TestBackupOfSameBytes: of a disk that was written again, only what differs goes up, and only footers come down.
func TestBackupOfSameBytes(t *testing.T) {
	b := startBackedUp(t)
	b.Command("backup", "vm1", b.url, "--bandwidth", "100M")
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 7 5M 64k", b.file)
	process.Run(t, "qemu-img", "convert", "-n", "-f", "raw", "-O", "raw", b.file, b.URI("vm1"))
	undo := b.on(http.MethodGet, "/0/", func(w http.ResponseWriter, r *http.Request, real http.Handler) {
		var from, to int
		if _, err := fmt.Sscanf(r.Header.Get("Range"), "bytes=%d-%d", &from, &to); err != nil ||
			to-from > tier.MaxFooterBytes {
			t.Errorf("%s was read from %d to %d: %v", r.URL.Path, from, to, err)
		}
		real.ServeHTTP(w, r)
	})
	var made struct {
		Stored int64 `json:"stored_bytes"`
	}
	if err := json.Unmarshal([]byte(b.Command("backup", "vm1", b.url, "--json")), &made); err != nil ||
		made.Stored > 64<<10 {
		t.Errorf("%d bytes were stored: %v", made.Stored, err)
	}
	undo()
	b.restores(b.file)
	b.Settled()
	if out := b.Command("snapshot", "ls", "vm1"); strings.Count(out, "vm1@backup-") != 1 {
		t.Errorf("the snapshot that was compared should be gone:\n%s", out)
	}
	b.fails(2, "such as 100M", "backup", "vm1", b.url, "--bandwidth", "fast")
}
