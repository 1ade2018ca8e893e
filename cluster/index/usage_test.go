package index_test

import (
	"testing"

	"firn.io/firn/cluster/index/memstore"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// TestSnapshotUsage follows what only a snapshot sees from the first overwrite to the end of the
// sweep. Until that overwrite, older builds must be able to read the store. A finished sweep is not
// repeated after a restart.
func TestSnapshotUsage(t *testing.T) {
	t.Parallel()
	store := memstore.New()
	g := newGroup(t, store)
	g.db.AllowJournal(false)
	formats := func() (n int) {
		snap := store.Snapshot()
		defer snap.Close()
		it, err := snap.Iterate([]byte{0, 0, 0, 0, 1}, []byte{0, 0, 0, 0, 2})
		if err != nil {
			t.Fatal(err)
		}
		defer it.Close()
		for ok := it.Seek([]byte{0, 0, 0, 0, 1}); ok; ok = it.Next() {
			n++
		}
		return n
	}
	expect := func(when string, own, older int64) {
		t.Helper()
		least, most := g.r.UsageBounds(vol)
		if least != own*block.Size || most != least || g.r.SnapshotUsage(vol) != older*block.Size ||
			g.r.Usage(vol) != (own+older)*block.Size {
			t.Errorf("%s: %d to %d bytes, and %d of %d for snapshots", when, least, most, g.r.SnapshotUsage(vol),
				g.r.Usage(vol))
		}
	}
	reopen := func() {
		t.Helper()
		if err := g.db.Close(); err != nil {
			t.Fatal(err)
		}
		op := g.op
		g = newGroup(t, store)
		g.db.AllowJournal(false)
		g.op = op
	}
	put := func(gen block.Generation, b block.Index) {
		t.Helper()
		cmd := g.next(write(1, 0, 0, b))
		cmd.Generation = gen
		g.want(wire.OutcomeApplied, cmd)
	}
	first := fence(1, 1)
	first.Generation = 1
	g.want(wire.OutcomeApplied, wire.Command{Type: wire.CmdFeature, Feature: feature.Snapshots.GroupLevel()})
	g.want(wire.OutcomeApplied, first)
	for b := range block.Index(4) {
		put(1, b)
	}
	g.checkpoint()
	put(2, 9) // a snapshot was taken, and nothing that it sees is overwritten yet
	g.checkpoint()
	expect("before an overwrite", 5, 0)
	if n := formats(); n != 1 {
		t.Errorf("%d records of a format before the first overwrite", n)
	}
	for b := range block.Index(3) {
		put(2, b)
	}
	if least, most := g.r.UsageBounds(vol); least > 5*block.Size || most < 5*block.Size {
		t.Errorf("before a checkpoint, the volume uses %d to %d bytes", least, most)
	}
	g.checkpoint()
	expect("after an overwrite", 5, 3)
	g.flush()
	reopen()
	expect("after a restart", 5, 3)
	if n := formats(); n != 2 {
		t.Errorf("%d records of a format after the first overwrite", n)
	}
	g.want(wire.OutcomeApplied, wire.Command{Type: wire.CmdDrop, Generation: 1})
	g.checkpoint()
	reopen()
	if g.r.Pending().Markers == 0 {
		t.Error("a restart has ended a sweep")
	}
	for g.r.Pending().Markers > 0 {
		g.do(g.r.StartReap(1))
	}
	expect("after the sweep", 5, 0)
	reopen()
	expect("after another restart", 5, 0)
	if n := g.r.Pending().Markers; n != 0 {
		t.Errorf("%d sweeps are repeated after a restart", n)
	}
	if n := formats(); n != 2 {
		t.Errorf("%d records of a format below the level of the older range", n)
	}
	g.want(wire.OutcomeApplied, wire.Command{Type: wire.CmdFeature, Feature: feature.ColdSnapshots.GroupLevel()})
	g.checkpoint()
	if n := formats(); n != 3 {
		t.Errorf("%d records of a format at the level of the older range", n)
	}
}
