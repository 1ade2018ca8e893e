package cli

import (
	"strings"
	"testing"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
)

// TestCheck checks that a check continues while it makes progress. It must end with the last group,
// or with the problem that stops it.
func TestCheck(t *testing.T) {
	clock := time.Unix(0, 0)
	state := func(left uint32, listed uint64, problem string) *api.TierResponse {
		return &api.TierResponse{Check: &api.TierCheck{Groups: 4, Left: left, Listed: listed,
			Problem: problem}}
	}
	for _, c := range []struct {
		name      string
		responses []*api.TierResponse // ten seconds apart; nil means none
		done      bool
		kind      block.Kind
		text      string // of the error or of the progress
	}{
		{"done", []*api.TierResponse{state(4, 0, ""), state(2, 100, ""), state(0, 200, "")}, true, 0, ""},
		{"half of it", []*api.TierResponse{state(4, 0, ""), state(2, 100, "")}, false, 0,
			"2 of 4 groups, 100 objects, about 10s"},
		{"a large group", []*api.TierResponse{state(4, 0, ""), state(4, 100, ""), state(4, 200, ""),
			state(4, 300, ""), state(4, 400, "")}, false, 0, "0 of 4 groups, 400 objects"},
		{"a store that is away", []*api.TierResponse{state(4, 0, "no bucket"), state(4, 0, "no bucket"),
			state(4, 0, "no bucket"), state(4, 0, "no bucket")}, false, block.Unavailable, "no bucket"},
		{"no leader", []*api.TierResponse{state(1, 0, ""), state(1, 0, ""), state(1, 0, ""), state(1, 0, "")},
			false, block.Unavailable, "no leader that answers"},
		{"an older gateway", []*api.TierResponse{{}}, false, block.Unsupported, "older build"},
	} {
		k := fsckRun{now: func() time.Time { return clock }, begun: clock, moved: clock}
		var done bool
		var err error
		for i, a := range c.responses {
			if done || err != nil {
				t.Errorf("%s: it ends with answer %d: %v", c.name, i, err)
			}
			done, err = k.take(a, nil)
			if i < len(c.responses)-1 {
				clock = clock.Add(10 * time.Second)
			}
		}
		switch {
		case done != c.done || (err != nil) != (c.kind != 0):
			t.Errorf("%s: done %v, %v", c.name, done, err)
		case err != nil:
			if block.KindOf(err) != c.kind || !strings.Contains(err.Error(), c.text) {
				t.Errorf("%s: %v", c.name, err)
			}
		case !strings.Contains(k.String(), c.text):
			t.Errorf("%s: %q", c.name, k.String())
		}
	}
}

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
