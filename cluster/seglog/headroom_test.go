package seglog

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
	"firn.io/firn/internal/vfs"
)

// loaded is a log under clients that write eight blocks at a time. It gets only the checkpoints that it asks for.
type loaded struct {
	*tight
	pick    func() uint32
	delay   int // turns from a request to the checkpoint
	waited  int
	longest int // turns without an acknowledged write
}

const (
	loadedBlocks = 1024 // of a segment
	loadedTurn   = 500 * time.Microsecond
)

func newLoaded(t *testing.T, segs, percent int) *loaded {
	blocks := (segs - 4) * loadedBlocks * percent / 100
	g := &loaded{tight: newTightOf(t, 1, loadedBlocks*block.Size, segs, blocks), delay: 10}
	next := -1
	g.pick = func() uint32 { next++; return uint32(next % blocks) }
	g.load(blocks)
	return g
}

func (g *loaded) uniform() uint32 { return uint32(g.rnd.IntN(len(g.now))) }

func (g *loaded) turn() {
	if len(g.blocks)-g.acked < 32 {
		g.write(g.pick(), g.pick(), g.pick(), g.pick(), g.pick(), g.pick(), g.pick(), g.pick())
	}
	g.run(loadedTurn)
	g.apply()
	if g.needs {
		if g.waited++; g.waited >= g.delay {
			g.waited = 0
			g.checkpoint()
		}
	}
}

// load writes n blocks, and returns the blocks that the log has written for each.
func (g *loaded) load(n int) float64 {
	before, silent := g.log.Stats().BatchBlocks, 0
	g.longest = 0
	for end := g.acked + n; g.acked < end; {
		acked := g.acked
		g.turn()
		if silent++; g.acked > acked {
			silent = 0
		}
		if g.longest = max(g.longest, silent); silent > 10_000 {
			g.t.Fatalf("no write ends: %+v", g.log.room)
		}
	}
	return float64(g.log.Stats().BatchBlocks-before) / float64(n)
}

// TestBlocksWrittenInTheSteadyState: the log writes little more than its fill demands, reads its victims in
// few calls, and never runs out of segments.
func TestBlocksWrittenInTheSteadyState(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		percent int
		zipf    bool
		most    float64
	}{{60, false, 2}, {75, false, 3.4}, {75, true, 2.25}} {
		t.Run(fmt.Sprintf("%d %%, zipf %v", c.percent, c.zipf), func(t *testing.T) {
			g := newLoaded(t, 64, c.percent)
			g.pick = g.uniform
			if c.zipf {
				z, places := rand.NewZipf(g.rnd, 1.1, 1, uint64(len(g.now)-1)), g.rnd.Perm(len(g.now))
				g.pick = func() uint32 { return uint32(places[z.Uint64()]) }
			}
			g.load(2 * len(g.now))
			before, reads := g.log.Stats(), g.fs.Counts(vfs.ClassLog).Reads
			written := g.load(len(g.now))
			after := g.log.Stats()
			perRead := (after.MoveBlocks - before.MoveBlocks) / (g.fs.Counts(vfs.ClassLog).Reads - reads)
			t.Logf("%.2f blocks written for each, %d moved for each read, %d stalls", written, perRead, after.Stalls)
			if written > c.most || perRead < 10 || after.Stalls > 0 {
				t.Errorf("want at most %.2f, at least 10, and none", c.most)
			}
		})
	}
}

// TestOverwritesInOrderAreNotCopied: the log asks for the checkpoint that frees whole segments before it collects.
func TestOverwritesInOrderAreNotCopied(t *testing.T) {
	t.Parallel()
	g := newLoaded(t, 32, 60)
	g.load(2 * len(g.now))
	if st := g.log.Stats(); st.MoveBlocks > 0 || st.Stalls > 0 {
		t.Errorf("%+v", st)
	}
}

