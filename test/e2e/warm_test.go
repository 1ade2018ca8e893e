//go:build e2e || system || long

package e2e

import (
	"encoding/json"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// cacheStats holds the fields of `firn cache stats --json` that the tests need.
type cacheStats struct {
	Held   int64  `json:"held_bytes"`
	Room   int64  `json:"room_bytes"`
	Memory uint64 `json:"memory_reads"`
	Ahead  uint64 `json:"readahead_reads"`
	Used   int64  `json:"readahead_used_bytes"`
}

func statsOf(t *testing.T, s *process.Role) (c cacheStats) {
	t.Helper()
	if err := json.Unmarshal([]byte(s.Command("cache", "stats", "--json")), &c); err != nil {
		t.Fatal(err)
	}
	return c
}

// TestWarming checks that NBD CACHE, SCSI PRE-FETCH and `firn cache warm` fill the cache through
// all layers without sending data to the client, and that `firn cache drop` empties it.
func TestWarming(t *testing.T) {
	t.Parallel()
	s := upISCSI(t, "--volume", "v=64M")
	uri := s.URI("v")
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 17 0 8M", "-c", "write -P 18 40M 4M", uri)
	if held := statsOf(t, s.Role).Held; held != 0 {
		t.Errorf("%d bytes are cached before anything was read", held)
	}

	got := libnbd(t, uri, `
print(h.can_cache())
h.cache(1<<20, 0)
before = time.monotonic()
print(h.pread(4096, 4096)[0])
h.set_strict_mode(0)
try:
    h.cache(1<<20, 64<<20)
except nbd.Error as e:
    print(e.errno)
`)
	if got != "True\n17\nEINVAL\n" {
		t.Errorf("libnbd says %q", got)
	}
	warm := statsOf(t, s.Role)
	if warm.Held < 1<<20 || warm.Memory == 0 {
		t.Errorf("after NBD CACHE of 1 MiB and a read of it: %+v", warm)
	}

	s.Command("cache", "drop")
	if held := statsOf(t, s.Role).Held; held != 0 {
		t.Errorf("%d bytes are cached after a drop", held)
	}
	r := process.Try(t, "iscsi-test-cu", "-d", "-n", "-t", "SCSI.Prefetch10", "iscsi://"+s.ISCSI+"/"+iqn+"v/0")
	if r.Exit != 0 || strings.Contains(r.Stdout, "[SKIPPED]") {
		t.Errorf("iscsi-test-cu: exit %d\n%s", r.Exit, r.Stdout)
	}
	if held := statsOf(t, s.Role).Held; held < 100<<10 {
		t.Errorf("SCSI PRE-FETCH brought %d bytes", held)
	}

	var ended struct {
		Bytes    int64 `json:"warmed_bytes"`
		Complete bool  `json:"complete"`
	}
	if err := json.Unmarshal([]byte(s.Command("cache", "warm", "v", "--json")), &ended); err != nil ||
		!ended.Complete || ended.Bytes != 12<<20 {
		t.Errorf("cache warm ends with %+v, %v", ended, err)
	}
	if held := statsOf(t, s.Role).Held; held < 12<<20 {
		t.Errorf("%d bytes are cached after cache warm", held)
	}
	if out := s.Command("cache", "drop", "v"); !strings.Contains(out, "holds nothing of v") {
		t.Errorf("cache drop says %q", out)
	}
	if out := s.Command("status"); !strings.Contains(out, "cache: ") {
		t.Errorf("no word of the cache in\n%s", out)
	}
}

// TestReadaheadOfClients checks that readahead serves a client that reads sequentially, and that
// the data is correct.
func TestReadaheadOfClients(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir(), "--volume", "v=64M")
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 17 0 32M", s.URI("v"))
	libnbd(t, s.URI("v"), `
for at in range(0, 32<<20, 1<<17):
    assert h.pread(1<<17, at) == b'\x11' * (1<<17), at
`)
	if c := statsOf(t, s); c.Ahead < 200 || c.Used < 24<<20 {
		t.Errorf("after 256 sequential reads of 128 KiB: %+v", c)
	}
}

// TestCacheCommandsWithoutCache checks that each cache command reports what is missing.
func TestCacheCommandsWithoutCache(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir(), "--memory", "0", "--volume", "v=64M")
	if out := s.Command("cache", "stats"); !strings.Contains(out, "--memory 0") {
		t.Errorf("cache stats says %q", out)
	}
	for _, args := range [][]string{{"cache", "warm", "v"}, {"cache", "drop"}} {
		r := process.Try(t, process.Firn, append(args, "--api", s.API)...)
		if r.Exit != 13 || !strings.Contains(r.Stderr, "--memory 0") {
			t.Errorf("%s: exit %d, %q", args, r.Exit, r.Stderr)
		}
	}
}
