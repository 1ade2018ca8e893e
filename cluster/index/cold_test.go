package index_test

import (
	"bytes"
	"math"
	"testing"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/index/memstore"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// newColdGroup returns a group with a volume, at the feature level for cold objects.
func newColdGroup(t *testing.T, store index.Store) *group {
	g := newGroup(t, store)
	g.want(wire.OutcomeApplied, wire.Command{Type: wire.CmdFeature, Feature: feature.ColdData.GroupLevel()})
	g.want(wire.OutcomeApplied, fence(1, 1))
	return g
}

// upload returns the command that commits an object with all of chunk 0.
func (g *group) upload(name string) wire.Command { return g.uploadView(name, block.GenerationLatest) }

func (g *group) uploadView(name string, view block.Generation) wire.Command {
	g.t.Helper()
	at, _ := g.r.ChunkVersion(vol, 0)
	c := &wire.ColdCommit{Name: name, Version: at, Bytes: 5}
	cell := -1
	for _, r := range g.scan(index.Query{Volume: vol, Generation: view, Count: block.BlocksPerChunk}) {
		if r.State != block.Data {
			continue
		}
		if n := int(r.Block) / 16; n != cell {
			cell, c.Frames = n, append(c.Frames, block.ColdFrame{Offset: uint32(n) * 100, Stored: 9})
		}
		c.Runs = append(c.Runs, block.ColdRun{Block: r.Block, Count: uint8(r.Count), Generation: r.Generation,
			Written: r.Written})
		c.CRCs = append(c.CRCs, r.CRCs...)
	}
	cmd := wire.Command{Type: wire.CmdCold, Cold: c}
	cmd.SetView(view)
	var back wire.Command
	if err := wire.DecodeCommand(wire.AppendCommand(nil, &cmd), &back); err != nil {
		g.t.Fatal(err)
	}
	return back
}

func (g *group) locationOf(b block.Index) index.Location {
	g.t.Helper()
	return g.scan(index.Query{Volume: vol, Generation: block.GenerationLatest, Block: b, Count: 1})[0].Location
}

func (g *group) storage() *index.Storage {
	g.t.Helper()
	s := g.r.Storage(vol, 0)
	if s == nil || s.Unmerged {
		g.t.Fatal("memory has changes that no checkpoint holds")
	}
	defer s.Release()
	if err := s.Load(); err != nil {
		g.t.Fatal(err)
	}
	return s
}

func (g *group) merge() {
	g.t.Helper()
	g.checkpoint()
	g.flush()
}

func TestCommitFreesTheDisk(t *testing.T) {
	t.Parallel()
	g := newColdGroup(t, memstore.New())
	for b := range block.Index(40) {
		g.want(wire.OutcomeApplied, g.next(write(1, 0, 0, b)))
	}
	g.merge()
	due := func(want int) {
		t.Helper()
		if n := g.r.Due(vol, math.MaxUint64); n != want {
			t.Errorf("%d chunks are due, want %d", n, want)
		}
	}
	due(1)
	g.want(wire.OutcomeApplied, g.upload("a"))
	due(0)
	for range 2 {
		if p := g.locationOf(18); p.Kind != index.KindCold || p.Offset != 100 || p.Skip != 2 || p.Stored != 9 {
			t.Fatalf("block 18 is at %+v", p)
		}
		if g.r.Unmerged() {
			g.merge()
		}
	}
	if live, hot, cold := g.db.LiveTotal(), g.r.Usage(vol), g.r.ColdUsage(vol); live != 0 ||
		hot != 0 || cold != 40*block.Size {
		t.Errorf("%d blocks are live, %d bytes hot, %d cold", live, hot, cold)
	}
	g.want(wire.OutcomeApplied, g.next(write(1, 0, 0, 3)))
	if g.locationOf(3).Kind != index.KindLocal || g.locationOf(4).Kind != index.KindCold {
		t.Error("a write over one block changed others, or not that one")
	}
	due(1)
	if err := g.db.CheckLive(true); err != nil {
		t.Error(err)
	}
}

// Collection copies a block before the commit and reports the move after it. The block must stay in
// the object. If it became local again on this replica alone, this replica would find the object
// unused once it leads, and would delete what the others need.
func TestMoveAfterTheCommit(t *testing.T) {
	t.Parallel()
	g := newColdGroup(t, memstore.New())
	res := g.want(wire.OutcomeApplied, g.next(write(1, 0, 0, 7)))
	from := g.locationOf(7).At
	g.merge()
	g.want(wire.OutcomeApplied, g.upload("a"))
	g.db.ApplyMoves([]seglog.Move{{Record: seglog.Record{Key: key, Volume: vol, Block: 7, Written: res.Version,
		CRCs: []uint32{1}}, From: from, To: seglog.Location{Segment: 9}}})
	for range 2 {
		if k := g.locationOf(7).Kind; k != index.KindCold {
			t.Fatalf("block 7 is of kind %d again", k)
		}
		if g.r.Unmerged() {
			g.merge()
		}
	}
	names, err := g.r.AppendObjects(nil, vol, 0)
	if s := g.storage(); len(s.Unused) != 0 || len(names) != 1 || err != nil {
		t.Errorf("%+v, %q, %v", s, names, err)
	}
}

// A trim that comes while the chunk is being uploaded must hold, even if the reaper has already
// forgotten it when the object is committed.
func TestCommitAfterATrim(t *testing.T) {
	t.Parallel()
	g := newColdGroup(t, memstore.New())
	g.want(wire.OutcomeApplied, g.next(write(1, 0, 0, 7)))
	late := g.upload("a")
	g.want(wire.OutcomeApplied, g.next(wire.Command{Type: wire.CmdMark, ToChunk: 1}))
	g.merge()
	g.do(g.r.StartReap(4096))
	if g.r.Pending().Markers != 0 {
		t.Fatal("the trim was not reaped")
	}
	g.want(wire.OutcomeApplied, g.next(write(1, 0, 0, 9)))
	g.want(wire.OutcomeInvalid, late)
	if at := g.writtenAt(0, 7); at != 0 {
		t.Errorf("block 7 was trimmed and is back, written by %d", at)
	}
}

// A trimmed chunk must keep the names of its objects until they are deleted. Meanwhile, the reaper
// must not stay busy with it.
func TestTrimOfAColdChunk(t *testing.T) {
	t.Parallel()
	store := memstore.New()
	g := newColdGroup(t, store)
	g.want(wire.OutcomeApplied, g.next(write(1, 0, 0, 7)))
	g.want(wire.OutcomeApplied, g.upload("a"))
	g.merge()
	g.want(wire.OutcomeApplied, g.next(wire.Command{Type: wire.CmdMark, ToChunk: 1}))
	g.merge()
	g.do(g.r.StartReap(4096))
	if g.r.StartReap(4096) != nil {
		t.Fatal("there is still something to reap")
	}
	g.merge()
	g = newGroup(t, store.Crash(0))
	s := g.storage()
	if len(s.Unused) != 1 || s.Unused[0].Name != "a" {
		t.Fatalf("%+v", s)
	}
	g.want(wire.OutcomeApplied, wire.Command{Type: wire.CmdForget, Objects: []uint32{s.Unused[0].Number}})
	g.merge()
	if s := g.storage(); len(s.Unused) != 0 || g.r.ColdUsage(vol) != 0 {
		t.Errorf("%+v, %d bytes cold", s, g.r.ColdUsage(vol))
	}
}

func TestObjectsOfADeletedVolume(t *testing.T) {
	t.Parallel()
	g := newColdGroup(t, memstore.New())
	g.want(wire.OutcomeApplied, g.next(write(1, 0, 0, 7)))
	g.want(wire.OutcomeApplied, g.upload("a"))
	g.merge()
	g.want(wire.OutcomeApplied, wire.Command{Type: wire.CmdDelete})
	g.merge()
	g.do(g.r.StartReap(4096))
	c, ok := g.r.NextChunk(vol, 0)
	s := g.storage()
	if !ok || c.Chunk != 0 || !c.Cold || len(s.Unused) != 1 {
		t.Fatalf("%+v, %v, %+v", c, ok, s)
	}
	g.want(wire.OutcomeApplied, wire.Command{Type: wire.CmdForget, Objects: []uint32{s.Unused[0].Number}})
	g.merge()
	if _, ok := g.r.NextChunk(vol, 0); ok {
		t.Error("the chunk is still known")
	}
	if version, _, _, err := g.r.ChunkRecord(vol, 0); version != 0 || err != nil {
		t.Errorf("a record of version %v is left, %v", version, err)
	}
}

// A store must get the new format when one of its groups first supports cold objects, and not
// before. Until then, a downgrade to the previous release is possible.
func TestFormatRisesWithTheLevel(t *testing.T) {
	t.Parallel()
	store := memstore.New()
	format := func() []byte {
		s := store.Snapshot()
		defer s.Close()
		p, _, err := s.Get(nil, []byte{0, 0, 0, 0, 1})
		if err != nil {
			t.Fatal(err)
		}
		return p
	}
	g := newGroup(t, store)
	g.want(wire.OutcomeApplied, fence(1, 1))
	g.merge()
	if p := format(); !bytes.Equal(p, []byte{1, 0, 0, 0}) {
		t.Errorf("format %x", p)
	}
	g.want(wire.OutcomeApplied, wire.Command{Type: wire.CmdFeature, Feature: feature.ColdData.GroupLevel()})
	g.merge()
	if p := format(); !bytes.Equal(p, []byte{2, 0, 0, 0}) {
		t.Errorf("format %x", p)
	}
}

func TestColdCommandsNeedTheLevel(t *testing.T) {
	t.Parallel()
	g := newGroup(t, memstore.New())
	g.want(wire.OutcomeApplied, fence(1, 1))
	g.want(wire.OutcomeApplied, g.next(write(1, 0, 0, 7)))
	g.want(wire.OutcomeInvalid, g.upload("a"))
}

// Two leaders remove the same name, one after the other, and the reaper removes the chunk's record
// in between. The chunk's version must not fall (S4).
func TestForgottenTwice(t *testing.T) {
	t.Parallel()
	store := memstore.New()
	g := newColdGroup(t, store)
	g.want(wire.OutcomeApplied, g.next(write(1, 0, 0, 7)))
	g.want(wire.OutcomeApplied, g.upload("a"))
	g.merge()
	g.want(wire.OutcomeApplied, g.next(write(1, 0, 0, 7)))
	g.merge()
	s := g.storage()
	if len(s.Unused) != 1 {
		t.Fatalf("%+v", s)
	}
	forget := wire.Command{Type: wire.CmdForget, Objects: []uint32{s.Unused[0].Number}}
	g.want(wire.OutcomeApplied, forget)
	g.want(wire.OutcomeApplied, g.next(wire.Command{Type: wire.CmdMark, ToChunk: 1}))
	g.merge()
	at, _ := g.r.ChunkVersion(vol, 0)
	j := g.r.StartReap(4096)
	j.Run()
	g.want(wire.OutcomeApplied, forget)
	if err := j.Finish(); err != nil {
		t.Fatal(err)
	}
	g.merge()
	for range 2 {
		if now, _ := g.r.ChunkVersion(vol, 0); now < at {
			t.Errorf("the chunk's version was %v and is %v", at, now)
		}
		g = newGroup(t, store.Crash(0))
	}
}

// Replicas that show the same data must still have different digests if a block is cold on one of
// them and hot, or in another object, on the other: either would delete an object that the other one
// needs. A checkpoint must not change a digest.
func TestDigestTellsWhatIsCold(t *testing.T) {
	t.Parallel()
	digest := func(lastly func(g *group)) uint64 {
		t.Helper()
		g := newColdGroup(t, memstore.New())
		g.want(wire.OutcomeApplied, g.next(write(1, 0, 0, 7)))
		g.merge()
		lastly(g)
		var sums [2]uint64
		for i := range sums {
			var err error
			if sums[i], err = g.r.Digest(); err != nil {
				t.Fatal(err)
			}
			if g.r.Unmerged() {
				g.merge()
			}
		}
		if sums[0] != sums[1] {
			t.Errorf("the digest is %x, and %x after a checkpoint", sums[0], sums[1])
		}
		return sums[0]
	}
	late := func(g *group) wire.Command { // a commit without an effect
		cmd := g.upload("late")
		cmd.Cold.Version++
		return cmd
	}
	hot := digest(func(g *group) {
		g.want(wire.OutcomeInvalid, late(g))
		g.want(wire.OutcomeInvalid, late(g))
	})
	first := digest(func(g *group) {
		g.want(wire.OutcomeApplied, g.upload("a"))
		g.want(wire.OutcomeInvalid, late(g))
	})
	second := digest(func(g *group) {
		g.want(wire.OutcomeInvalid, late(g))
		g.want(wire.OutcomeApplied, g.upload("a"))
	})
	if hot == first || first == second || second == hot {
		t.Errorf("the digest is %x with a hot block, and %x and %x with it in one of two objects", hot, first, second)
	}
}
