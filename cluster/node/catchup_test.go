package node_test

import (
	"bytes"
	"fmt"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// outage is a cluster of three nodes with short logs, one of which will be away.
type outage struct {
	*lab
	v    meta.VolumeMeta
	c    *client
	a    *attached
	want map[block.Chunk][]byte
	away *stateMachine
}

const outageBlocks = 256 // of each chunk

func newOutage(t *testing.T, copyBytes int64) *outage {
	t.Helper()
	return newOutageOf(t, 384<<20, 1<<20, copyBytes)
}

func newOutageOf(t *testing.T, capacity, logBytes, copyBytes int64) *outage {
	t.Helper()
	var dirs []string // they outlive the nodes
	for range 3 {
		dirs = append(dirs, t.TempDir())
	}
	l := newLabOf(t, 0, capacity, 100*time.Millisecond)
	t.Cleanup(func() {
		for _, m := range l.nodes {
			if t.Failed() && m.loop != nil {
				s, _ := node.Snapshot(m.loop, m.node)
				t.Logf("node %d: disk %+v, replicas %+v, counters %+v", m.id, s.Disks[0], s.Replicas, s.Counters)
			}
		}
	})
	l.logBytes, l.copyBytes = logBytes, copyBytes
	for i := range 3 {
		m := &stateMachine{t: t, lab: l, id: block.NodeID(i + 1), dir: dirs[i]}
		l.nodes = append(l.nodes, m)
		m.start()
	}
	o := &outage{lab: l, v: l.volume("demo", 256<<20), want: map[block.Chunk][]byte{}, away: l.nodes[2]}
	o.c = newClient(l)
	o.a = o.c.attach(o.v, 1)
	for ch := range block.Chunk(24) {
		o.write(ch, int(ch))
	}
	o.a.everywhere()
	return o
}

func (o *outage) write(ch block.Chunk, seed int) {
	o.t.Helper()
	o.want[ch] = pattern(seed, outageBlocks)
	o.a.write(ch, block.Index(ch), o.want[ch])
}

func (o *outage) trim(ch block.Chunk) {
	o.t.Helper()
	g, _ := o.v.Group(ch)
	o.c.seqs[g]++
	seq := o.c.seqs[g]
	got := o.c.must(wire.Request{Kind: wire.ReqPropose, Group: g, Layout: o.v.Layout, Command: wire.Command{
		Type: wire.CmdMark, Cluster: o.cluster, Volume: o.v.ID, Epoch: 1, Nonce: 7, Generation: o.v.Generation,
		Layout: o.v.Layout,
		OpSeq:  seq, Floor: seq, Chunk: ch, ToChunk: ch + 1}}, nil)
	o.a.tokens[g] = max(o.a.tokens[g], got.resp.Result.Version)
	o.want[ch] = make([]byte, outageBlocks*block.Size)
}

func (o *outage) status(m *stateMachine) node.Status {
	s, _ := node.Snapshot(m.loop, m.node)
	return s
}

// leave stops the node that is to be away, and returns the highest index that it can have applied
// in each group.
func (o *outage) leave() map[block.GroupID]uint64 {
	o.away.stop()
	most := map[block.GroupID]uint64{}
	for _, m := range o.nodes[:2] {
		if m.loop == nil {
			continue
		}
		for _, r := range o.status(m).Replicas {
			most[r.Group] = max(most[r.Group], r.Applied)
		}
	}
	return most
}

// forgotten reports whether the others' logs no longer reach back to the entries that the absent
// node had.
func (o *outage) forgotten(had map[block.GroupID]uint64) bool {
	for _, m := range o.nodes[:2] {
		for _, r := range o.status(m).Replicas {
			if r.LogFirst <= had[r.Group]+1 && r.Applied > had[r.Group]+4 {
				return false
			}
		}
	}
	return true
}

// forget writes while one node is away, until the others' logs no longer reach back to what it has.
func (o *outage) forget() {
	o.t.Helper()
	had := o.leave()
	for ch := range block.Chunk(20) {
		switch ch % 4 {
		case 0:
			o.trim(ch)
		case 3:
			o.a.write(ch, block.Index(ch)+3, pattern(int(ch)+300, 2)) // a part of the chunk
			copy(o.want[ch][3*block.Size:], pattern(int(ch)+300, 2))
		default:
			o.write(ch, int(ch)+100)
		}
	}
	for ch := range block.Chunk(16) {
		o.write(30+ch, int(ch)+200)
	}
	round := 0
	o.eventually("the logs are truncated beyond the node that is away", func() bool {
		round++
		o.write(30+block.Chunk(round%16), round+1000)
		return o.forgotten(had)
	})
}

// caughtUp waits until the node that was away has the same state as the others.
func (o *outage) caughtUp() {
	o.t.Helper()
	for ch, p := range o.want {
		if got := o.a.read(o.away.id, ch, block.Index(ch), outageBlocks); !bytes.Equal(got, p) {
			o.t.Errorf("chunk %d is wrong on the node that was away", ch)
		}
	}
	o.eventually("all replicas have equal digests", func() bool {
		seen := map[string]uint64{}
		versions := map[block.GroupID]map[block.Version]bool{}
		for _, m := range o.nodes {
			var ds []node.Digest
			var err error
			m.loop.Call(func() { ds, err = m.node.Digests() })
			if err != nil {
				o.t.Fatal(err)
			}
			for _, d := range ds {
				if versions[d.Group] == nil {
					versions[d.Group] = map[block.Version]bool{}
				}
				versions[d.Group][d.Applied] = true
				at := fmt.Sprint(d.Group, d.Applied)
				if have, ok := seen[at]; ok && have != d.Sum {
					o.t.Fatalf("group %d at %v: digests %x and %x", d.Group, d.Applied, have, d.Sum)
				}
				seen[at] = d.Sum
			}
		}
		for _, vs := range versions {
			if len(vs) > 1 {
				return false
			}
		}
		return true
	})
	for _, m := range o.nodes {
		var err error
		m.loop.Call(func() { _, _, err = m.node.CheckLive(512) })
		if err != nil {
			o.t.Errorf("node %d: %v", m.id, err)
		}
	}
}

// A node was away until all logs had dropped the entries that it needs. It is filled from chunk
// tables, and only what has changed is sent.
func TestCatchUp(t *testing.T) {
	t.Parallel()
	o := newOutage(t, 0)
	o.forget()
	o.away.start()
	for ch := range block.Chunk(8) { // under load
		o.write(ch, int(ch)+500)
	}
	o.caughtUp()
	s := o.status(o.away)
	if s.Counters.CopiesDone == 0 || s.Counters.CopyBytesIn == 0 {
		t.Errorf("nothing was copied: %+v", s.Counters)
	}
	if all := uint64(len(o.want)) * outageBlocks * block.Size; s.Counters.CopyBytesIn > all {
		t.Errorf("%d bytes were copied of %d that there are", s.Counters.CopyBytesIn, all)
	}
	for _, r := range s.Replicas {
		if r.Copy != nil || !r.Open {
			t.Errorf("replica %+v", r)
		}
	}
	// It takes part again: with another node gone, its vote is needed for a majority.
	o.nodes[0].stop()
	for ch := range block.Chunk(8) {
		o.write(ch, int(ch)+600)
	}
	o.nodes[0].start()
	o.caughtUp()
}

// copying waits until the node that was away has begun to replace chunks, and returns their sender.
func (o *outage) copying() (from block.NodeID) {
	o.t.Helper()
	o.eventually("a copy is under way", func() bool {
		for _, r := range o.status(o.away).Replicas {
			if r.Copy != nil && r.Copy.Total > 0 && r.Copy.Bytes > 0 {
				from = r.Copy.From
				return true
			}
		}
		return false
	})
	return from
}

// The receiver of a copy restarts halfway. It continues where it was, and serves nothing before the
// copy is complete.
func TestCatchUpSurvivesTheReceiver(t *testing.T) {
	t.Parallel()
	o := newOutage(t, 8<<20)
	o.forget()
	o.away.start()
	for range 2 {
		o.copying()
		o.away.stop()
		o.away.start()
	}
	o.caughtUp()
}

// The sender of a copy goes away halfway. The receiver continues with another one.
func TestCatchUpSurvivesTheSender(t *testing.T) {
	t.Parallel()
	o := newOutage(t, 8<<20)
	o.forget()
	o.away.start()
	from := o.copying()
	if from == 0 {
		t.Fatal("a copy from nobody")
	}
	o.nodes[from-1].stop()
	o.settled()
	o.nodes[from-1].start()
	o.caughtUp()
}

// The replica that sent the first part of a copy is gone, and the others have applied less. They
// send what they have.
func TestCatchUpFromReplicasThatAreNotAsFar(t *testing.T) {
	t.Parallel()
	o := newOutage(t, 8<<20)
	o.forget()
	o.away.start()
	o.copying()
	o.away.loop.Call(func() { o.away.node.Demand(1 << 40) })
	o.caughtUp()
}

// A filled replica must not open before its state is durable, even if the sender goes away at that
// moment. Otherwise a crash could leave a log that begins above the state.
func TestCatchUpIsDurableBeforeItCounts(t *testing.T) {
	t.Parallel()
	o := newOutage(t, 0)
	o.forget()
	o.away.start()
	var held, found, opens bool
	o.eventually("a copy is complete", func() bool {
		o.away.loop.Call(func() { found, opens = o.away.node.LoseSender(&held) })
		return found
	})
	if opens {
		t.Fatal("a replica opens with a state that is not durable")
	}
	o.caughtUp()
}

// settled waits until no copy is running, while one node is gone.
func (o *outage) settled() {
	o.t.Helper()
	o.eventually("the copies are complete without their first sender", func() bool {
		for _, r := range o.status(o.away).Replicas {
			if r.Copy != nil || !r.Open {
				return false
			}
		}
		return true
	})
}

// One of three nodes is gone, and small disks are overwritten again and again. They must not fill
// up with log entries that only the missing node needs.
func TestNodeDownDoesNotFillTheOthers(t *testing.T) {
	t.Parallel()
	o := newOutageOf(t, 96<<20, 0, 0)
	o.away.stop()
	for i := range 4 {
		for ch := range block.Chunk(24) {
			o.write(ch, 100*i+int(ch))
		}
	}
	for _, m := range o.nodes[:2] {
		if s := o.status(m); s.Counters.NoSpace > 0 || s.Disks[0].Failed != "" {
			t.Errorf("node %d: %+v", m.id, s.Disks[0])
		}
	}
	o.away.start()
	o.caughtUp()
}

// A replica is filled on a disk that has no room for both its old and its new data, and on which
// nothing else happens. The new data must take the place of old data that were overwritten, trimmed
// or deleted while the node was away.
func TestCatchUpWithoutRoomForBoth(t *testing.T) {
	t.Parallel()
	for _, trimmed := range []bool{false, true} {
		t.Run(fmt.Sprintf("trimmed %v", trimmed), func(t *testing.T) {
			t.Parallel()
			o := newOutageOf(t, 112<<20, 1<<20, 0)
			o.v = o.volume("large", 2<<30)
			o.a, o.want = o.c.attach(o.v, 1), map[block.Chunk][]byte{}
			var chunks []block.Chunk // of one group
			first, _ := o.v.Group(0)
			for ch := range block.Chunk(480) {
				if g, _ := o.v.Group(ch); g == first {
					chunks = append(chunks, ch)
				}
			}
			old, fresh := chunks[:40], chunks[:40]
			if trimmed {
				old = chunks[40:]
			}
			for _, ch := range old {
				o.write(ch, int(ch))
			}
			had := o.leave()
			for _, ch := range old {
				if trimmed {
					o.trim(ch)
				}
			}
			for _, ch := range fresh {
				o.write(ch, int(ch)+1000)
			}
			// Until the copy is complete, the others keep the entries that the node will need next.
			o.eventually("the others' logs have let go of that", func() bool { return o.forgotten(had) })
			o.away.start()
			o.caughtUp()
			if s := o.status(o.away); s.Counters.CopyBytesIn == 0 {
				t.Error("nothing was copied")
			}
		})
	}
}

// A replica has kept a long log for another one that was away, and then goes away itself. When it
// comes back, its own durable state makes that log unnecessary, which frees room for the copy that
// it needs.
func TestCatchUpBesideALongLog(t *testing.T) {
	t.Parallel()
	o := newOutageOf(t, 112<<20, 0, 0)
	o.v = o.volume("large", 2<<30)
	o.a, o.want = o.c.attach(o.v, 1), map[block.Chunk][]byte{}
	var chunks []block.Chunk // of one group
	first, _ := o.v.Group(0)
	for ch := range block.Chunk(480) {
		if g, _ := o.v.Group(ch); g == first {
			chunks = append(chunks, ch)
		}
	}
	o.nodes[1].stop()
	for i := range 40 {
		o.write(chunks[i%10], 100+i)
	}
	had := o.leave()
	o.nodes[0].stop()
	o.logBytes = 1 << 20
	o.nodes[0].start()
	o.nodes[1].start()
	for i, ch := range chunks[10:46] {
		o.write(ch, 200+i)
	}
	o.eventually("the others' logs have let go of what it lacks", func() bool { return o.forgotten(had) })
	o.logBytes = 0
	o.away.start()
	o.caughtUp()
	if s := o.status(o.away); s.Counters.CopyBytesIn == 0 {
		t.Error("nothing was copied")
	}
}

// Two copies cannot complete, because their data have rotted on all other nodes. They do not
// prevent the node's other replicas from being filled.
func TestCatchUpBesideHopelessCopies(t *testing.T) {
	t.Parallel()
	o := newOutage(t, 0)
	o.forget()
	hopeless := map[block.GroupID]bool{}
	for _, m := range o.nodes[:2] {
		m.stop()
	}
	for _, ch := range []block.Chunk{1, 2} {
		g, _ := o.v.Group(ch)
		hopeless[g] = true
		for _, m := range o.nodes[:2] {
			m.corruptBlock(o.want[ch][20*block.Size : 21*block.Size])
		}
	}
	if len(hopeless) != 2 {
		t.Fatal("both chunks are of one group")
	}
	for _, m := range o.nodes[:2] {
		m.start()
	}
	o.away.start()
	o.eventually("both copies have failed", func() bool {
		failed := 0
		for _, r := range o.status(o.away).Replicas {
			if r.Copy != nil && hopeless[r.Group] {
				failed++
			}
		}
		return failed == 2 && o.status(o.away).Counters.CopyFailures > 2
	})
	for ch, p := range o.want {
		if g, _ := o.v.Group(ch); hopeless[g] {
			continue
		}
		if got := o.a.read(o.away.id, ch, block.Index(ch), outageBlocks); !bytes.Equal(got, p) {
			t.Errorf("chunk %d is wrong on the node that was away", ch)
		}
	}
}
