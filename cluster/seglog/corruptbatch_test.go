package seglog

import (
	"bytes"
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
	"firn.io/firn/internal/vfs"
)

// corruptionRig returns a rig for tests of damaged disks, which check what recovery makes of each kind of
// damage (L2, L4). The log holds two replicas in segment 1, in batches at known blocks:
//
//	0 table, 1 creation of A and B, then A 11, B 11, A 12, B 12 (a batch each),
//	and, if the case asks for it, a state table of a later segment.
func corruptionRig(t *testing.T, applied map[ReplicaKey]EntryID) (g *rig, a, b ReplicaKey, at []uint32) {
	g = newRig(t, 1, minSegmentBytes, 12)
	g.damaged = true
	g.open()
	a, b = ReplicaKey{1, 1}, ReplicaKey{2, 1}
	g.create(a)
	g.create(b)
	g.run(time.Millisecond)
	for i := range uint64(2) {
		for _, k := range []ReplicaKey{a, b} {
			at = append(at, g.log.w.open[fresh].next)
			p := payload.Copy(bytes.Repeat([]byte{byte(i)}, block.Size))
			e := Entry{Term: 5, Index: 11 + i, Data: []byte("data"), Payload: p}
			g.loop.Post(func() { g.log.Replica(k).Append(Write{Entries: []Entry{e}}, func(error) {}) })
			g.run(time.Millisecond)
		}
	}
	g.index.durable.applied = applied
	g.loop.Kill()
	return g, a, b, at
}

func (g *rig) corrupt(seg SegmentID, at uint32, off int64) {
	if err := g.fs.Corrupt(segmentName(rigDir, seg), int64(at)*block.Size+off, 1); err != nil {
		g.t.Fatalf("%v", err)
	}
}

func TestRotAndTornWrites(t *testing.T) {
	a, b := ReplicaKey{1, 1}, ReplicaKey{2, 1}
	type want struct {
		lastA, lastB uint64
		damaged      []ReplicaKey
		corruptA     uint64 // entry of A whose payload must read as corrupt
		corruptB     uint64 // and of B
	}
	cases := []struct {
		name       string
		applied    map[ReplicaKey]EntryID
		corruption func(g *rig, at []uint32)
		want       want
	}{
		{"nothing", nil, func(*rig, []uint32) {}, want{lastA: 12, lastB: 12}},
		{"last header: torn", nil, func(g *rig, at []uint32) { g.corrupt(1, at[3], 60) }, want{lastA: 12, lastB: 11}},
		{"last payload: torn", nil, func(g *rig, at []uint32) { g.corrupt(1, at[3]+1, 0) }, want{lastA: 12, lastB: 11}},
		{"last payload, but applied: rot", map[ReplicaKey]EntryID{b: {12, 5}},
			func(g *rig, at []uint32) { g.corrupt(1, at[3]+1, 0) },
			want{lastA: 12, lastB: 12, corruptB: 12}},
		{"last header, but applied: the log goes on behind", map[ReplicaKey]EntryID{b: {12, 5}},
			func(g *rig, at []uint32) { g.corrupt(1, at[3], 60) },
			want{lastA: 12, lastB: 12}},
		{"earlier payload: rot, and nothing is cut off", nil, func(g *rig, at []uint32) { g.corrupt(1, at[0]+1, 77) },
			want{lastA: 12, lastB: 12, corruptA: 11}},
		{"earlier header: the replica with a hole", nil, func(g *rig, at []uint32) { g.corrupt(1, at[0], 150) },
			want{lastA: 10, lastB: 12, damaged: []ReplicaKey{a}}},
		{"earlier header, applied: the log goes on behind", map[ReplicaKey]EntryID{a: {11, 5}},
			func(g *rig, at []uint32) { g.corrupt(1, at[0], 150) },
			want{lastA: 12, lastB: 12}},
		{"newest header of B that is durable: B may have lost its vote", nil, func(g *rig, at []uint32) {
			g.append2(a, 13)
			g.corrupt(1, at[3], 0)
		}, want{lastA: 13, lastB: 11, damaged: []ReplicaKey{b}}},
		{"newest header of A, a later one shows it: A may have lost its vote", nil,
			func(g *rig, at []uint32) { g.corrupt(1, at[2], 150) },
			want{lastA: 11, lastB: 12, damaged: []ReplicaKey{a}}},
		{"earlier header of B, bits and identity", nil,
			func(g *rig, at []uint32) { g.corrupt(1, at[1], 8); g.corrupt(1, at[1], 4000) },
			want{lastA: 12, lastB: 10, damaged: []ReplicaKey{b}}},
	}
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			g, a, b, at := corruptionRig(t, c.applied)
			g.t = t
			if strings.HasPrefix(c.name, "newest") { // one more batch, which shows that the one before is durable
				if err := g.tryOpen(); err != nil {
					t.Fatal(err)
				}
				g.start2()
			}
			c.corruption(g, at)
			for pass := range 2 { // later starts must find the same damage again
				if err := g.tryOpen(); err != nil {
					t.Fatal(err)
				}
				var got []ReplicaKey
				for _, d := range g.log.Damaged() {
					got = append(got, d.Key)
				}
				if len(got) != len(c.want.damaged) || len(got) > 0 && got[0] != c.want.damaged[0] {
					t.Fatalf("pass %d: damaged %v, want %v (%v)", pass, g.log.Damaged(), c.want.damaged, g.logged)
				}
				if la, lb := g.log.Replica(a).LastIndex(), g.log.Replica(b).LastIndex(); la != c.want.lastA ||
					lb != c.want.lastB {
					t.Fatalf("pass %d: logs end at %d and %d, want %d and %d (%v)", pass, la, lb, c.want.lastA,
						c.want.lastB, g.logged)
				}
				for k, i := range map[ReplicaKey]uint64{a: c.want.corruptA, b: c.want.corruptB} {
					if i == 0 {
						continue
					}
					if _, err := g.log.Replica(k).Read(i, i+1, 1<<20, true); block.KindOf(err) != block.Corrupt {
						t.Fatalf("a rotten payload read as %v", err)
					}
					if e, err := g.log.Replica(k).Read(i, i+1, 1<<20, false); err != nil || len(e) != 1 {
						t.Fatalf("its header is whole, but reads as %v", err)
					}
				}
			}
		})
	}
}

