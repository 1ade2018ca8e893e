package await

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
