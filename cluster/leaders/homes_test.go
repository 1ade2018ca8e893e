package leaders

import (
	"math/rand/v2"
	"slices"
	"testing"

	"firn.io/firn/internal/block"
)

// separateVolumes returns volumes with one group each, which the given nodes lead.
func separateVolumes(leaders ...block.NodeID) (w *world, uses []Demand) {
	w = &world{Planner: NewPlanner()}
	for i, n := range leaders {
		led := Led{Group: block.GroupID(i), Term: 1, Successors: []block.NodeID{n%3 + 1, (n+1)%3 + 1}}
		w.groups, w.spans = append(w.groups, Group{Led: led, Leader: n}), append(w.spans, []block.GroupID{led.Group})
		uses = append(uses, demand("a", byte(i), 99))
	}
	return w, uses
}

func TestHomesAreLeftOnlyForASmallerSpread(t *testing.T) {
	w, uses := separateVolumes(1, 2, 3, 2, 3, 1)
	w.run(15, uses...)
	w.run(700, uses[1:]...)
	w.Planner = NewPlanner()
	w.run(15, uses[1:]...)
	if w.run(15, uses...); w.moves != 0 {
		t.Errorf("%d moves as a use ended, the coordinator changed, and the use began again", w.moves)
	}
	w.run(700, uses[1:5]...)
	if !slices.ContainsFunc(w.groups[1:5], func(g Group) bool { return g.Leader == 1 }) {
		t.Error("node 1 leads none of four used volumes")
	}
}

func TestANewUseGivesWay(t *testing.T) {
	w, uses := separateVolumes(1, 1, 2)
	w.run(15, uses[0], uses[2])
	if w.run(15, uses...); w.moves != 1 || w.groups[1].Leader != 3 {
		t.Errorf("%d moves: %+v", w.moves, w.groups)
	}
}

func TestOverlappingVolumesComeToRest(t *testing.T) {
	for seed := range uint64(50) {
		r, w := rand.New(rand.NewPCG(seed, 1)), newWorld()
		for i := range w.groups {
			g, on := &w.groups[i], r.Perm(3+int(seed%3))
			g.Leader = block.NodeID(on[0] + 1)
			g.Successors = []block.NodeID{block.NodeID(on[1] + 1), block.NodeID(on[2] + 1)}
		}
		var uses []Demand
		w.spans = nil
		for v := range byte(6) {
			ids := r.Perm(len(w.groups))
			w.spans = append(w.spans, []block.GroupID{block.GroupID(ids[0]), block.GroupID(ids[1])})
			uses = append(uses, demand("a", v, 99))
		}
		w.run(60, uses...)
		w.moves = 0
		if w.run(140, uses...); w.moves != 0 {
			t.Errorf("seed %d: %d late moves", seed, w.moves)
		}
	}
}