func (g *rig) start2() {
	g.loop.Post(func() { g.log.Start(g.loop, g.index) })
	g.run(0)
}

func (g *rig) append2(k ReplicaKey, i uint64) {
	g.loop.Post(func() {
		g.log.Replica(k).Append(Write{Entries: []Entry{{Term: 5, Index: i, Data: []byte("data")}}}, func(error) {})
	})
	g.run(time.Millisecond)
	g.loop.Kill()
}

// TestRottenHead loses the newest state table, at the head of a segment that holds acknowledged
// entries. They must still be found.
func TestRottenHead(t *testing.T) {
	g := newRig(t, 1, minSegmentBytes, 12)
	g.open()
	k := ReplicaKey{1, 1}
	g.create(k)
	for i := range uint64(10) {
		g.append(k, 11+4*i, 5, 4)
		g.run(2 * time.Millisecond)
	}
	s := g.log.w.open[fresh]
	if s.next < 4 || s.id == 1 {
		t.Fatalf("the script must end within a later segment, not at block %d of %d", s.next, s.id)
	}
	g.loop.Kill()
	g.corrupt(s.id, 0, 60)
	g.open()
}

// TestTornBatchBesideRot tears the last batch in a segment whose head has rotted, so that nothing
// overwrites the batch. No later start may count it (L3).
func TestTornBatchBesideRot(t *testing.T) {
	t.Parallel()
	g := newRig(t, 1, minSegmentBytes, 12)
	g.open()
	k := ReplicaKey{1, 1}
	g.create(k)
	for i := range uint64(10) {
		g.append(k, 11+4*i, 5, 4)
		g.run(2 * time.Millisecond)
	}
	s := g.log.w.open[fresh]
	at := s.next
	g.loop.Post(func() { // from another leader, replacing the last three
		g.log.Replica(k).Append(Write{Entries: []Entry{{Term: 6, Index: 48, Payload: payload.New(block.Size)}}},
			func(error) {})
	})
	g.run(time.Millisecond)
	if s.id == 1 || s.next != at+2 {
		t.Fatalf("the script must end with a batch in a later segment, not at block %d of %d", s.next, s.id)
	}
	g.loop.Kill()
	g.corrupt(s.id, at+1, 0)
	g.corrupt(s.id, 0, 60)
	for last := uint64(50); last < 54; last++ {
		if err := g.tryOpen(); err != nil {
			t.Fatal(err)
		}
		r := g.log.Replica(k)
		if term, _ := r.Term(48); r.Damaged() != "" || r.LastIndex() != last || term != 5 {
			t.Fatalf("the log ends at %d instead of %d, with term %d at 48, %q (%v)", r.LastIndex(), last, term,
				r.Damaged(), g.logged)
		}
		g.start2()
		g.append2(k, last+1)
	}
}

