//go:build e2e || system || long

package e2e

import (
	"fmt"
	"testing"

	"firn.io/firn/test/process"
)

// TestConsoleAsOwner: an owner is not offered forms that only an admin may send.
func TestConsoleAsOwner(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir(), "--volume", "db=16M", "--volume", "old=16M")
	s.Command("store", "add", "offsite", "file://"+t.TempDir())
	s.Command("volume", "rm", "old", "--yes")
	for i := range 11 {
		s.Command("snapshot", "create", fmt.Sprintf("db@s%d", i))
	}
	c := openConsole(t, s, "--role", "owner")
	for _, page := range []struct{ path, shows, enabled string }{
		{"trash", "Empty the trash", "Restore old"},
		{"stores?q=db", "Backups", "Snapshots db"},
		{"access", "Add quota", ""},
	} {
		c.visit(page.path)
		c.shows("button", page.shows)
		if got := c.ask("enabled"); got != page.enabled {
			t.Errorf("on %s, an owner may press %q, want %q", page.path, got, page.enabled)
		}
	}

	c.visit("volumes/db")
	c.press("Show older")
	c.sees("s0")
	if got := evaluate[string](t, c.ctx, "document.activeElement.tagName"); got != "LI" {
		t.Errorf("the focus has left the time line for %s", got)
	}
	for _, total := range []int{12, 13} { // the suggested name is free, also within one minute
		c.press("Take snapshot")
		c.submit()
		c.shows(fmt.Sprintf(".timeline > :nth-child(%d)", total), "snapshot")
	}
}
