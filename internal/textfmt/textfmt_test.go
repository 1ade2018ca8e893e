package textfmt

import (
	"testing"
)

func TestQuote(t *testing.T) {
	t.Parallel()
	for word, want := range map[string]string{"/srv/a-b_c.d": "/srv/a-b_c.d", "my disk": "'my disk'", "": "''",
		"it's": `'it'\''s'`, "a&b": "'a&b'", "~x": "'~x'"} {
		if got := Quote(word); got != want {
			t.Errorf("%q: %s", word, got)
		}
	}
}