// TestLateCheckpointsSlowWritesEvenly: at full speed, writes would use up the room long before each checkpoint.
func TestLateCheckpointsSlowWritesEvenly(t *testing.T) {
	t.Parallel()
	g := newLoaded(t, 32, 75)
	g.pick, g.delay = g.uniform, 400
	g.log.w.rate = throttleRate * loadedBlocks * block.Size / DefaultSegmentBytes
	g.load(len(g.now) / 2)
	g.load(len(g.now) / 2)
	t.Logf("longest wait: %d turns", g.longest)
	if g.longest > g.delay/2 {
		t.Errorf("a checkpoint takes only %d", g.delay)
	}
}

// TestCopiesCountOnce: collection does not make an idle disk look fuller, nor emptier.
func TestCopiesCountOnce(t *testing.T) {
	t.Parallel()
	g := aged(t, 32, 60)
	g.run(time.Second)
	g.apply()
	g.checkpoint()
	g.loop.Post(func() { g.log.CollectAhead() })
	var most int64
	for range 500 {
		g.run(100 * time.Microsecond)
		sp := g.log.Space()
		most = max(most, sp.CopiedBytes)
		if off := (sp.LiveBytes-sp.CopiedBytes)/block.Size - int64(len(g.now)); off < -minMoveBlocks ||
			off > minMoveBlocks {
			t.Fatalf("%d blocks off: %+v", off, sp)
		}
	}
	if most < 4*minMoveBlocks*block.Size {
		t.Errorf("only %d bytes were copied", most)
	}
}

// TestPinnedSegmentsAreShort: segments that a pin holds are no reason to copy more, but count as a shortage, which
// makes a node end its pins. They are free soon after, without another checkpoint.
func TestPinnedSegmentsAreShort(t *testing.T) {
	t.Parallel()
	g := newLoaded(t, 24, 60)
	g.pick = g.uniform
	g.load(len(g.now))
	release := g.log.Pin()
	for g.log.room.pinned == 0 || !g.log.Shortage() {
		g.load(8)
	}
	reused, pokes := g.log.Space().ReusedBytes, g.log.gc.pokes
	release()
	g.load(8)
	if g.log.Space().ReusedBytes == reused || g.log.gc.pokes != pokes {
		t.Errorf("after %d checkpoints: %+v", g.log.gc.pokes-pokes, g.log.room)
	}
}

// TestExpectedPinLeavesRoom: clients write far more under a pin that was announced, before segments are short. The
// wait for the room ends, and so does the raised target.
func TestExpectedPinLeavesRoom(t *testing.T) {
	t.Parallel()
	g := newLoaded(t, 64, 60)
	g.pick = g.uniform
	g.load(len(g.now))
	underPin := func() int {
		defer g.log.Pin()()
		from := g.acked
		for g.log.room.pinned == 0 || !g.log.Shortage() {
			g.load(8)
		}
		return g.acked - from
	}
	plain := underPin()
	for range 3 {
		g.load(loadedBlocks)
		wait := true
		for from := g.acked; wait; g.load(64) {
			g.loop.Post(func() { wait = g.log.ExpectPin() })
			if g.acked-from > len(g.now) {
				t.Fatalf("the pin still waits: %+v", g.log.room)
			}
		}
		stalls, expected := g.log.Stats().Stalls, underPin()
		t.Logf("%d blocks under an expected pin, %d under another", expected, plain)
		if expected < 2*plain || g.log.Stats().Stalls > stalls {
			t.Errorf("want twice as many, and no stall: %+v", g.log.Stats())
		}
	}
	g.run(wideFor)
	if g.load(2 * loadedBlocks); g.log.room.extra != 0 {
		t.Errorf("the target stays raised: %+v", g.log.room)
	}
}

// TestWritesGoOnBesideStuckVictims: victims stay in use if the index refuses their moves. A stalled log would get no
// further checkpoint that makes it give up on them.
func TestWritesGoOnBesideStuckVictims(t *testing.T) {
	t.Parallel()
	g := newLoaded(t, 24, 60)
	g.pick = g.uniform
	g.unthrottle()
	for end := g.acked + len(g.now); g.acked < end; g.load(8) {
		for _, s := range g.log.segs[:5] {
			s.collected = max(1, g.log.gc.pokes)
		}
	}
	if st := g.log.Stats(); st.MoveBlocks == 0 {
		t.Errorf("%+v", st)
	}
}

