package seglog

import (
	"slices"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
)

// TestMovesIntoASegmentThatAStartReuses: the power fails between the seal of a segment and the
// opening of the next, again and again, until no unused segment is left. Then a header among the
// survivors rots. No checkpoint points at those survivors yet, so the start may reuse their
// segment. If it does, it must not report their moves to the index.
func TestMovesIntoASegmentThatAStartReuses(t *testing.T) {
	t.Parallel()
	const segs = 16
	g := newTight(t, 1, segs, (segs-4)*256/2)
	g.fill()
	for turn := 1; ; turn++ {
		for len(g.blocks)-g.acked < 32 {
			g.write(uint32(g.rnd.IntN(len(g.now))))
		}
		g.run(time.Millisecond)
		g.apply()
		if turn%40 == 0 {
			g.checkpoint()
		}
		s := g.log.w.open[survivors]
		if s == nil || g.log.w.busy || g.log.w.open[fresh] == nil ||
			g.log.w.table < s.last || len(g.headersOf(s)) < 3 ||
			slices.ContainsFunc(g.durable, func(l Location) bool { return l.Segment == s.id }) {
			if turn == 2000 {
				t.Fatal("the script must leave survivors that no checkpoint holds, and a newer segment")
			}
			continue
		}
		at := g.headersOf(s)
		for unused := true; unused; {
			if err := g.log.sealNow(fresh); err != nil {
				t.Fatal(err)
			}
			unused = slices.ContainsFunc(g.log.segs, func(s *segment) bool { return s.fresh }) || len(g.log.segs) < segs
			g.crash(nil)
			if unused {
				g.recover()
			}
		}
		g.corrupt(s.id, at[len(at)-1], 70)
		break
	}
	g.begin()
	anew := g.log.w.open[fresh].id
	for i, l := range g.now {
		if l.Segment == anew {
			t.Fatalf("block %d is looked for at %v, and the start has opened that segment anew", i, l)
		}
	}
}

// TestStoredBlocksAreNotMovedAgain: the log writes blocks from another replica in place of those at
// an old location. That location may hold other data by then, and only the caller can tell. A start
// must not treat them as moved from there.
func TestStoredBlocksAreNotMovedAgain(t *testing.T) {
	t.Parallel()
	g := newRig(t, 1, minSegmentBytes, 12)
	g.open()
	k := ReplicaKey{1, 1}
	g.create(k)
	g.append(k, 11, 5, 10)
	g.run(time.Second)
	g.apply(k)
	g.checkpoint()
	g.run(time.Second)
	old := payload.New(block.Size)
	for key, b := range g.index.now.blocks {
		r := Record{Key: k, Volume: block.VolumeID{1}, Block: key.at, Written: block.MakeVersion(5, 1),
			CRCs: block.AppendCRCs(nil, old.Bytes())}
		stored := false
		g.loop.Post(func() {
			g.log.Store([]Move{{Record: r, From: b.loc}}, old.Bytes(), func([]Move) {},
				func(err error) { stored = err == nil })
		})
		g.run(time.Second)
		if !stored {
			t.Fatal("nothing was stored")
		}
		break
	}
	g.crash(nil)
	g.open()
	g.verify()
}

// TestCollectionBehindStoredBlocks: blocks from another replica wait for a new segment, because the
// rest of the open one is too small for them. Survivors would fit there, but come after those
// blocks. So collection must not count on that rest, and must take the last segment.
func TestCollectionBehindStoredBlocks(t *testing.T) {
	t.Parallel()
	const segs = 16
	g := newTight(t, 1, segs, (segs-4)*256/2)
	g.fill()
	for g.log.w.open[survivors] == nil || g.log.gc.running || g.log.w.busy {
		g.overwrite(32, false)
		g.checkpoint()
		g.run(100 * time.Millisecond)
	}
	l := g.log
	l.space.full = true
	var victim *segment
	kept := 0
	for _, s := range l.segs {
		switch {
		case s.state == free:
			if kept++; kept > 1 {
				l.setState(s, making)
			}
		case l.collectible(s) && l.live(s) > 8 && victim == nil:
			victim = s
		case s.state == sealed:
			s.busy = true
		}
	}
	if kept == 0 || victim == nil {
		t.Fatal("the script must leave a free segment, and one that can be collected")
	}
	for i, at := range g.now {
		if at.Segment == victim.id && g.live[victim.id] > 5 {
			g.refer(at, 3, false)
			g.now[i], g.durable[i] = Location{}, Location{}
		}
	}
	l.gc.unsaved = false
	l.w.open[survivors].next += l.freeBlocks(l.w.open[survivors]) - 10
	l.w.open[fresh].next += l.freeBlocks(l.w.open[fresh])
	bytes := payload.New(16 * block.Size)
	stored := false
	g.loop.Post(func() {
		l.Store([]Move{{Record: Record{Key: g.key, CRCs: block.AppendCRCs(nil, bytes.Bytes())}}}, bytes.Bytes(),
			func([]Move) {}, func(err error) { stored = err == nil })
	})
	g.run(500 * time.Millisecond)
	if !stored {
		t.Fatalf("they still wait; the log is stalled: %v, and collects: %v", l.w.stalled, l.gc.running)
	}
}