// TestRotAfterACleanStop damages the last batch of a closed log. It was acknowledged, so it must
// not be taken for torn.
func TestRotAfterACleanStop(t *testing.T) {
	g := newRig(t, 1, minSegmentBytes, 12)
	g.damaged = true
	g.open()
	k := ReplicaKey{1, 1}
	g.create(k)
	g.run(time.Millisecond)
	at := g.log.w.open[fresh].next
	g.append(k, 11, 5, 1)
	g.run(time.Millisecond)
	g.close()
	g.corrupt(1, at, 130)
	if err := g.tryOpen(); err != nil {
		t.Fatal(err)
	}
	if d := g.log.Damaged(); len(d) != 1 {
		t.Fatalf("damaged %v, log ends at %d", d, g.log.Replica(k).LastIndex())
	}
}

// TestRotAmongSurvivors damages one block in the last batch of survivors. A later batch of the
// other stream shows that this batch was durable. So it stays, and the next batch must not
// overwrite its other blocks.
func TestRotAmongSurvivors(t *testing.T) {
	g := newRig(t, 1, minSegmentBytes, 20)
	g.open()
	for i := range uint64(40) {
		k := ReplicaKey{block.GroupID(i%4 + 1), 1}
		if i < 4 {
			g.create(k)
		}
		s := g.reps[k].now()
		g.append(k, s.last()+1, 5, 10)
		g.run(2 * time.Millisecond)
		for _, k := range g.keys {
			g.apply(k)
		}
		g.checkpoint()
		for _, k := range g.keys {
			g.truncate(k, 0)
		}
		g.run(10 * time.Millisecond)
	}
	g.run(time.Second)
	s := g.log.w.open[survivors]
	if s == nil || g.log.w.durable == s.last {
		t.Fatal("the script must end with an open segment of survivors that is not the newest")
	}
	id, next := s.id, s.next
	g.loop.Kill()
	g.corrupt(id, next-1, 9)
	if err := g.tryOpen(); err != nil {
		t.Fatal(err)
	}
	if s := g.log.w.open[survivors]; s == nil || s.id != id || s.next != next {
		t.Fatalf("survivors go on at %+v, not at block %d of segment %d", s, next, id)
	}
}

// TestRottenHeaderOfSurvivors: such a header holds no replica state. It must not damage a replica
// that was idle since, and whose state therefore appears in nothing newer.
func TestRottenHeaderOfSurvivors(t *testing.T) {
	t.Parallel()
	g := newRig(t, 1, minSegmentBytes, 20)
	g.open()
	idle := ReplicaKey{9, 1}
	g.create(idle)
	g.append(idle, 11, 5, 2)
	var s *segment
	var at []uint32 // batches of survivors newer than the newest state table
	for i := 0; len(at) < 2; i++ {
		if i == 400 {
			t.Fatal("the script must leave two batches of survivors in a row")
		}
		k := ReplicaKey{block.GroupID(i%4 + 1), 1}
		if i < 4 {
			g.create(k)
		}
		g.grown(k, 5, 10)
		g.run(2 * time.Millisecond)
		g.saved(0, g.keys...)
		g.run(10 * time.Millisecond)
		if at, s = nil, g.log.w.open[survivors]; s == nil {
			continue
		}
		for _, b := range g.headersOf(s) {
			if h, err := g.log.readBatch(s.file, s.id, b); err == nil && h.number > g.log.w.table {
				at = append(at, b)
			}
		}
	}
	g.loop.Kill()
	g.corrupt(s.id, at[0], 70)
	g.open() // fails on damage
	if g.corruptionLines() == 0 {
		t.Error("nobody is told")
	}
	g.verify()
}

