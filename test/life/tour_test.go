package life

import (
	"slices"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// otherSite in a tour leads to the other cluster.
const otherSite = "(other site)"

// tour lists operations that must all find something to do, in this order. Random runs are too long for `make test`
// before they get that far.
var tour = []string{
	"volume set (policy)", "store rm", otherSite,
	"volume follow", "(write to a standby)", "volume promote", otherSite,
	// A planned switch.
	"(write)", "volume demote", otherSite, "volume promote", "(write)", "volume backup", otherSite,
	"volume follow (again)",
	// A failover after which both sites have been written.
	"(half a backup, and a promotion)", otherSite, "volume follow (the way back)", "volume follow --force",
	"volume clone (standby)",
	// A live restore, whose backup the other site tries to remove.
	"restore --live (stopped)", "(write)", "snapshot create", otherSite, "backup rm (pinned)", "backup prune --now",
	"restore --all", otherSite, "volume flatten (live restore)", "backup serve",
}

func TestTourOfTwoSites(t *testing.T) {
	t.Parallel()
	w := newWorld(t, examine(t, process.Firn), firstWithSites+1, false)
	w.climate.steps = 0
	w.try(w.live, func() {
		for i, name := range tour {
			if w.number = i + 1; name == otherSite {
				w.goTo(w.otherSite())
				continue
			}
			op := operations[slices.IndexFunc(operations, func(op operation) bool { return op.name == name })]
			s := op.plan(w, w.dice(name))
			if s == nil {
				w.fail(stuck, "%s finds nothing to do", name)
			}
			if w.alone(s); s.subject != nil {
				w.focus = s.subject.id
			}
		}
	}, w.end)
	if len(w.violations) > 0 {
		t.Error(strings.Join(w.history, "\n"))
	}
}
