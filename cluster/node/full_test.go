package node_test

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node"
	"firn.io/firn/cluster/transport/inproc"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/vfs"
)

// newSimLab returns a lab of one node on a simulated disk.
func newSimLab(t *testing.T) (*lab, *vfs.Sim) {
	fs := vfs.NewSim(0)
	l := &lab{t: t, ctx: context.Background(), cluster: block.NewUUID(), meta: meta.NewMem(clock.System{}),
		fabric: inproc.NewFabric(nil), capacity: 64 << 20, age: 50 * time.Millisecond}
	l.add(1, func(m *stateMachine) { m.fs, m.dir = fs, "/disk" })
	return l, fs
}

// fill uses up all free space of a file system, as another user would.
func fill(t *testing.T, fs *vfs.Sim) {
	t.Helper()
	sp, err := fs.Space("/")
	if err != nil {
		t.Fatal(err)
	}
	fs.SetCapacity(sp.TotalBytes - sp.FreeBytes)
}

// TestFullFileSystem: another user fills the file system of a disk completely, and takes whatever
// becomes free. That must not fail the disk. Writes are refused after a while, and reads continue.
// The node can stop and start in that state. When there is room again, writes resume without help.
func TestFullFileSystem(t *testing.T) {
	t.Parallel()
	l, fs := newSimLab(t)
	m := l.nodes[0]
	v := l.volume("demo", 64<<20)
	c := newClient(l)
	a := c.attach(v, 1)
	random := rand.New(rand.NewPCG(1, 2))
	want := map[block.Chunk]map[block.Index]int{}
	// try writes a block that was never written before.
	seed := 0
	try := func() wire.Status {
		t.Helper()
		var ch block.Chunk
		var at block.Index
		for again := true; again; _, again = want[ch][at] {
			ch, at = block.Chunk(random.IntN(16)), block.Index(random.IntN(block.BlocksPerChunk))
		}
		seed++
		p := pattern(seed, 1)
		g, _ := v.Group(ch)
		c.seqs[g]++
		got := c.await(1, wire.Request{Kind: wire.ReqPropose, Group: g, Layout: v.Layout, Command: wire.Command{
			Type: wire.CmdWrite, Cluster: l.cluster, Volume: v.ID, Epoch: 1, Nonce: 7, Generation: v.Generation,
			Layout: v.Layout,
			OpSeq:  c.seqs[g], Floor: c.seqs[g], Chunk: ch, Block: at, Count: 1, PayloadBytes: block.Size,
			CRCs: block.AppendCRCs(nil, p)}}, p)
		if got.resp.Status != wire.StatusOK {
			c.seqs[g]--
			return got.resp.Status
		}
		if want[ch] == nil {
			want[ch] = map[block.Index]int{}
		}
		want[ch][at] = seed
		a.tokens[g] = max(a.tokens[g], got.resp.Result.Version)
		return wire.StatusOK
	}
	check := func(when string) {
		t.Helper()
		for ch, blocks := range want {
			for at, seed := range blocks {
				if got := a.read(1, ch, at, 1); !bytes.Equal(got, pattern(seed, 1)) {
					t.Fatalf("%s: chunk %d, block %d is wrong", when, ch, at)
				}
			}
		}
	}
	for range 200 {
		if st := try(); st != wire.StatusOK {
			t.Fatalf("a write while there is room: %v", st)
		}
	}

	fill(t, fs)
	var st wire.Status
	l.eventually("writes are refused", func() bool {
		fill(t, fs)
		st = try()
		return st != wire.StatusOK
	})
	l.eventually("no space is said", func() bool { fill(t, fs); return try() == wire.StatusNoSpace })
	full := func(when string) {
		t.Helper()
		got := m.diskAt(m.dir)
		if got.Failed != "" || got.Health.State != wire.DiskFull ||
			!strings.Contains(got.Health.Reason, "file system") {
			t.Fatalf("%s: %q, %+v", when, got.Failed, got.Health)
		}
	}
	full("in a full file system")
	check("in a full file system")

	m.stop()
	fill(t, fs)
	m.start()
	full("after a start in a full file system")
	check("after a start in a full file system")
	if st := try(); st == wire.StatusOK {
		t.Error("a write is taken after a start in a full file system")
	}

	fs.SetCapacity(0)
	l.eventually("writes go on when there is room", func() bool { return try() == wire.StatusOK })
	for range 200 {
		l.eventually("a write is taken", func() bool { return try() == wire.StatusOK })
	}
	l.eventually("the disk is well again", func() bool {
		got := m.diskAt(m.dir)
		return got.Health.State == wire.DiskOK && got.Pending == 0
	})
	check("after all")
	m.stop()
	m.start()
	check("after another start")
	if s, _ := node.Snapshot(m.loop, m.node); s.Counters.CorruptReads != 0 {
		t.Errorf("%d corrupt reads", s.Counters.CorruptReads)
	}
}

// TestLostRoomIsTold: a file system has no room for a write, although the file already has its full
// size. The message must not ask the operator for free segments, of which there are many.
func TestLostRoomIsTold(t *testing.T) {
	t.Parallel()
	l, fs := newSimLab(t)
	v := l.volume("demo", 64<<20)
	c := newClient(l)
	c.attach(v, 1)
	fs.SetRule(func(c vfs.Call) error {
		if c.Op == vfs.OpWrite && strings.HasSuffix(c.Name, ".seg") {
			return block.Errorf(block.NoSpace, "no space left on device")
		}
		return nil
	})
	defer fs.SetRule(nil)
	g, _ := v.Group(0)
	p := pattern(1, 1)
	c.send(1, wire.Request{Kind: wire.ReqPropose, Group: g, Layout: v.Layout, Command: wire.Command{
		Type: wire.CmdWrite, Cluster: l.cluster, Volume: v.ID, Epoch: 1, Nonce: 7, Generation: v.Generation,
		Layout: v.Layout,
		OpSeq:  1, Floor: 1, Count: 1, PayloadBytes: block.Size, CRCs: block.AppendCRCs(nil, p)}}, p)
	var h wire.DiskHealth
	l.eventually("the write waits", func() bool {
		h = l.nodes[0].diskAt("/disk").Health
		return h.State == wire.DiskFull
	})
	if !strings.Contains(h.Reason, "/disk has no room even for overwriting") {
		t.Errorf("it is said: %s", h.Reason)
	}
}

// TestFailedSyncAtStartIsFinal: a sync that fails while a disk opens also takes the disk out of use
// for good (L8), whatever the cause, and whether it is a file of the log or of the index.
func TestFailedSyncAtStartIsFinal(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		file string
		err  error
	}{
		{".seg", errors.New("input/output error")},
		{".seg", block.Errorf(block.NoSpace, "no space left on device")},
		{"MANIFEST", errors.New("input/output error")},
	} {
		l, fs := newSimLab(t)
		m := l.nodes[0]
		m.stop()
		fs.SetRule(func(c vfs.Call) error {
			if c.Op == vfs.OpSync && strings.Contains(c.Name, tc.file) {
				return tc.err
			}
			return nil
		})
		if err := m.tryStart(); err == nil {
			t.Fatalf("%s: the node starts", tc.file)
		}
		fs.SetRule(nil)
		if err := m.tryStart(); err == nil || !strings.Contains(err.Error(), "failed before") ||
			!strings.Contains(err.Error(), "replace it") {
			t.Errorf("%s, %v: another start: %v", tc.file, tc.err, err)
		}
	}
}