// TestUnreadableSector returns an I/O error for a header, which must count as rot.
func TestUnreadableSector(t *testing.T) {
	g, a, b, at := corruptionRig(t, nil)
	bad := int64(at[0]) * block.Size
	g.fs.SetRule(func(c vfs.Call) error {
		if c.Op == vfs.OpRead && c.Name == segmentName(rigDir, 1) && c.Off <= bad && bad < c.Off+int64(c.Len) {
			return block.Errorf(block.Internal, "input/output error")
		}
		return nil
	})
	if err := g.tryOpen(); err != nil {
		t.Fatal(err)
	}
	if d := g.log.Damaged(); len(d) != 1 || d[0].Key != a || g.log.Replica(b).LastIndex() != 12 {
		t.Fatalf("%v, B ends at %d", d, g.log.Replica(b).LastIndex())
	}
}

func TestFailedSyncIsFinal(t *testing.T) {
	g := newRig(t, 1, minSegmentBytes, 12)
	g.open()
	k := ReplicaKey{1, 1}
	g.create(k)
	g.run(time.Millisecond)
	fail := true
	g.fs.SetRule(func(c vfs.Call) error {
		if c.Op == vfs.OpSync && fail && strings.HasSuffix(c.Name, ".seg") {
			fail = false
			return block.Errorf(block.Internal, "input/output error")
		}
		return nil
	})
	var answers []error
	note := func(err error) { answers = append(answers, err) }
	entry := func(i uint64) Write {
		return Write{Entries: []Entry{{Term: 5, Index: i, Payload: payload.Copy(make([]byte, block.Size))}}}
	}
	g.loop.Post(func() { g.log.Replica(k).Append(entry(11), note) })
	g.run(time.Microsecond)
	g.loop.Post(func() { g.log.Replica(k).Append(entry(12), note) })
	g.run(time.Second)
	g.loop.Post(func() { g.log.Replica(k).Append(entry(13), note) })
	g.run(time.Second)
	if len(answers) != 3 {
		t.Fatalf("%d answers to 3 writes", len(answers))
	}
	for _, err := range answers {
		if block.KindOf(err) != block.Unavailable {
			t.Fatalf("a write to a failed disk was answered with %v", err)
		}
	}
	if g.failed == nil || g.log.Err() == nil {
		t.Fatal("nobody was told that the disk failed")
	}
	closed := false
	g.loop.Post(func() { g.log.Close(func(error) { closed = true }) })
	g.run(time.Second)
	if !closed {
		t.Fatal("a failed log does not close")
	}
	for range 2 {
		if err := g.tryOpen(); block.KindOf(err) != block.Unavailable {
			t.Fatalf("a restart uses the failed disk: %v", err)
		}
	}
	// A different disk in the same place has not failed.
	other := g.sb
	other.Disk = block.DiskID{9}
	if _, failed, err := FailedReason(g.fs, rigDir, other); failed || err != nil {
		t.Fatalf("%v, %v", failed, err)
	}
}

// TestRottenCreation: a replica whose creation has rotted must be reported as damaged, not
// forgotten. If it were created again it could vote twice. This applies to replicas that later
// batches mention, and to those that only the index knows.
func TestRottenCreation(t *testing.T) {
	t.Parallel()
	for _, idle := range []bool{false, true} {
		a, b := ReplicaKey{1, 1}, ReplicaKey{2, 1}
		g := newRig(t, 1, minSegmentBytes, 12)
		g.damaged = true
		g.open()
		g.create(a)
		g.run(time.Millisecond)
		at := g.log.w.open[fresh].next
		g.create(b)
		g.run(time.Millisecond)
		g.append(a, 11, 5, 1)
		g.run(time.Millisecond)
		if !idle {
			g.append(b, 11, 5, 1)
			g.run(time.Millisecond)
		}
		g.index.durable.applied = map[ReplicaKey]EntryID{a: {10, 5}, b: {10, 5}}
		g.loop.Kill()
		g.corrupt(1, at, 130)
		for pass := range 2 {
			g.index.now = g.index.durable.clone()
			o := g.options()
			o.Known = []ReplicaKey{a, b}
			l, err := Open(g.fs, rigDir, g.sb, o)
			if err != nil {
				t.Fatal(err)
			}
			if l.Replica(b) == nil || l.Replica(b).Damaged() == "" {
				t.Errorf("idle %v, pass %d: the replica is forgotten, or trusted: %v", idle, pass, l.Damaged())
			}
			if l.Replica(a) == nil || l.Replica(a).LastIndex() < 11 {
				t.Errorf("idle %v, pass %d: the other one has lost something", idle, pass)
			}
		}
	}
}

