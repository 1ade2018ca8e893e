package node_test

import (
	"bytes"
	"encoding/binary"
	"path/filepath"
	"testing"
	"time"

	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// corruptBlock inverts a byte in every copy of a block in a stopped node's log.
func (m *stateMachine) corruptBlock(p []byte) {
	m.t.Helper()
	found := false
	for _, name := range files(m.t, m.dir, "log/*.seg") {
		edit(m.t, name, func(seg []byte) []byte {
			for at := 0; at+block.Size <= len(seg); at += block.Size {
				if bytes.Equal(seg[at:at+block.Size], p) {
					flip(seg, at+99)
					found = true
				}
			}
			return seg
		})
	}
	if !found {
		m.t.Fatalf("node %d does not have the block", m.id)
	}
}

// whole reports whether all blocks of the node match their checksums.
func (m *stateMachine) whole() bool {
	var err error
	m.loop.Call(func() { _, err = m.node.CheckBlocks(64) })
	return err == nil
}

// TestRottenBlocksAreMended: each of three replicas has lost different blocks of one write, so none
// of them can answer a read of the whole range. Each replica gets its lost blocks from the others.
func TestRottenBlocksAreMended(t *testing.T) {
	t.Parallel()
	l := newLabOf(t, 3, 64<<20, 100*time.Millisecond)
	a := newClient(l).attach(l.volume("demo", 64<<20), 1)
	const blocks = 128
	want := pattern(1, blocks)
	a.write(2, 7, want)
	a.everywhere()
	blockAt := func(i int) []byte { return want[i*block.Size : (i+1)*block.Size] }
	for _, m := range l.nodes {
		m.stop()
	}
	for i, m := range l.nodes {
		m.corruptBlock(blockAt(10 * i))
		m.corruptBlock(blockAt(10*i + 1))
		m.corruptBlock(blockAt(90 + i)) // the rotten blocks of the other nodes are next to it
		m.start()
	}
	check := func() {
		t.Helper()
		for _, m := range l.nodes {
			if got := a.read(m.id, 2, 7, blocks); !bytes.Equal(got, want) {
				t.Errorf("node %d answers wrong bytes", m.id)
			}
		}
	}
	a.everywhere() // a replica that is not open yet cannot help the others
	check()
	for _, m := range l.nodes {
		// Blocks can be read before they are counted.
		l.eventually("the mended blocks are counted", func() bool { return m.status().Counters.Repaired >= 3 })
		if c := m.status().Counters; c.Repaired != 3 || c.CorruptReads == 0 {
			t.Errorf("node %d: %d blocks were mended after %d corrupt reads", m.id, c.Repaired, c.CorruptReads)
		}
		if h := m.diskAt(m.dir).Health; h.Corrupt == 0 || h.Lost != 0 {
			t.Errorf("node %d: all is mended, and it tells of %+v", m.id, h)
		}
		m.stop()
		m.start()
	}
	check()
	for _, m := range l.nodes {
		if c := m.status().Counters; c.CorruptReads != 0 {
			t.Errorf("node %d: %d corrupt reads after a restart", m.id, c.CorruptReads)
		}
	}
}

// TestWhatNobodyHasStaysCorrupt: a block that is rotten on all replicas is requested from them
// once, not at each read. Once it is overwritten, it is readable again.
func TestWhatNobodyHasStaysCorrupt(t *testing.T) {
	t.Parallel()
	l := newLabOf(t, 3, 64<<20, 100*time.Millisecond)
	a := newClient(l).attach(l.volume("demo", 64<<20), 1)
	want := pattern(1, 4)
	a.write(2, 0, want)
	a.everywhere()
	for _, m := range l.nodes {
		m.stop()
	}
	for _, m := range l.nodes {
		m.corruptBlock(want[block.Size : 2*block.Size])
		m.start()
	}
	a.everywhere() // reads that a replica refuses before it is open would be counted too
	q := a.request(wire.ReqRead, 2)
	q.Count = 4
	for _, m := range l.nodes {
		for range 20 {
			l.eventually("the read is answered", func() bool {
				got, ok := a.c.call(m.id, q, nil)
				if ok && got.resp.Status == wire.StatusOK {
					t.Fatal("a block that is rotten everywhere was read")
				}
				return ok && got.resp.Status == wire.StatusCorrupt
			})
		}
	}
	asked := uint64(0)
	for _, m := range l.nodes {
		asked += m.status().Counters.Requests[wire.ReqRead]
	}
	for _, m := range l.nodes {
		l.eventually("what is lost is told", func() bool { return m.diskAt(m.dir).Health.Lost > 0 })
	}
	// The test sends 20 reads to each node. The nodes also ask each other: at most twice for the
	// whole range, and sometimes for parts of it that reads find rotten.
	if asked > 200 {
		t.Errorf("%d reads for 60 of a client", asked)
	}
	a.write(2, 1, want[:block.Size])
	copy(want[block.Size:], want[:block.Size])
	for _, m := range l.nodes {
		if got := a.read(m.id, 2, 0, 4); !bytes.Equal(got, want) {
			t.Errorf("node %d answers wrong bytes", m.id)
		}
	}
	l.ahead.Add(int64(2 * time.Minute))
	for _, m := range l.nodes {
		l.eventually("what is written again is not told as lost",
			func() bool { return m.diskAt(m.dir).Health.Lost == 0 })
	}
}

// TestCatchUpFromRottenReplicas: both replicas that could fill a third one have lost a block of the
// same chunk.
func TestCatchUpFromRottenReplicas(t *testing.T) {
	t.Parallel()
	o := newOutage(t, 0)
	o.forget()
	for i, m := range o.nodes[:2] {
		m.stop()
		m.corruptBlock(o.want[1][(20+i)*block.Size : (21+i)*block.Size])
		m.start()
	}
	o.away.start()
	o.caughtUp()
}

// TestRottenBlocksFreeTheirSegment: a segment has lost headers, so it must be rewritten, and it
// holds a rotten block that nobody reads.
func TestRottenBlocksFreeTheirSegment(t *testing.T) {
	t.Parallel()
	l := newLabOf(t, 3, 64<<20, 100*time.Millisecond)
	l.logBytes = 1 << 20
	m := l.nodes[0]
	m.stop()
	m.start() // with the new cap of the log
	a := newClient(l).attach(l.volume("demo", 64<<20), 1)
	for i := range 12 * 16 {
		a.write(block.Chunk(i%12), block.Index(i/12*8), pattern(i, 8))
	}
	a.everywhere()
	l.eventually("the log is short", func() bool { return m.status().Disks[0].LogBytes < 1<<20 })
	m.stop()
	first := filepath.Join(m.dir, "log", "00000001.seg")
	edit(t, first, func(p []byte) []byte {
		for at := 100 * block.Size; at < len(p); at += block.Size {
			if binary.LittleEndian.Uint32(p[at:]) == 0x4c4e5246 {
				flip(p, at+60)
				break
			}
		}
		return p
	})
	m.corruptBlock(pattern(30, 8)[3*block.Size : 4*block.Size])
	m.start()
	if s := m.status().Disks[0]; s.CorruptSegments == 0 && s.Log.Rewritten == 0 {
		// The log was truncated before the next segment began, so recovery has not read this one.
		m.stop()
		m.scrub = time.Second
		m.start()
	}
	l.eventually("the segment holds nothing any more", func() bool {
		s := m.status().Disks[0]
		return s.CorruptSegments == 0 && s.Log.Rewritten == 1
	})
	if !m.whole() {
		t.Error("rotten blocks are left")
	}
	if c := m.status().Counters; c.Repaired == 0 {
		t.Error("nothing was mended")
	}
}

// TestScrubFindsRot: a block rots on one node, and nobody reads it. The node finds and repairs it.
func TestScrubFindsRot(t *testing.T) {
	t.Parallel()
	l := newLabOf(t, 3, 64<<20, 100*time.Millisecond)
	a := newClient(l).attach(l.volume("demo", 64<<20), 1)
	want := pattern(1, 8)
	a.write(2, 7, want)
	for i := range 20 { // enough to seal the segment
		a.write(3, 0, pattern(i, 128))
	}
	a.everywhere()
	m := l.nodes[0]
	m.stop()
	m.corruptBlock(want[:block.Size])
	m.scrub = time.Second
	m.start()

	l.eventually("the block is repaired", func() bool { return m.status().Counters.Repaired > 0 })
	if !m.whole() {
		t.Error("a block still fails its checksum")
	}
}
