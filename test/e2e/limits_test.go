//go:build e2e || system || long

package e2e

import (
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestLimits checks that limits hold back the clients of each protocol, and what becomes of them in copies.
func TestLimits(t *testing.T) {
	t.Parallel()
	s, store := upISCSI(t), "file://"+t.TempDir()
	has := func(volume, want string) {
		t.Helper()
		_, rest, _ := strings.Cut(s.Command("volume", "show", volume), "\nlimits")
		if got, _, _ := strings.Cut(rest, "\n"); strings.TrimSpace(got) != want {
			t.Errorf("%s has the limits %q, want %q", volume, got, want)
		}
	}
	s.Command("volume", "create", "a", "8M", "--iops", "2000", "--bandwidth", "1M")
	s.Command("volume", "create", "b", "8M")
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write 0 4k", s.URI("b")) // it stays attached for a while
	s.Command("volume", "set", "b", "bandwidth=1M")
	for volume, uri := range map[string]string{"a": s.URI("a"), "b": "iscsi://" + s.ISCSI + "/" + iqn + "b/0"} {
		process.Until(t, "a client of "+uri+" to be held back", func() bool {
			process.Run(t, "qemu-io", "-f", "raw", "-c", "aio_read 0 1M", "-c", "aio_write 1M 1M",
				"-c", "aio_flush", uri)
			return metric(t, s.Role, `firn_volume_held_seconds_total{by="limit",volume="`+volume+`"}`) > 0 &&
				strings.Contains(s.Command("top"), " limit ")
		})
	}

	s.Command("snapshot", "create", "a@s")
	s.Command("volume", "clone", "a@s", "clone")
	has("clone", "")
	s.Command("backup", "a", store)
	s.Command("restore", store, "a", "--name", "restored")
	has("restored", "iops=2000 bandwidth=1M")
	s.Command("volume", "set", "a", "read-only=on", "iops=50", "bandwidth=none")
	for _, bad := range []string{"iops=0", "iops=-1", "iops=9", "iops=many", "bandwidth=100", "bandwidth=2T"} {
		if said := process.Try(t, process.Firn, "volume", "set", "a", bad, "--api", s.API).Stderr; !strings.Contains(
			said, "or none") {
			t.Errorf("%s: %q", bad, said)
		}
	}
	s.Command("volume", "rename", "a", "c")
	has("c", "iops=50")
}
