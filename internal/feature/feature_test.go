package feature

import (
	"fmt"
	"os"
	"strings"
	"testing"
)

// TestTableIsDocumented also pins the numbers, which are stored: a change of one needs a change of the format's page.
func TestTableIsDocumented(t *testing.T) {
	t.Parallel()
	page, err := os.ReadFile("../../docs/internals/format/catalog.md")
	if err != nil {
		t.Fatal(err)
	}
	cell := func(n int) string {
		if n == 0 {
			return " "
		}
		return fmt.Sprintf(" %d ", n)
	}
	for f, r := range table {
		if r.name == "" || r.release == "" || r.reason == "" || r.catalog == 0 && r.group == 0 {
			t.Errorf("feature %d lacks a name, a release, a reason or a level: %+v", f, r)
		}
		line := fmt.Sprintf("| %s |%s|%s|%s| %s |", r.name, cell(int(r.catalog)), cell(int(r.group)), cell(r.record),
			r.release)
		if !strings.Contains(string(page), line) {
			t.Errorf("the page on the catalog lacks the row %s", line)
		}
	}
}
