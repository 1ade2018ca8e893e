package index_test

import (
	"testing"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/index/memstore"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// newTrimmedSnapshot returns a group with a snapshot of generation 1 that has three blocks. The volume
// has trimmed them. All of that is in a checkpoint.
func newTrimmedSnapshot(t *testing.T, level uint32) *group {
	g := newColdGroup(t, memstore.New())
	g.want(wire.OutcomeApplied, wire.Command{Type: wire.CmdFeature, Feature: level})
	for b := range block.Index(3) {
		cmd := g.next(write(1, 0, 0, b))
		cmd.Generation = 1
		g.want(wire.OutcomeApplied, cmd)
	}
	g.want(wire.OutcomeApplied, g.next(wire.Command{Type: wire.CmdMark, Generation: 2, ToChunk: 1}))
	g.merge()
	return g
}

// What only a snapshot sees leaves the disk, even if the chunk is written meanwhile. Its object is
// unused once the snapshot is gone.
func TestSnapshotBecomesCold(t *testing.T) {
	t.Parallel()
	g := newTrimmedSnapshot(t, feature.ColdSnapshots.GroupLevel())
	if o := g.storage().Older; len(o) != 1 || o[0].View != 1 || o[0].Blocks != 3 || !o[0].Growing {
		t.Fatalf("only snapshots see %+v", o)
	}
	commit, later := g.uploadView("a", 1), g.next(write(1, 0, 0, 1))
	later.Generation = 2
	written := g.want(wire.OutcomeApplied, later).Version.RaftIndex()
	g.merge()
	g.want(wire.OutcomeApplied, commit)
	for range 2 {
		if g.writtenAt(0, 0) != 0 || g.writtenAt(0, 1) != written {
			t.Error("the volume shows the blocks of its snapshot")
		}
		if r := g.scan(index.Query{Volume: vol, Generation: 1, Count: 1})[0]; r.Location.Kind != index.KindCold {
			t.Errorf("the snapshot has %+v", r)
		}
		if g.r.Unmerged() {
			g.merge()
		}
	}
	if s := g.storage(); len(s.Older) != 0 || len(s.Used) != 1 || g.r.Usage(vol) != block.Size {
		t.Errorf("%d bytes on the disk, %+v", g.r.Usage(vol), s)
	}
	g.want(wire.OutcomeApplied, wire.Command{Type: wire.CmdDrop, Generation: 1})
	g.merge()
	for g.r.Pending().Markers > 0 {
		g.do(g.r.StartReap(100))
	}
	if s := g.storage(); len(s.Unused) != 1 || s.Unswept {
		t.Errorf("after the removal: %+v", s)
	}
}

// Once a snapshot is gone, nothing may be left that hides its blocks. So they must not get a new place.
func TestCommitAfterADrop(t *testing.T) {
	t.Parallel()
	g := newTrimmedSnapshot(t, feature.ColdSnapshots.GroupLevel())
	commit := g.uploadView("a", 1)
	other := g.next(write(1, 0, 0, 100)) // keeps the chunk's record
	other.Generation = 2
	g.want(wire.OutcomeApplied, other)
	g.want(wire.OutcomeApplied, wire.Command{Type: wire.CmdDrop, Generation: 1})
	g.merge()
	for g.r.Pending().Markers > 0 {
		g.do(g.r.StartReap(100))
	}
	g.apply(commit)
	if g.writtenAt(0, 0) != 0 {
		t.Error("trimmed data are back")
	}
}

func TestViewsNeedTheirLevel(t *testing.T) {
	t.Parallel()
	g := newTrimmedSnapshot(t, feature.Snapshots.GroupLevel())
	g.want(wire.OutcomeInvalid, g.uploadView("a", 1))
}

// An extent keeps a dead block as long as another one hides it. When that one moves to the older range,
// the dead block must go: its place may be used again, and a later sweep would free it.
func TestDeadBlockStaysDead(t *testing.T) {
	t.Parallel()
	g := newColdGroup(t, memstore.New())
	g.want(wire.OutcomeApplied, wire.Command{Type: wire.CmdFeature, Feature: feature.ColdSnapshots.GroupLevel()})
	put := func(gen block.Generation, b block.Index, count uint16) {
		cmd := g.next(write(1, 0, 0, b))
		cmd.Generation, cmd.Count = gen, count
		cmd.PayloadBytes, cmd.CRCs = uint32(count)*block.Size, make([]uint32, count)
		g.want(wire.OutcomeApplied, cmd)
		g.merge()
	}
	put(1, 0, 2)
	put(1, 0, 1)
	put(2, 0, 1)
	if err := g.db.CheckLive(true); err != nil {
		t.Error(err)
	}
}

// The object of the last entry stands in the way of no other. In an idle group no further entry comes, so the rest
// of the chunk would never become cold.
func TestNewestObjectTakesNoNumber(t *testing.T) {
	t.Parallel()
	g := newTrimmedSnapshot(t, feature.ColdSnapshots.GroupLevel())
	g.want(wire.OutcomeApplied, g.uploadView("a", 1))
	g.merge()
	if s := g.storage(); s.Taken || len(s.Used) != 1 {
		t.Errorf("after the commit of an object: %+v", s)
	}
}
