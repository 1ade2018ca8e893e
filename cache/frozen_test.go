package cache

import (
	"testing"

	"firn.io/firn/internal/block"
)

// Views of one snapshot share its blocks. Those stay when one view ends, however it ends, and when all
// have been closed.
func TestViewsOfASnapshotShareItsBlocks(t *testing.T) {
	s := newStage(t)
	s.v.End(true)
	view := func() *Parent {
		b := &snapshotView{scripted: s.scripted}
		v := s.v.cache.ForParent(s.loop, s.loop, b)
		v.Watch(func() {}, func(error) {})
		return v
	}
	held := func(p *Parent) bool { return p.cached.mem.get(p.cached.space(3), 3) != nil }
	one, two := view(), view()
	s.v = one.cached
	s.keep(3, 1, 7)
	if !held(two) {
		t.Error("the other view does not have the block")
	}
	removed := block.Errorf(block.NotFound, "removed")
	s.ended(removed) // tells the latest view
	if !held(one) {
		t.Error("a view lost its blocks with another one")
	}
	one.Close(func(error) {})
	if last := view(); !held(last) {
		t.Error("the next view does not have the block")
	}
	s.ended(removed)
	if held(view()) {
		t.Error("the blocks of a removed snapshot are still held")
	}
}

// snapshotView is a view of a snapshot.
type snapshotView struct{ *scripted }

func (s *snapshotView) AttachEpoch() block.AttachEpoch { return block.AttachEpoch{Nonce: 1} }
func (s *snapshotView) Replaced() block.AttachEpoch    { return block.AttachEpoch{Nonce: 1, Seen: 1} }
