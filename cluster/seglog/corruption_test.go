package seglog

import (
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

// headersOf returns the blocks of a segment's valid batch headers.
func (g *rig) headersOf(s *segment) (at []uint32) {
	for b := uint32(0); b < g.log.segmentBlocks(); {
		h, err := g.log.readBatch(s.file, s.id, b)
		if err != nil || h.generation != s.generation {
			return at
		}
		at = append(at, b)
		b = h.next()
	}
	return at
}

// filled leaves the data of two replicas on the disk, all applied and checkpointed, with the logs
// truncated except for keep entries. It also returns the sealed segment with the most live data.
func filled(t *testing.T, keep uint64) (g *rig, s *segment) {
	g = newRig(t, 3, minSegmentBytes, 24)
	g.open()
	for i := range uint64(16) {
		k := ReplicaKey{block.GroupID(i%2 + 1), 1}
		if i < 2 {
			g.create(k)
		}
		g.grown(k, 5, 6)
		g.run(2 * time.Millisecond)
		g.saved(keep, g.keys...)
		g.run(time.Millisecond)
	}
	g.run(10 * time.Millisecond)
	for _, x := range g.log.segs {
		if g.log.collectible(x) && (s == nil || g.log.live(x) > g.log.live(s)) {
			s = x
		}
	}
	if s == nil || g.log.live(s) < 3 || len(g.headersOf(s)) < 4 {
		t.Fatalf("the script must leave a sealed segment with live data: %+v", s)
	}
	return g, s
}

// collectOnly makes segments short, and makes id the only one that can be collected.
func (g *rig) collectOnly(id SegmentID) {
	g.log.space.full = true
	for _, s := range g.log.segs {
		s.busy = s.state == sealed && s.id != id
	}
}

func (g *rig) corruptionLines() (n int) {
	for _, line := range g.logged {
		if strings.Contains(line, "rotted") {
			n++
		}
	}
	return n
}

// TestRottenHeadersAreRewritten: live data under rotten headers is moved, even if all headers have
// rotted. The segment becomes free without any new writes, and a later start finds nothing wrong
// (L4).
func TestRottenHeadersAreRewritten(t *testing.T) {
	t.Parallel()
	for name, rot := range map[string]func(at []uint32) []uint32{
		"the head":              func(at []uint32) []uint32 { return at[:1] },
		"a header":              func(at []uint32) []uint32 { return at[2:3] },
		"the seal":              func(at []uint32) []uint32 { return at[len(at)-1:] },
		"all of them":           func(at []uint32) []uint32 { return at },
		"all but the last ones": func(at []uint32) []uint32 { return at[:len(at)-2] },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			g, s := filled(t, 0)
			id, at := s.id, s.generation
			g.loop.Kill()
			for _, b := range rot(g.headersOf(s)) {
				g.corrupt(id, b, 70)
			}
			g.open()
			if name == "a header" || name == "the seal" {
				// A start reads only the head of a segment without claims, so collection has to
				// find this.
				g.collectOnly(id)
			}
			for range 8 { // nobody writes: only checkpoints of moves
				g.run(100 * time.Millisecond)
				g.checkpoint()
			}
			s = g.log.segment(id)
			if s.state == sealed && s.generation == at || s.corrupt || g.log.corruptionDue() {
				t.Fatalf("segment %d is in state %d, with %d live blocks (%v)", id, s.state, g.index.LiveBlocks(id),
					g.logged)
			}
			g.verify()
			g.loop.Kill()
			g.logged = nil
			g.open()
			if g.corruptionLines() > 0 {
				t.Errorf("the next start finds it again: %v", g.logged)
			}
			g.verify()
		})
	}
}

