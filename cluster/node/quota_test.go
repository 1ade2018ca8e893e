package node_test

import (
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// try sends one command to the leader of its group and returns the status.
func (a *attached) try(cmd wire.Command, data []byte) (st wire.Status) {
	a.c.l.t.Helper()
	g, _ := a.v.Group(cmd.Chunk)
	cmd.Cluster, cmd.Volume, cmd.Epoch, cmd.Nonce, cmd.Generation, cmd.Layout = a.c.l.cluster, a.v.ID, a.epoch, 7,
		a.v.Generation, a.v.Layout
	cmd.OpSeq = a.c.seqs[g] + 1
	cmd.Floor = cmd.OpSeq
	a.c.l.eventually("a leader answers", func() bool {
		for _, m := range a.c.l.nodes {
			got, ok := a.c.call(m.id, wire.Request{Kind: wire.ReqPropose, Group: g, Layout: a.v.Layout, Command: cmd},
				data)
			switch st = got.resp.Status; {
			case !ok:
			case st == wire.StatusOK:
				if got.resp.Result.Outcome != wire.OutcomeApplied {
					a.c.l.t.Fatalf("chunk %d: %+v", cmd.Chunk, got.resp.Result)
				}
				a.c.seqs[g]++
				return true
			case st == wire.StatusBusy || st == wire.StatusNoSpace:
				return true
			}
		}
		return false
	})
	return st
}

// put tries to write the n-th MiB of a volume.
func (a *attached) put(n int) wire.Status {
	const mib = 1 << 20 / block.Size
	data := pattern(n, mib)
	return a.try(wire.Command{Type: wire.CmdWrite, Chunk: block.Chunk(n / 4), Block: block.Index(n % 4 * mib),
		Count:        mib,
		PayloadBytes: uint32(len(data)), CRCs: block.AppendCRCs(nil, data)}, data)
}

// hurry moves the clock ahead, since writes are refused only after a while. It works only with a
// single node: several would consider each other dead.
func (l *lab) hurry() {
	if len(l.nodes) == 1 {
		l.ahead.Add(int64(time.Second))
	}
}

// fill writes one MiB after the other, in the order given by next, until new data are refused. It
// returns how many it wrote.
func (a *attached) fill(next func(int) int) (taken int) {
	a.c.l.t.Helper()
	a.c.l.eventually("new data are refused", func() bool {
		a.c.l.hurry()
		st := a.put(next(taken))
		if st == wire.StatusOK {
			taken++
		}
		if taken > 60 {
			a.c.l.t.Fatal("a quota lets everything through")
		}
		return st == wire.StatusNoSpace
	})
	return taken
}

func (l *lab) setQuota(name string, mib int64) {
	l.t.Helper()
	bytes := mib << 20
	l.setPolicy(name, meta.Policy{QuotaBytes: &bytes})
}

// setPolicy changes the policy of a volume, and waits until all nodes have heard of it.
func (l *lab) setPolicy(name string, p meta.Policy) {
	l.t.Helper()
	v, err := meta.SetPolicy(l.ctx, l.meta.Client(), name, p)
	if err != nil {
		l.t.Fatal(err)
	}
	for _, m := range l.nodes {
		l.eventually("the node knows the policy", func() (knows bool) {
			m.loop.Call(func() { knows = m.node.KnowsPolicy(v) })
			return knows
		})
	}
}

// TestQuota: a volume at its quota accepts no new data. Its existing data can be overwritten and
// trimmed, and other volumes are not affected. A single group may use up the whole quota.
func TestQuota(t *testing.T) {
	t.Parallel()
	l := newLab(t, 1)
	full, other := l.volume("full", 256<<20), l.volume("other", 256<<20)
	l.setQuota("full", 8)
	c := newClient(l)
	a, b := c.attach(full, 1), c.attach(other, 1)
	width := len(full.Spans[0])
	oneGroup := func(n int) int { return n/4*4*width + n%4 }
	if n := a.fill(oneGroup); n < 8 || n > 10 { // a count may miss what is just being written
		t.Errorf("a quota of 8 MiB lets %d through", n)
	}
	for range 3 {
		for n := range 8 {
			if st := a.put(oneGroup(n)); st != wire.StatusOK {
				t.Fatalf("data that are there cannot be written over: %v", st)
			}
			if st := b.put(n); st != wire.StatusOK {
				t.Fatalf("another volume does not go on: %v", st)
			}
		}
	}
	more := func(what string, n int) {
		t.Helper()
		l.eventually(what, func() bool { l.hurry(); return a.put(oneGroup(n)) == wire.StatusOK })
	}
	l.setQuota("full", 9)
	more("a higher quota lets more in", 8)
	if st := a.try(wire.Command{Type: wire.CmdZero, Chunk: 0, Count: block.BlocksPerChunk}, nil); st != wire.StatusOK {
		t.Fatalf("a trim: %v", st)
	}
	more("a trim makes room", 9)
	l.setQuota("full", 0)
	more("there is no quota any more", 40)
}

// TestSnapshotsDoNotCountForQuota: a volume that is overwritten after each snapshot keeps taking new
// data, although all its snapshots together are beyond the quota.
func TestSnapshotsDoNotCountForQuota(t *testing.T) {
	t.Parallel()
	l := newLab(t, 1)
	v := l.volume("vm1", 256<<20)
	l.setQuota("vm1", 16)
	a := newClient(l).attach(v, 1)
	put := func(n int) {
		t.Helper()
		l.eventually("a write", func() bool { l.hurry(); return a.put(n) == wire.StatusOK })
	}
	for range 4 {
		for n := range 8 {
			put(n)
		}
		a.v.Generation++ // a snapshot
	}
	for n := range 6 {
		put(8 + n)
	}
	if n := a.fill(func(n int) int { return 14 + n }); n > 4 {
		t.Errorf("with 14 of 16 MiB in use, %d more are let through", n)
	}
}

// TestQuotaAcrossNodes: the leaders of a volume's groups enforce the quota together. Until they
// have heard from each other, each admits as much as the quota allows.
func TestQuotaAcrossNodes(t *testing.T) {
	t.Parallel()
	l := newLab(t, 3)
	v := l.volume("demo", 256<<20)
	l.setQuota("demo", 16)
	a := newClient(l).attach(v, 1)
	if n := a.fill(func(n int) int { return n }); n < 16 || n > 3*16 {
		t.Errorf("a quota of 16 MiB lets %d through", n)
	}
	for g := range v.Spans[0] {
		l.eventually("each leader refuses", func() bool { l.hurry(); return a.put(4*(60+g)) == wire.StatusNoSpace })
	}
}

// TestOverwritingOnAFullDisk: after one volume has filled the disk, another one can still overwrite
// its data many times.
func TestOverwritingOnAFullDisk(t *testing.T) {
	t.Parallel()
	l := newLabOf(t, 1, 128<<20, 300*time.Millisecond)
	mine, greedy := l.volume("mine", 64<<20), l.volume("greedy", 1<<30)
	c := newClient(l)
	a, b := c.attach(mine, 1), c.attach(greedy, 1)
	const size = 8
	for n := range size {
		if st := a.put(n); st != wire.StatusOK {
			t.Fatalf("a write into an empty disk: %v", st)
		}
	}
	taken := 0
	l.eventually("the disk is full", func() bool {
		st := b.put(taken)
		if st == wire.StatusOK {
			taken++
		}
		return st == wire.StatusNoSpace
	})
	for n := range 4 * size {
		l.eventually("data are written over", func() bool {
			st := a.put(n % size)
			if st == wire.StatusNoSpace {
				t.Fatalf("write %d over data that are there finds no space", n)
			}
			return st == wire.StatusOK
		})
	}
	if st := b.put(taken); st == wire.StatusOK {
		t.Errorf("the disk takes new data, after %d MiB", taken)
	}
	a.v.Generation++ // what a snapshot has stays, so writing over it needs room
	l.eventually("data of a snapshot are not written over", func() bool { return a.put(0) == wire.StatusNoSpace })
}
