package seglog

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/testtag"
)

// TestAnyRottenHeader rots each header of an idle log, one at a time. Each replica must then have
// everything that was acknowledged, votes included, or be reported as damaged (L4). Rot in state
// tables and survivors must not damage any replica (L5). Blocks that the index points at must not
// be overwritten.
func TestAnyRottenHeader(t *testing.T) {
	t.Parallel()
	seeds := uint64(3)
	if testtag.Long {
		seeds = 30
	}
	headers, harmful := 0, 0
	for seed := range seeds {
		g := newRig(t, seed, minSegmentBytes, 24)
		rnd := rand.New(rand.NewPCG(seed, 5))
		g.open()
		g.create(ReplicaKey{1, 1})
		for range 3 {
			for n := 0; n < 100 || len(g.keys) == 0; n++ {
				step(g, rnd.IntN)
			}
			g.run(time.Second)
			for _, k := range g.keys {
				g.apply(k)
			}
			for k := range g.index.now.blocks { // trim one volume
				if k.key == g.keys[0] {
					delete(g.index.now.blocks, k)
				}
			}
			g.checkpoint()
			g.truncate(g.keys[0], 0)
			g.run(3 * time.Second) // unneeded files are removed, and the last header states that everything is synced
			n, bad := g.corruptEach()
			headers, harmful = headers+n, harmful+bad
		}
	}
	if harmful == 0 || harmful == headers {
		t.Errorf("of %d headers %d damaged a replica: the script shows nothing", headers, harmful)
	}
	t.Logf("of %d headers %d damaged a replica", headers, harmful)
}

// corruptEach returns the number of headers, and how many of them damage a replica.
func (g *rig) corruptEach() (n, harmful int) {
	g.t.Helper()
	for _, s := range g.log.segs {
		if s.file == nil {
			continue
		}
		for _, at := range g.headersOf(s) {
			b, err := g.log.readBatch(s.file, s.id, at)
			if err != nil {
				g.t.Fatalf("%v", err)
			}
			f := g.fork()
			f.corrupt(s.id, at, 60)
			damaged := f.openCorrupt()
			if damaged > 0 && (at == 0 || b.stream == survivors) {
				g.t.Fatalf("block %d of segment %d says nothing that is not elsewhere, and damages %d replicas (%v)",
					at, s.id, damaged, f.logged)
			}
			if damaged > 0 {
				harmful++
			}
			if n++; n%8 == 0 {
				f.goOn()
			}
		}
	}
	return n, harmful
}

// fork returns a copy of the log as a power failure would leave it.
func (g *rig) fork() *rig {
	f := *g
	f.fs, f.world = g.fs.Crash(nil), loop.NewWorld(7)
	f.index = &modelIndex{now: g.index.durable.clone(), durable: g.index.durable.clone()}
	f.reps, f.keys, f.logged, f.damaged = map[ReplicaKey]*modelReplica{}, nil, nil, true
	for _, k := range g.keys {
		m := g.reps[k]
		if m.acked != len(m.writes) {
			g.t.Fatalf("%v has writes that were not acknowledged", k)
		}
		f.keys = append(f.keys, k)
		f.reps[k] = &modelReplica{key: k, states: []modelState{*m.now()}, made: true}
	}
	return &f
}

// openCorrupt opens a log that has lost a header, checks the undamaged replicas, and returns the
// number of damaged ones.
func (f *rig) openCorrupt() (damaged int) {
	f.t.Helper()
	o := f.options()
	o.Known = slices.Clone(f.keys)
	log, err := Open(f.fs, rigDir, f.sb, o)
	if err != nil {
		f.t.Fatalf("open: %v", err)
	}
	f.log, f.loop = log, f.world.NewLoop(nil)
	f.index.loop = f.loop
	f.keys = slices.DeleteFunc(f.keys, func(k ReplicaKey) bool {
		rep := log.Replica(k)
		if rep == nil {
			f.t.Fatalf("%v is forgotten (%v)", k, f.logged)
		}
		if rep.Damaged() != "" {
			damaged++
			delete(f.reps, k)
			return true
		}
		f.checkWhole(rep)
		return false
	})
	return damaged
}

// checkWhole compares a replica with its model, then updates the model to match. The replica's log
// may begin after the applied entries.
func (f *rig) checkWhole(rep *Replica) {
	f.t.Helper()
	m := f.reps[rep.key]
	s, applied := m.now(), f.index.durable.applied[rep.key]
	hard := rep.HardState()
	if hard.Term != max(s.hard.Term, applied.Term) || hard.Vote != s.hard.Vote || rep.LastIndex() != s.last() ||
		rep.Truncated().Index > max(s.trunc.Index, applied.Index) {
		f.t.Fatalf("%v has %d..%d and %+v instead of %d..%d and %+v, applied %d (%v)", rep.key, rep.FirstIndex(),
			rep.LastIndex(), hard, s.trunc.Index+1, s.last(), s.hard, applied.Index, f.logged)
	}
	now := modelState{trunc: rep.Truncated(), hard: hard}
	for i := rep.FirstIndex(); i <= rep.LastIndex(); i++ {
		e, err := rep.Read(i, i+1, 1<<20, true)
		if err != nil {
			f.t.Fatalf("entry %d of %v: %v (%v)", i, rep.key, err, f.logged)
		}
		now.terms = append(now.terms, e[0].Term)
		if i > s.trunc.Index && (e[0].Term != s.term(i) ||
			!bytes.Equal(e[0].Data, entryData(rep.key, EntryID{i, s.term(i)}))) {
			f.t.Fatalf("entry %d of %v is another one (%v)", i, rep.key, f.logged)
		}
		if e[0].Payload != nil {
			e[0].Payload.Release()
		}
	}
	m.states = []modelState{now}
}

// goOn writes and collects for a while, then reads what the index points at.
func (f *rig) goOn() {
	f.t.Helper()
	f.start()
	for range 12 {
		for _, k := range f.keys {
			f.grown(k, 5, 4)
		}
		f.run(5 * time.Millisecond)
		f.saved(0, f.keys...)
		f.run(20 * time.Millisecond)
	}
	f.verify()
}