// TestRotUnderClaims: a segment has a rotten header whose entries are all applied, and the log
// still has claims on it for other entries. Once those are truncated, it is rewritten.
func TestRotUnderClaims(t *testing.T) {
	t.Parallel()
	g, _ := filled(t, 30)
	var s *segment
	for _, x := range g.log.claimed {
		if x.state == sealed && g.log.live(x) > 0 {
			s = x
		}
	}
	if s == nil {
		t.Fatal("the script must leave a sealed segment with claims")
	}
	id, at := s.id, s.generation
	g.loop.Kill()
	g.corrupt(id, g.headersOf(s)[1], 70)
	if err := g.tryOpen(); err != nil {
		t.Fatal(err)
	}
	if d := g.log.Damaged(); len(d) > 0 || g.corruptionLines() == 0 {
		t.Fatalf("damaged %v (%v)", d, g.logged)
	}
	for _, k := range g.keys { // the log continues after the lost part
		rep := g.log.Replica(k)
		st := modelState{trunc: rep.Truncated(), hard: rep.HardState()}
		for i := rep.FirstIndex(); i <= rep.LastIndex(); i++ {
			term, _ := rep.Term(i)
			st.terms = append(st.terms, term)
		}
		*g.reps[k] = modelReplica{key: k, states: []modelState{st}, made: true}
	}
	g.start()
	for range 12 {
		for _, k := range g.keys {
			g.grown(k, 5, 3)
		}
		g.run(20 * time.Millisecond)
		g.saved(0, g.keys...)
		g.run(100 * time.Millisecond)
	}
	if s = g.log.segment(id); s.state == sealed && s.generation == at {
		t.Fatalf("segment %d has %d claims, %d live blocks (%v)", id, s.claims, g.index.LiveBlocks(id), g.logged)
	}
	g.verify()
	g.loop.Kill()
	g.logged = nil
	g.open()
	if g.corruptionLines() > 0 {
		t.Errorf("the next start finds it again: %v", g.logged)
	}
}

// TestRotOfADamagedReplicaIsKept: a segment with a rotten header that held entries above the
// applied ones is not reused while the replica is on the disk, over any number of starts. Removing
// the replica frees it.
func TestRotOfADamagedReplicaIsKept(t *testing.T) {
	t.Parallel()
	g := newRig(t, 1, minSegmentBytes, 16)
	g.damaged = true
	g.open()
	a, b := ReplicaKey{1, 1}, ReplicaKey{2, 1}
	g.create(a)
	g.create(b)
	g.run(time.Millisecond)
	at := g.log.w.open[fresh].next
	g.append(a, 11, 5, 3)
	g.run(2 * time.Millisecond)
	for range 4 {
		g.grown(b, 5, 8)
		g.run(2 * time.Millisecond)
	}
	generation := g.log.segment(1).generation
	g.loop.Kill()
	g.corrupt(1, at, 70)
	for pass := range 3 {
		g.open()
		if r := g.log.Replica(a); r == nil || r.Damaged() == "" {
			t.Fatalf("pass %d: it must be damaged (%v)", pass, g.logged)
		}
		for range 6 {
			g.grown(b, 5, 8)
			g.run(5 * time.Millisecond)
			g.saved(0, b)
			g.run(100 * time.Millisecond)
		}
		if s := g.log.segment(1); s.generation != generation || s.state != sealed {
			t.Fatalf("pass %d: the segment of a damaged replica was used again", pass)
		}
		g.loop.Kill()
	}
	g.open()
	g.loop.Post(func() { g.log.Remove(a, func(error) {}) })
	g.run(time.Millisecond)
	for range 12 {
		g.grown(b, 5, 8)
		g.run(5 * time.Millisecond)
		g.saved(0, b)
		g.run(100 * time.Millisecond)
	}
	if s := g.log.segment(1); s.state == sealed && s.generation == generation {
		t.Fatalf("the segment is still kept: %+v, live %d", s, g.index.LiveBlocks(1))
	}
	g.verify()
}

