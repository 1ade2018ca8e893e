package maintenance

import (
	"slices"
	"testing"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/index/memstore"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// TestScattered: runs in enough places are gathered. What the index is told about them does not
// change when the look-up that found them is used again.
func TestScattered(t *testing.T) {
	crcs := []uint32{1, 2, 3, 4}
	run := func(at block.Index, place uint16) index.Run {
		return index.Run{Block: at, Count: 1, State: block.Data, CRCs: crcs[at : at+1], Written: 7,
			Location: index.Location{Kind: index.KindLocal, At: seglog.Location{Segment: 3, Block: place}}}
	}
	cold := index.Run{Block: 3, Count: 1, State: block.Data, CRCs: crcs[3:],
		Location: index.Location{Kind: index.KindCold}}
	runs := []index.Run{run(0, 10), run(1, 11), run(2, 40), cold}
	key, chunk := seglog.ReplicaKey{Group: 1, Replica: 2}, defragUnit{chunk: 5}
	if got := scattered(key, chunk, runs, 3); got != nil {
		t.Errorf("two places count as three: %v", got)
	}
	got := scattered(key, chunk, runs, 2)
	clear(crcs)
	if len(got) != 3 {
		t.Fatalf("%d runs to copy, want 3", len(got))
	}
	for i, m := range got {
		if !slices.Equal(m.CRCs, []uint32{uint32(i + 1)}) || m.Block != block.Index(i) || m.Key != key ||
			m.Chunk != 5 || m.Written != 7 || m.From != runs[i].Location.At {
			t.Errorf("run %d became %+v", i, m)
		}
	}
}

// TestPassEnds: a pass also ends if a step reaches its limit of chunks exactly at the end of the
// last replica. The next step must not begin with that replica again, or the pass would go on
// forever.
func TestPassEnds(t *testing.T) {
	db, err := index.Open(memstore.New(), index.Options{})
	if err != nil {
		t.Fatal(err)
	}
	key := seglog.ReplicaKey{Group: 1, Replica: 1}
	state, err := db.Create(key, index.Creation{Index: 10, Term: 5})
	if err != nil {
		t.Fatal(err)
	}
	apply := func(c wire.Command) {
		c.Volume, c.Epoch, c.Nonce = block.VolumeID{1}, 1, 1
		at, term := state.Applied()
		if r, err := state.Apply(at+1, term, &c, seglog.Location{}); err != nil || r.Outcome != wire.OutcomeApplied {
			t.Fatalf("outcome %d, %v", r.Outcome, err)
		}
	}
	apply(wire.Command{Type: wire.CmdFence, Size: defragScans * block.ChunkBytes})
	for c := range block.OpSeq(defragScans - 1) {
		apply(wire.Command{Type: wire.CmdZero, Chunk: block.Chunk(c), Count: 1, OpSeq: c + 1, Floor: c + 1})
	}
	g := &Defragmenter{disk: diskOfOne{rep: openReplica{state: state}}, passing: true,
		seen: map[seglog.ReplicaKey]block.Version{key: state.AppliedVersion()}}
	for steps := 1; g.passing; steps++ {
		if g.find() || steps > 3 {
			t.Fatalf("after %d steps, the pass is at group %d", steps, g.group)
		}
	}
}

type diskOfOne struct {
	Disk
	rep Replica
}

func (d diskOfOne) Replicas() []Replica { return []Replica{d.rep} }

type openReplica struct {
	Replica
	state *index.Replica
}

func (r openReplica) Key() seglog.ReplicaKey { return r.state.Key() }
func (r openReplica) State() *index.Replica  { return r.state }
func (r openReplica) IsOpen() bool           { return true }
