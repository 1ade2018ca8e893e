//go:build system || long

package guest

import (
	"os"
	"strings"
	"testing"
)

// howtoBlock returns the code block of a docs page that begins with the given text, so that the
// tests run exactly what the page shows.
func howtoBlock(t testing.TB, page, begins string) string {
	t.Helper()
	text, err := os.ReadFile(page)
	if err != nil {
		t.Fatal(err)
	}
	for _, block := range strings.Split(string(text), "```") {
		_, block, _ = strings.Cut(block, "\n") // skip the language
		if strings.HasPrefix(block, begins) {
			return block
		}
	}
	t.Fatalf("%s has no block that begins with %q", page, begins)
	return ""
}