// TestRottenPayloadUnderARottenHeader: the payload stays in place, and collection retries it at
// growing intervals.
func TestRottenPayloadUnderARottenHeader(t *testing.T) {
	t.Parallel()
	g, s := filled(t, 0)
	id := s.id
	var at Location
	for _, b := range g.index.durable.blocks {
		if b.loc.Segment == id && (at.Segment == 0 || b.loc.Block < at.Block) {
			at = b.loc
		}
	}
	g.loop.Kill()
	for _, b := range g.headersOf(s) {
		g.corrupt(id, b, 70)
	}
	g.corrupt(id, uint32(at.Block), 5)
	g.open()
	for range 200 {
		g.run(20 * time.Millisecond)
		g.checkpoint()
	}
	if n := g.index.LiveBlocks(id); n != 1 {
		t.Fatalf("%d blocks are live in the segment, one cannot be moved", n)
	}
	if g.index.searched < 2 || g.index.searched > 8 {
		t.Errorf("%d searches in 200 checkpoints", g.index.searched)
	}
	if s := g.log.segment(id); s.state != sealed || !slices.Contains(g.log.segs, s) {
		t.Errorf("segment %d is in state %d", id, s.state)
	}
	p := make([]byte, block.Size)
	f, err := g.fs.Open(segmentName(rigDir, id), vfs.ReadOnly, vfs.ClassLog)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := f.ReadAt(p, int64(at.Block)*block.Size); err != nil {
		t.Fatal(err)
	}
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
}

// TestMendedInParts: more has rotted than can be repaired at once. While the amount keeps
// shrinking, the segment is collected again at the same interval.
func TestMendedInParts(t *testing.T) {
	t.Parallel()
	g, s := filled(t, 0)
	id, was := s.id, s.generation
	g.loop.Kill()
	if err := g.fs.Remove(segmentName(rigDir, id)); err != nil {
		t.Fatal(err)
	}
	g.open()
	n := g.index.LiveBlocks(id)
	for range (n + 2) * (againAfter + 1) {
		g.index.mends = 1
		g.run(20 * time.Millisecond)
		g.checkpoint()
	}
	if live := g.index.LiveBlocks(id); live > 0 && g.log.segment(id).generation <= was {
		t.Fatalf("%d of %d blocks are still where they cannot be read", live, n)
	}
}

// TestNewestSegmentGone: everything acknowledged in the newest segment is lost, votes included. No
// replica may take the log before it for complete.
func TestNewestSegmentGone(t *testing.T) {
	t.Parallel()
	g, _ := filled(t, 0)
	g.damaged = true
	s := g.log.w.open[fresh]
	for tries := 0; g.log.w.open[fresh] == s || g.log.w.open[fresh] == nil ||
		g.index.LiveBlocks(g.log.w.open[fresh].id) == 0; tries++ {
		if tries == 100 {
			t.Fatal("the script must end in a segment that the index points into")
		}
		g.grown(g.keys[0], 5, 1)
		g.run(time.Millisecond)
		g.saved(0, g.keys...)
	}
	id := g.log.w.open[fresh].id
	g.loop.Kill()
	if err := g.fs.Remove(segmentName(rigDir, id)); err != nil {
		t.Fatal(err)
	}
	if err := g.tryOpen(); err != nil {
		t.Fatal(err)
	}
	if d := g.log.Damaged(); len(d) != len(g.keys) {
		t.Fatalf("damaged: %v (%v)", d, g.logged)
	}
}

// TestGoneSegment: the file of a segment that the index points into is gone. Until the index no
// longer does, nothing new may be written under that number. The index would take new data for the
// old, and then discard the new data when the old is overwritten. Afterwards the number can be
// reused.
func TestGoneSegment(t *testing.T) {
	t.Parallel()
	g, s := filled(t, 0)
	id, was := s.id, s.generation
	g.loop.Kill()
	if err := g.fs.Remove(segmentName(rigDir, id)); err != nil {
		t.Fatal(err)
	}
	g.open()
	lost := map[blockKey]blockAt{}
	for k, b := range g.index.durable.blocks {
		if b.loc.Segment == id {
			lost[k] = b
		}
	}
	for range 400 {
		for _, k := range g.keys {
			g.grown(k, 5, 5)
		}
		g.run(5 * time.Millisecond)
		g.saved(0, g.keys...)
		g.run(20 * time.Millisecond)
		used := g.log.segment(id).generation > was
		for k, b := range lost {
			if g.index.now.blocks[k] != b && g.index.durable.blocks[k] != b {
				delete(lost, k)
			} else if used {
				t.Fatalf("segment %d is written anew, and the index still points at %d blocks that it had (%v)", id,
					len(lost), g.logged)
			}
		}
		if used && len(lost) == 0 {
			g.verify()
			return
		}
	}
	t.Fatalf("segment %d is never used again: the index points at %d blocks that it had (%v)", id, len(lost), g.logged)
}
