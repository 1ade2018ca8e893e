package index_test

import (
	"testing"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/index/memstore"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// zeroed fails the test unless the whole chunk reads as zeros that were written, in a view, and is
// listed so.
func (g *group) zeroed(when string, c block.Chunk, gen block.Generation) {
	g.t.Helper()
	runs := g.scan(index.Query{Volume: vol, Generation: gen, Chunk: c, Count: block.BlocksPerChunk})
	if len(runs) != 1 || runs[0].State != block.Zero {
		g.t.Fatalf("%s: chunk %d of generation %d: %+v", when, c, gen, runs)
	}
	m := g.r.Map(index.MapQuery{Volume: vol, Generation: gen, From: c, To: c + 1, Max: 100})
	defer m.Release()
	if err := m.Load(); err != nil {
		g.t.Fatal(err)
	}
	blocks := 0
	for _, r := range m.Runs() {
		if r.State == block.Zero {
			blocks += int(r.Count)
		}
	}
	if blocks != block.BlocksPerChunk {
		g.t.Fatalf("%s: %d blocks of chunk %d are listed as zeros", when, blocks, c)
	}
}

// Zero extents never turn into holes, whether they hid data or nothing: in a clone, the parent's data
// would be back (S12).
func TestZeroExtentsStay(t *testing.T) {
	t.Parallel()
	store := memstore.New()
	g := newGroup(t, store)
	g.want(wire.OutcomeApplied, fence(1, 1))
	g.want(wire.OutcomeApplied, wire.Command{Type: wire.CmdFeature, Feature: feature.Snapshots.GroupLevel()})
	g.want(wire.OutcomeApplied, g.at0(1, 1, wire.CmdWrite))
	zero := func(gen block.Generation) {
		for c := range block.Chunk(2) {
			cmd := g.at0(c, gen, wire.CmdZero)
			cmd.Count, cmd.CRCs, cmd.PayloadBytes = block.BlocksPerChunk, nil, 0
			g.want(wire.OutcomeApplied, cmd)
		}
	}
	check := func(when string, gens ...block.Generation) {
		t.Helper()
		for _, gen := range append(gens, block.GenerationLatest) {
			g.zeroed(when, 0, gen)
			g.zeroed(when, 1, gen)
		}
	}
	zero(1)
	check("applied")
	g.want(wire.OutcomeApplied, g.at0(8, 1, wire.CmdMark))
	g.checkpoint()
	g.flush()
	check("merged")
	for g.r.Pending().Markers > 0 {
		g.do(g.r.StartReap(4096))
		g.checkpoint()
		g.flush()
	}
	check("reaped")

	// A snapshot keeps them. So does the volume when it is removed, and when they are written again.
	g.want(wire.OutcomeApplied, g.at0(9, 2, wire.CmdWrite))
	check("in a snapshot", 1)
	zero(2)
	g.checkpoint()
	check("in both", 1)
	g.want(wire.OutcomeApplied, g.at0(9, 3, wire.CmdWrite))
	for _, dropped := range []block.Generation{1, 2} {
		g.want(wire.OutcomeApplied, wire.Command{Type: wire.CmdDrop, Generation: dropped})
		g.checkpoint()
		g.flush()
		for g.r.Pending().Markers > 0 {
			g.do(g.r.StartReap(4096))
		}
		g.flush()
		check("swept")
	}

	copied := newGroup(t, memstore.New())
	copied.copyFrom(g, func() bool { return true })
	g = newGroup(t, store)
	check("after a restart")
	g = copied
	check("copied")
}
