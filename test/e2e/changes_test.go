//go:build e2e || system || long

package e2e

import (
	"bytes"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// checkChanges compares snapshots of a volume that was written, trimmed and grown in between.
func checkChanges(t testing.TB, at, other *process.Role) {
	t.Helper()
	at.Command("volume", "create", "d", "64M")
	dev := dialVolume(t, at.NBD, "d", 1)
	defer dev.abort()
	write := func(b byte, off int64) {
		t.Helper()
		if err := dev.WriteAt(t.Context(), bytes.Repeat([]byte{b}, 64<<10), off); err != nil {
			t.Fatal(err)
		}
	}
	write(1, 0)
	write(1, 1<<20)
	write(1, 2<<20)
	at.Command("snapshot", "create", "d@sunday")
	write(2, 1<<20)
	write(2, 32<<20)
	if err := dev.Trim(t.Context(), 0, 64<<10); err != nil {
		t.Fatal(err)
	}
	at.Command("volume", "resize", "d", "80M")
	at.Command("snapshot", "create", "d@monday")
	write(3, 3<<20)

	const table = `         OFFSET          LENGTH  NOW
              0           65536  zeros
        1048576           65536  data
       33554432           65536  data
       67108864        16777216  zeros
16.2M of 80M changed: 128K of data, 16.1M of zeros
the size changed from 64M to 80M
`
	if got := other.Command("snapshot", "diff", "d@sunday", "d@monday"); got != table {
		t.Errorf("diff:\n%s", got)
	}
	const list = `[
  {"offset":0,"length":65536,"zero":true},
  {"offset":1048576,"length":65536,"zero":false},
  {"offset":33554432,"length":65536,"zero":false},
  {"offset":67108864,"length":16777216,"zero":true}
]
`
	if got := other.Command("snapshot", "diff", "d@sunday", "d@monday", "--json"); got != list {
		t.Errorf("diff --json:\n%s", got)
	}
	if got := other.Command("snapshot", "diff", "d@monday", "d@monday", "--json"); got != "[]\n" {
		t.Errorf("diff of one snapshot: %s", got)
	}
	monday := "nbd://" + other.NBD + "/d@monday"
	if got := process.Run(t, "nbdinfo", "--map=qemu:dirty-bitmap:sunday", "--totals", monday); !strings.Contains(got,
		"16973824  20.2%   1 dirty") {
		t.Errorf("nbdinfo: %s", got)
	}
	if out := process.Run(t, "/usr/bin/python3", "-c", incrementalCopy, "nbd://"+other.NBD+"/d@sunday", monday); out != "same\n" {
		t.Errorf("an incremental copy: %s", out)
	}

	at.Command("volume", "create", "e", "64M")
	at.Command("snapshot", "create", "e@monday")
	at.Command("snapshot", "rm", "d@sunday")
	for _, c := range []struct {
		exit         int
		older, newer string
		says         string
	}{
		{3, "d@sunday", "d@monday", "d@sunday is gone, so what changed since is unknown: make a full backup"},
		{3, "d@monday", "d@tuesday", "has no snapshot"},
		{2, "e@monday", "d@monday", "different volumes"},
		{2, "d", "d@monday", "is not a snapshot"},
	} {
		r := process.Try(t, process.Firn, "snapshot", "diff", c.older, c.newer, "--json", "--api", at.API)
		if r.Exit != c.exit || r.Stdout != "" || !strings.Contains(r.Stderr, c.says) {
			t.Errorf("diff %s %s: exit %d, %s%s", c.older, c.newer, r.Exit, r.Stdout, r.Stderr)
		}
	}
	at.Command("snapshot", "create", "d@tuesday")
	if r := process.Try(t, process.Firn, "snapshot", "diff", "d@tuesday", "d@monday", "--api", at.API); r.Exit != 2 ||
		!strings.Contains(r.Stderr, "write `firn snapshot diff d@monday d@tuesday`") {
		t.Errorf("diff in the wrong order: exit %d, %s", r.Exit, r.Stderr)
	}
}

// incrementalCopy turns a copy of the older snapshot into one of the newer, as backup tools do.
const incrementalCopy = `
import nbd, sys
old, new = nbd.NBD(), nbd.NBD()
old.connect_uri(sys.argv[1])
copy = bytearray(old.pread(32 << 20, 0) + old.pread(32 << 20, 32 << 20))
context = "qemu:dirty-bitmap:sunday"
new.add_meta_context(nbd.CONTEXT_BASE_ALLOCATION)
new.add_meta_context(context)
new.connect_uri(sys.argv[2])
assert new.can_meta_context(context) and new.can_meta_context(nbd.CONTEXT_BASE_ALLOCATION)
size = new.get_size()
copy += bytes(size - len(copy))
extents = {}
def take(name, offset, entries, err):
    extents.setdefault(name, []).extend(zip(entries[::2], entries[1::2]))
new.block_status(size, 0, take)
assert len(extents) == 2, extents
at = 0
for length, flags in extents[context]:
    if flags & 1:
        copy[at:at + length] = new.pread(length, at)
    at += length
assert at == size, extents
whole = b"".join(new.pread(16 << 20, at) for at in range(0, size, 16 << 20))
print("same" if copy == whole else "different")
`