// TestIdleLogDoesNotCountOnStuckVictims: a repair waits for free segments without stalling the log.
func TestIdleLogDoesNotCountOnStuckVictims(t *testing.T) {
	t.Parallel()
	g := newLoaded(t, 24, 60)
	g.pick = g.uniform
	g.unthrottle()
	for end := g.acked + len(g.now); g.acked < end; {
		for _, s := range g.log.segs[:5] {
			s.collected = max(1, g.log.gc.pokes)
		}
		g.load(64)
		g.run(time.Second)
		if _, possible := g.log.usable(); possible < minShort && !g.log.gc.unsaved {
			t.Fatalf("collection rests with %d free segments: %+v", possible, g.log.room)
		}
	}
}

// TestCloseAtEveryStepOfARun: the log waits for the read and the write of survivors, which overlap.
func TestCloseAtEveryStepOfARun(t *testing.T) {
	t.Parallel()
	const blocks = 2*windowBatches*moveBlocks + 100
	g := newTightOf(t, 1, loadedBlocks*block.Size, 64, blocks)
	g.fill()
	for _, want := range [][2]bool{{true, false}, {true, true}, {false, true}} {
		g.checkpoint()
		g.run(time.Second)
		var moves []Move
		for i, at := range g.now {
			r := g.Describe(g.key, EntryID{}, le.AppendUint32(nil, uint32(i)))[0]
			r.Key = g.key
			moves = append(moves, Move{Record: r, From: at})
		}
		l, ended, closed := g.log, 0, false
		g.loop.Post(func() { l.Defragment(moves, func() { ended++ }) })
		if !g.world.RunUntil(time.Second, func() bool { return [2]bool{l.gc.reading, l.gc.writing} == want }) {
			t.Fatalf("reading and writing are never %v", want)
		}
		g.loop.Post(func() { l.Close(func(err error) { closed = err == nil && ended == 1 }) })
		if g.run(time.Second); !closed || ended != 1 {
			t.Fatalf("%v: closed: %v, and the run ended %d times", want, closed, ended)
		}
		g.begin()
	}
}

// TestBadSectorCostsOnlyItsRecord: records are read together, and in another order than they are wanted.
func TestBadSectorCostsOnlyItsRecord(t *testing.T) {
	t.Parallel()
	const n, unreadable = 9, 4
	g := newTight(t, 1, 12, n)
	var records []liveRecord
	var want []byte
	for i := range n {
		g.page = payload.Copy(content(g.key, EntryID{uint64(i), 1}, block.Size))
		g.write(uint32(i))
		g.run(time.Second)
		g.apply()
		records = slices.Insert(records, 0, liveRecord{Record{CRCs: block.AppendCRCs(nil, g.page.Bytes())}, g.now[i]})
		if i != unreadable {
			want = slices.Concat(g.page.Bytes(), want)
		}
	}
	buf, reads := payload.New(n*block.Size).Bytes(), g.fs.Counts(vfs.ClassLog).Reads
	if good, _, _ := g.log.readSurvivors(records, buf); len(good) != n || g.fs.Counts(vfs.ClassLog).Reads != reads+1 {
		t.Fatalf("%d records in %d reads", len(good), g.fs.Counts(vfs.ClassLog).Reads-reads)
	}
	g.fs.SetReadRule(func(c vfs.Call) (f vfs.ReadFault) {
		if at := int64(g.now[unreadable].Block) * block.Size; c.Off <= at && at < c.Off+int64(c.Len) {
			f.Err = errors.New("input/output error")
		}
		return f
	})
	clear(buf)
	good, bad, bytes := g.log.readSurvivors(records, buf)
	if len(good) != n-1 || len(bad) != 1 || bad[0].from != g.now[unreadable] || !slices.Equal(bytes, want) {
		t.Errorf("%d records are good, and these are bad: %v", len(good), bad)
	}
}