// TestRotIsNotWrittenOver: the last batch before a crash was synced. No header states this, but the
// index points into the batch. Part of it then rots. The rest must stay readable whatever is
// written afterwards.
func TestRotIsNotWrittenOver(t *testing.T) {
	for name, at := range map[string]uint32{"header": 0, "payload": 1} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			g := newRig(t, 1, minSegmentBytes, 12)
			g.damaged = true
			g.open()
			k := ReplicaKey{1, 1}
			g.create(k)
			g.run(time.Millisecond)
			g.append(k, 11, 5, 3)
			g.run(time.Millisecond)
			id := EntryID{100, 5}
			for _, n, _ := shape(k, id); n < 2*block.Size; _, n, _ = shape(k, id) {
				id.Index++
			}
			// Two blocks are moved, and the index has flushed their new locations.
			var moves []Move
			var bytes []byte
			for b := range 2 {
				p := content(k, id, 4*block.Size)[b*block.Size : (b+1)*block.Size]
				bytes = append(bytes, p...)
				moves = append(moves, Move{Record: Record{Key: k, Block: block.Index(100 + b),
					CRCs: block.AppendCRCs(nil, p)}})
			}
			buf := payload.Copy(bytes)
			var to []Location
			g.loop.Post(func() {
				g.log.Store(moves, buf.Bytes(), func(ms []Move) {
					for i := range ms {
						to = append(to, ms[i].To)
					}
				}, func(error) {})
			})
			g.run(time.Millisecond)
			for b, loc := range to {
				g.index.now.blocks[blockKey{k, block.Index(100 + b)}] = blockAt{loc: loc, id: id, k: b}
			}
			g.index.durable = g.index.now.clone()
			g.crash(nil)
			header := uint32(to[0].Block) - 1
			g.corrupt(to[0].Segment, header+at, 60)
			g.open()
			for i := range 8 {
				again := payload.Copy(make([]byte, 16*block.Size))
				more := Move{Record: Record{Key: k, Block: block.Index(200 + 16*i),
					CRCs: block.AppendCRCs(nil, again.Bytes())}}
				g.loop.Post(func() { g.log.Store([]Move{more}, again.Bytes(), func([]Move) {}, func(error) {}) })
				g.run(time.Millisecond)
			}
			p := payload.New(block.Size)
			now := g.index.now.blocks[blockKey{k, 101}].loc // it may have been moved
			if err := g.log.ReadBlocks(now, p.Bytes()); err != nil || block.CRC(p.Bytes()) != moves[1].CRCs[0] {
				t.Errorf("a good block of the batch was written over (%v)", err)
			}
		})
	}
}

// TestQuietLogIsNotTorn: a second after its last write, the log has recorded that it was synced.
// Later rot in it is not cut off (L4). Then the log writes nothing more.
func TestQuietLogIsNotTorn(t *testing.T) {
	g := newRig(t, 1, minSegmentBytes, 12)
	g.damaged = true
	g.open()
	k := ReplicaKey{1, 1}
	g.create(k)
	g.run(time.Millisecond)
	at := g.log.w.open[fresh].next
	g.loop.Post(func() {
		g.log.Replica(k).Append(Write{Entries: []Entry{{Term: 5, Index: 11, Payload: payload.New(block.Size)}}},
			func(error) {})
	})
	g.run(2 * time.Second)
	batches := g.log.Stats().Batches
	g.run(time.Minute)
	if n := g.log.Stats().Batches; n != batches {
		t.Errorf("%d batches were written with nothing to do", n-batches)
	}
	g.crash(nil)
	g.corrupt(1, at+1, 0)
	if err := g.tryOpen(); err != nil {
		t.Fatal(err)
	}
	r := g.log.Replica(k)
	if r.LastIndex() != 11 || r.Damaged() != "" {
		t.Fatalf("the log ends at %d (%s)", r.LastIndex(), r.Damaged())
	}
	if _, err := r.Read(11, 12, 1<<20, true); block.KindOf(err) != block.Corrupt {
		t.Errorf("a rotten payload read as %v", err)
	}
}
