package e2e

import (
	"testing"

	"firn.io/firn/test/process"
)

// TestStandbyAfterBackupsWereRemoved checks that a primary's backups still count once those of its last term are gone.
func TestStandbyAfterBackupsWereRemoved(t *testing.T) {
	process.LeftToLong(t)
	a, b := twoSites(t, "file://"+t.TempDir())
	a.Command("volume", "backup", "db")
	a.Command("volume", "backup", "db")
	a.Command("volume", "set", "db", "backup=none")
	a.Command("volume", "demote", "db", "offsite")
	b.Command("volume", "follow", "offsite", "db")
	a.Command("backup", "rm", "offsite", "db", "--all", "--force", "--yes")
	a.Command("volume", "promote", "db")
	a.write("db", "-P 2 0 4k")
	a.Command("backup", "db", "offsite", "--full")
	b.Command("volume", "follow", "offsite", "db")
	b.equals(a)
}
