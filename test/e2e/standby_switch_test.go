//go:build system || long

package e2e

import (
	"testing"
)

// TestStandbyAfterBackupsWereRemoved checks that a primary's backups still count once those of its last term are gone.
func TestStandbyAfterBackupsWereRemoved(t *testing.T) {
	a, b := twoSites(t, "file://"+t.TempDir())
	a.Command("volume", "backup", "db")
	a.Command("volume", "backup", "db")
	a.Command("volume", "set", "db", "backup=none")
	a.Command("volume", "demote", "db", "offsite")
	b.Command("volume", "follow", "offsite", "db")
	a.Command("backup", "rm", "offsite", "db", "--all", "--force", "--yes")
	a.Command("volume", "promote", "db", "--force")
	a.write("db", "-P 2 0 4k")
	a.Command("backup", "db", "offsite", "--full")
	b.Command("volume", "follow", "offsite", "db")
	b.equals(a)
}

// TestStandbyThatCannotShrink checks that what one site has cut off does not come back in the backups of the other.
func TestStandbyThatCannotShrink(t *testing.T) {
	a, b := twoSites(t, "file://"+t.TempDir())
	a.Command("snapshot", "create", "db@base")
	a.Command("volume", "clone", "db@base", "copy")
	a.Command("volume", "set", "copy", "backup=offsite")
	a.Command("volume", "demote", "copy")
	b.Command("volume", "follow", "offsite", "copy")
	b.Command("volume", "promote", "copy")
	b.Command("volume", "resize", "copy", "3M", "--shrink", "--yes")
	b.Command("volume", "demote", "copy")
	a.Command("volume", "promote", "copy")
	a.Command("volume", "demote", "copy")
	b.Command("volume", "promote", "copy")
	b.read("copy", "-P 1 0 3M")
	b.read("copy", "-P 0 3M 9M")
}
