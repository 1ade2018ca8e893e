package index_test

import (
	"testing"

	"pgregory.net/rapid"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/index/memstore"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// recallOf returns the command that brings the cold runs back to a chunk at version at, or nil if
// there are none. It covers at most as many blocks as one of the test's segments has.
func recallOf(id block.VolumeID, c block.Chunk, at block.Version, runs []index.Run) *wire.Command {
	cmd := &wire.Command{Type: wire.CmdRecall, Volume: id, Chunk: c, Recall: &wire.Recall{Version: at}}
	for _, run := range runs {
		for done := uint16(0); run.Location.Kind == index.KindCold && done < run.Count; {
			first := run.Block + block.Index(done)
			n := min(run.Count-done, 16-uint16(first)%16)
			if len(cmd.CRCs)+int(n) > segmentBlocks {
				break
			}
			cmd.Recall.Runs = append(cmd.Recall.Runs,
				block.ColdRun{Block: first, Count: uint8(n), Generation: run.Generation, Written: run.Written})
			cmd.CRCs = append(cmd.CRCs, run.CRCs[done:done+n]...)
			done += n
		}
	}
	if len(cmd.CRCs) == 0 {
		return nil
	}
	cmd.Block, cmd.Count, cmd.PayloadBytes = cmd.Recall.Runs[0].Block, uint16(len(cmd.CRCs)),
		uint32(len(cmd.CRCs))*block.Size
	return cmd
}

// recall brings back some of the chunk's blocks that the first replica shows as cold.
func (m *machine) recall() {
	id, c := rapid.SampledFrom(volumeIDs[:2]).Draw(m.t, "volume"), rapid.SampledFrom(coldChunks).Draw(m.t, "chunk")
	v := m.model.volumes[id]
	if v == nil || v.record.Tombstone {
		return
	}
	r := m.db.Replica(m.keys[0])
	at, _ := r.ChunkVersion(id, c)
	first := block.Index(rapid.SampledFrom([]int{0, 0, 5, 16, 1000}).Draw(m.t, "from"))
	view := rapid.SampledFrom(m.views(id)).Draw(m.t, "view")
	l := r.Lookup(index.Query{Volume: id, Generation: view, Chunk: c, Block: first,
		Count: block.BlocksPerChunk - uint16(first)})
	if l.Pending() {
		m.check(l.Load())
	}
	cmd := recallOf(id, c, at, l.Runs())
	l.Release()
	if cmd == nil {
		return
	}
	cmd.SetView(view)
	switch {
	case rapid.Bool().Draw(m.t, "late") && len(m.back) < 4:
		m.back = append(m.back, cmd)
	default:
		m.propose(entry{cmd: cmd})
	}
}

func (m *machine) recallLate() {
	if len(m.back) > 0 {
		cmd := m.back[0]
		m.back = m.back[1:]
		m.propose(entry{cmd: cmd})
	}
}

// putRecalled writes the payload of a recall to the disk.
func (m *machine) putRecalled(key seglog.ReplicaKey, cmd *wire.Command) seglog.Location {
	if int(m.next.Block)+len(cmd.CRCs) > segmentBlocks {
		m.newSegment()
	}
	at, crcs := m.next, cmd.CRCs
	for _, r := range cmd.Recall.Runs {
		m.put(key, cmd.Volume, int64(cmd.Chunk)*block.BlocksPerChunk+int64(r.Block), r.Generation, r.Written,
			crcs[:r.Count])
		crcs = crcs[r.Count:]
	}
	return at
}

// recall returns the command that brings chunk 0 back in its current state.
func (g *group) recall() wire.Command {
	g.t.Helper()
	at, _ := g.r.ChunkVersion(vol, 0)
	cmd := recallOf(vol, 0, at, g.scan(index.Query{Volume: vol, Generation: block.GenerationLatest,
		Count: block.BlocksPerChunk}))
	if cmd == nil {
		g.t.Fatal("nothing is cold")
	}
	return *cmd
}

// newRecallGroup returns a group with block 7 of chunk 0 in object a.
func newRecallGroup(t *testing.T) *group {
	g := newColdGroup(t, memstore.New())
	g.want(wire.OutcomeApplied, wire.Command{Type: wire.CmdFeature, Feature: feature.Recall.GroupLevel()})
	g.want(wire.OutcomeApplied, g.next(write(1, 0, 0, 7)))
	g.merge()
	g.want(wire.OutcomeApplied, g.upload("a"))
	return g
}

// Recalled blocks must be on the disk with their old version, and their object unused. The tier
// must treat them as new, even after a restart.
func TestRecall(t *testing.T) {
	t.Parallel()
	g := newRecallGroup(t)
	g.merge()
	before, _ := g.r.ChunkVersion(vol, 0)
	written := g.writtenAt(0, 7)
	if chunks, bytes := g.r.ColdLeft(vol, 0); chunks != 1 || bytes != block.Size {
		t.Errorf("%d chunks and %d bytes are cold", chunks, bytes)
	}
	back := g.want(wire.OutcomeApplied, g.recall()).Version
	if n := g.r.Due(vol, back); n != 1 {
		t.Errorf("%d chunks are due after the recall", n)
	}
	g.merge()
	for range 2 {
		if at, _ := g.r.ChunkVersion(vol, 0); at != before || g.writtenAt(0, 7) != written ||
			g.locationOf(7).Kind != index.KindLocal {
			t.Errorf("version %v, was %v; block 7 is at %+v", at, before, g.locationOf(7))
		}
		if s := g.storage(); len(s.Unused) != 1 {
			t.Errorf("%+v", s)
		}
		if c, ok := g.r.NextChunk(vol, 0); !ok || c.Since != back || c.Version != before || !c.Cold {
			t.Errorf("%+v, %v", c, ok)
		}
		if _, bytes := g.r.ColdLeft(vol, 0); bytes != 0 {
			t.Errorf("%d bytes are to come back still", bytes)
		}
		g = newGroup(t, g.store)
	}
	g.want(wire.OutcomeApplied, g.upload("b"))
	if c, _ := g.r.NextChunk(vol, 0); g.locationOf(7).Kind != index.KindCold || c.Since != before {
		t.Errorf("it does not become cold again: %+v", c)
	}
}

// While blocks are being fetched, a client writes or trims them. The change must hold, even if the
// reaper has already forgotten the trim.
func TestRecallAfterAChange(t *testing.T) {
	t.Parallel()
	g := newRecallGroup(t)
	late := g.recall()
	newer := g.want(wire.OutcomeApplied, g.next(write(1, 0, 0, 7))).Version.RaftIndex()
	g.want(wire.OutcomeInvalid, late)
	if at := g.writtenAt(0, 7); at != newer {
		t.Errorf("block 7 is as of %d, and was written at %d", at, newer)
	}
	g.want(wire.OutcomeApplied, g.upload("b"))
	late = g.recall()
	g.want(wire.OutcomeApplied, g.next(wire.Command{Type: wire.CmdMark, ToChunk: 1}))
	g.merge()
	g.do(g.r.StartReap(4096))
	g.want(wire.OutcomeApplied, g.next(write(1, 0, 0, 9)))
	g.want(wire.OutcomeInvalid, late)
	if at := g.writtenAt(0, 7); at != 0 {
		t.Errorf("block 7 was trimmed and is back, written by %d", at)
	}
}

// Collection copies a block before its object is committed, and reports the move after the block
// came back. Either copy is fine, but no live bit may be left behind.
func TestMoveAfterTheRecall(t *testing.T) {
	t.Parallel()
	g := newColdGroup(t, memstore.New())
	g.want(wire.OutcomeApplied, wire.Command{Type: wire.CmdFeature, Feature: feature.Recall.GroupLevel()})
	res := g.want(wire.OutcomeApplied, g.next(write(1, 0, 0, 7)))
	from := g.locationOf(7).At
	g.merge()
	g.want(wire.OutcomeApplied, g.upload("a"))
	g.want(wire.OutcomeApplied, g.recall())
	g.db.ApplyMoves([]seglog.Move{{Record: seglog.Record{Key: key, Volume: vol, Block: 7, Written: res.Version,
		CRCs: []uint32{1}}, From: from, To: seglog.Location{Segment: 9}}})
	for range 2 {
		if p := g.locationOf(7); p.Kind != index.KindLocal {
			t.Fatalf("block 7 is at %+v", p)
		}
		if err := g.db.CheckLive(true); err != nil {
			t.Error(err)
		}
		if g.r.Unmerged() {
			g.merge()
		}
	}
	if n := g.db.LiveTotal(); n != 1 {
		t.Errorf("%d blocks are live", n)
	}
}

func TestRecallNeedsTheLevel(t *testing.T) {
	t.Parallel()
	g := newColdGroup(t, memstore.New())
	g.want(wire.OutcomeApplied, g.next(write(1, 0, 0, 7)))
	g.want(wire.OutcomeApplied, g.upload("a"))
	g.want(wire.OutcomeInvalid, g.recall())
}
