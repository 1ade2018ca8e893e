package seglog

import (
	"testing"
	"time"
)

// TestHardStateOnFullDisk: a replica can vote while all segments are full and another replica's
// entries wait. A replica whose own entries wait must not write anything that comes after them
// (L5). Everything acknowledged survives repeated crashes.
func TestHardStateOnFullDisk(t *testing.T) {
	t.Parallel()
	g := newRig(t, 3, minSegmentBytes, 12)
	g.open()
	a, b := ReplicaKey{1, 1}, ReplicaKey{2, 1}
	g.create(a)
	g.create(b)
	g.run(time.Millisecond)
	for i := range uint64(100) {
		g.append(a, 11+10*i, 5, 10)
		g.run(time.Millisecond)
	}
	if !g.log.Stalled(0) {
		t.Fatal("the script must fill the disk")
	}
	if g.log.Stalled(time.Second) {
		t.Error("the stall is older than the writes")
	}
	g.run(time.Second)
	if !g.log.Stalled(time.Second) {
		t.Error("a retry has restarted the stall")
	}
	for term := uint64(6); term < 40; term++ {
		acked := g.reps[b].acked
		g.write(b, Write{HardState: &HardState{Term: term, Vote: term, Commit: 10}})
		g.run(10 * time.Millisecond)
		if g.reps[b].acked != acked+1 {
			t.Fatalf("the vote in term %d is not answered on a full disk", term)
		}
	}
	acked := g.reps[a].acked
	g.write(a, Write{HardState: &HardState{Term: 6, Vote: 1, Commit: 500}})
	g.run(100 * time.Millisecond)
	if g.reps[a].acked != acked {
		t.Fatal("a hard state overtook entries of its own replica")
	}
	g.loop.Kill()
	g.open() // checks everything that was acknowledged
	if got := g.log.Replica(b).HardState(); got.Term != 39 || got.Vote != 39 {
		t.Errorf("the vote came back as %+v", got)
	}
	g.apply(a)
	g.checkpoint()
	g.truncate(a, 0)
	g.run(time.Second)
	g.append(b, 11, 40, 3)
	g.run(time.Second)
	if g.log.Stalled(0) {
		t.Error("the disk is still full after a truncation")
	}
	g.verify()
}

// TestRemovalOnFullDisk: the replica whose log fills the disk can be removed, although its own and
// another replica's entries wait for the room that only the removal frees.
func TestRemovalOnFullDisk(t *testing.T) {
	t.Parallel()
	g := newRig(t, 3, minSegmentBytes, 12)
	g.open()
	a, b := ReplicaKey{1, 1}, ReplicaKey{2, 1}
	g.create(a)
	g.create(b)
	g.run(time.Millisecond)
	for range 100 {
		g.grown(a, 5, 10)
		g.run(time.Millisecond)
	}
	const more = 3
	for range more {
		g.grown(b, 5, 10)
	}
	g.run(time.Millisecond)
	if !g.log.Stalled(0) || g.reps[b].acked != 0 {
		t.Fatal("the script must fill the disk")
	}
	g.remove(a)
	g.run(time.Second)
	if g.reps[a] != nil || g.reps[b].acked != more || g.log.Stalled(0) {
		t.Errorf("removed: %v, %d writes of the other one answered, stalled: %v", g.reps[a] == nil, g.reps[b].acked,
			g.log.Stalled(0))
	}
	g.loop.Kill()
	g.open()
	if keys := g.log.Replicas(); len(keys) != 1 || keys[0] != b {
		t.Errorf("%v came back", keys)
	}
}

// TestTruncationOnFullDiskAfterRestarts: however often a log on a full disk restarts, waiting
// entries must not take the room that a truncation needs to free more.
func TestTruncationOnFullDiskAfterRestarts(t *testing.T) {
	t.Parallel()
	g := newRig(t, 3, minSegmentBytes, 12)
	g.open()
	a, b := ReplicaKey{1, 1}, ReplicaKey{2, 1}
	g.create(a)
	g.create(b)
	g.run(time.Millisecond)
	for restart := range 20 {
		for range 100 {
			g.grown(a, 5, 10)
			g.run(time.Millisecond)
		}
		if !g.log.Stalled(0) {
			t.Fatal("the script must fill the disk")
		}
		acked := g.reps[b].acked
		g.write(b, Write{HardState: &HardState{Term: uint64(6 + restart), Commit: 10}})
		g.run(100 * time.Millisecond)
		if g.reps[b].acked != acked+1 {
			t.Fatalf("after %d restarts no hard state is written", restart)
		}
		g.loop.Kill()
		g.open()
	}
	g.apply(a)
	g.checkpoint()
	for range 100 {
		g.grown(b, 30, 10)
	}
	g.run(time.Second)
	acked := g.reps[b].acked
	g.truncate(a, 0)
	g.run(time.Second)
	if g.reps[b].acked == acked {
		t.Error("no truncation is written after the restarts")
	}
}
