//go:build system || long

package life

import (
	"slices"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// otherSite in a tour leads to the other cluster.
const otherSite = "(other site)"

// tour lists operations that must all find something to do, in this order. Random runs take too long before
// they get that far.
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
	takeTour(t, firstWithSites+1, tour)
}

// TestTourOfClaims makes each call of Kubernetes, on cold data.
func TestTourOfClaims(t *testing.T) {
	t.Parallel()
	takeTour(t, firstWithClaims+2, []string{"csi (group snapshot)", "(write)", "tier now", "csi (restore)",
		"volume rename", "csi (delete group snapshot)", "csi (clone)", "csi (delete)", "csi (create)", "csi (snapshot)",
		"csi (expand)", "csi (delete snapshot)", "trash empty"})
}

func takeTour(t *testing.T, seed uint64, tour []string) {
	w := newWorld(t, examine(t, process.Firn), seed, false)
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
			if strings.HasPrefix(name, "csi ") { // Kubernetes repeats a call until it succeeds
				w.await(falseRefusal, func() string {
					o := w.perform(s)
					w.judge(o)
					return summary(o.Result)
				})
			} else {
				w.alone(s)
			}
			if s.subject != nil {
				w.focus = s.subject.id
			}
		}
	}, w.end)
	if len(w.violations) > 0 {
		v := w.violations[0]
		t.Errorf("step %d: %s: %s\n\n%s", v.step, v.kind, v.text, strings.Join(w.history, "\n"))
	}
}
