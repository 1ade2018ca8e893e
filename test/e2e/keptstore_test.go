//go:build e2e || system || long

package e2e

import (
	"testing"

	"firn.io/firn/test/process"
	"firn.io/firn/test/released"
)

// TestKeptStore opens a store as commit b281c12f wrote it. The clone vm has backups of format 3, with 11 objects in a
// chunk and a loan from its template. There are also the cluster's description, and the note that db was demoted.
func TestKeptStore(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	released.Unpack(t, "testdata/stores/format3.tar.zst", dir)
	s := process.Up(t, t.TempDir())
	s.Command("store", "add", "far", "file://"+dir)
	wantAllOf(t, s.Command("restore", "far", "--all", "--yes"), "template base", "LUN 0", "alice")

	s.Command("backup", "rm", "far", "base", "--all", "--yes")
	s.Command("restore", "far", "vm", "--name", "orphan")
	for _, name := range []string{"vm", "orphan"} {
		qemuIO(t, s.URI(name), "read -P 1 0 4k", "read -P 2 4k 40k", "read -P 1 44k 5076k", "read -P 0 5M 3M")
	}

	s.Command("volume", "follow", "far", "db", "--name", "second")
	s.Command("volume", "promote", "second") // without the note, this needs --force
	qemuIO(t, s.URI("second"), "read -P 3 0 1M", "write 0 4k")
}
