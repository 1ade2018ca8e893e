package member

import (
	"slices"
	"testing"
)

func count(all []etcdCandidate, is func(etcdCandidate) bool) (n int) {
	for _, c := range all {
		if is(c) {
			n++
		}
	}
	return n
}

// TestVotersOfEveryCluster follows the leader's steps from every state of up to five members (M4).
func TestVotersOfEveryCluster(t *testing.T) {
	var extend func([]etcdCandidate)
	extend = func(all []etcdCandidate) {
		settleVoters(t, all)
		for kind := 0; kind < 12 && len(all) < 5; kind++ {
			extend(append(slices.Clone(all), etcdCandidate{id: uint64(len(all)), voter: kind&1 > 0, leaving: kind&2 > 0,
				working: kind/4 == 0, lost: kind/4 == 2}))
		}
	}
	for _, leaving := range []bool{false, true} {
		extend([]etcdCandidate{{voter: true, leader: true, working: true, leaving: leaving}})
	}
}

func settleVoters(t *testing.T, begin []etcdCandidate) {
	all := slices.Clone(begin)
	voters := func() int { return count(all, func(c etcdCandidate) bool { return c.voter }) }
	working := func() int { return count(all, func(c etcdCandidate) bool { return c.voter && c.working }) }
	if 2*working() <= voters() {
		return
	}
	staying := count(all, func(c etcdCandidate) bool { return !c.leaving })
	for step := 0; ; step++ {
		for i := range all {
			all[i].lost = all[i].lost || !all[i].working && step >= 3 // time passes
		}
		action, id := nextVoterChange(all, staying, step < 3)
		if action == keepVoters && step < 3 {
			continue
		} else if action == keepVoters {
			break
		}
		if action == removeMember && all[id].leader || action != removeMember && !all[id].working || step > 12 {
			t.Fatalf("%+v: step %d is %d for member %d", begin, step, action, id)
		}
		all[id].voter = action != removeMember // a removed member returns as a learner
		for i := 0; i < len(all) && action == handOverTo; i++ {
			all[i].leader = all[i].id == id
		}
		if 2*working() <= voters() {
			t.Fatalf("%+v loses its majority: %+v", begin, all)
		}
	}
	fit := count(all, func(c etcdCandidate) bool { return c.working && !c.leaving })
	if 2*fit <= count(all, func(c etcdCandidate) bool { return c.voter && !c.leaving }) {
		return // those that leave are still needed
	}
	if voters() != 1 && voters() != 3 || staying < 3 && voters() != 1 ||
		slices.ContainsFunc(all, func(c etcdCandidate) bool { return c.voter && (c.leaving || c.lost && fit >= 3) }) ||
		fit >= 3 && voters() != 3 {
		t.Fatalf("%+v ends as %+v", begin, all)
	}
}
