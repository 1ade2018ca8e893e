package cli

import (
	"strings"
	"testing"

	"firn.io/firn/api"
)

// TestCheckView checks that the findings are described in words, and that only missing objects
// count as a failure.
func TestCheckView(t *testing.T) {
	show := func(c *api.TierCheck) (string, bool) {
		var b strings.Builder
		writeCheck(&b, c)
		return b.String(), intact(c)
	}
	text, whole := show(&api.TierCheck{Groups: 1, Listed: 12, Orphans: 2, Unsettled: 3, Foreign: 1,
		Names: []string{"7/readme"}})
	for _, want := range []string{"12 objects in the store, compared with 1 group\n", "2 that nobody needs",
		"3 that no volume refers to yet", "  7/readme\n", "nothing is missing"} {
		if !whole || !strings.Contains(text, want) {
			t.Errorf("whole %v, %q lacks %q", whole, text, want)
		}
	}
	text, whole = show(&api.TierCheck{Groups: 1, Listed: 12, Missing: 1,
		Lost: []*api.TierRange{{Volume: "v", Offset: 4096, Bytes: 8192, Object: "7/1-1-1-1"}}, LostMore: 5})
	for _, want := range []string{"1 object missing", "v\t4096\t8192\t7/1-1-1-1\n", "and 5 others"} {
		if whole || !strings.Contains(text, want) {
			t.Errorf("whole %v, %q lacks %q", whole, text, want)
		}
	}
	text, whole = show(&api.TierCheck{Groups: 1, Listed: 12, Lost: []*api.TierRange{
		{Volume: "v", Bytes: 4096, Object: "7/1-1-1-1", Damaged: true},
		{Volume: "v", Offset: 8192, Bytes: 4096, Object: "7/1-1-1-1", Damaged: true}}})
	if whole || !strings.Contains(text, "1 object missing or damaged") {
		t.Errorf("a damaged object: whole %v, %q", whole, text)
	}
}
