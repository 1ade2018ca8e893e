package node_test

import (
	"bytes"
	"testing"
	"time"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
)

// TestDisksWorkAtOnce writes and reads all groups of a volume at the same time, while the disks
// checkpoint, truncate and report. Each disk has a loop of its own. The race detector shows what two
// of them use without the node's loop.
func TestDisksWorkAtOnce(t *testing.T) {
	t.Parallel()
	l := newPairs(t, 20*time.Millisecond)
	a := newClient(l).attach(l.volume("demo", 256<<20), 1)
	chunks := map[block.GroupID]block.Chunk{} // one of each group
	for ch := range block.Chunk(64) {
		g, _ := a.v.Group(ch)
		chunks[g] = ch
	}
	if len(chunks) < 2 {
		t.Fatal("all chunks are in one group")
	}
	const rounds = 60
	want := map[block.Chunk][]byte{}
	for round := range rounds {
		type sent struct {
			q    wire.Request
			data []byte
		}
		var writes []sent
		for _, ch := range chunks {
			data := pattern(round+int(ch), 1+round%32)
			q := a.writeOf(ch, 0, data)
			writes = append(writes, sent{q, data})
			want[ch] = append(bytes.Clone(data), want[ch][min(len(data), len(want[ch])):]...)
			for _, m := range l.nodes {
				a.c.send(m.id, q, data)
				r := a.request(wire.ReqRead, ch)
				r.Count = 32
				a.c.send(m.id, r, nil)
			}
		}
		for _, w := range writes {
			a.finish(w.q, w.data) // the same entry again, until it is answered
		}
	}
	for ch, data := range want {
		for _, m := range l.nodes {
			if got := a.read(m.id, ch, 0, uint16(len(data)/block.Size)); !bytes.Equal(got, data) {
				t.Errorf("node %d has other data in chunk %d", m.id, ch)
			}
		}
	}
}

// TestBadMessagesWithSeveralDisks: a heartbeat concerns all disks, but its payloads are released once.
// A question about the whole node is not answered by one disk, even if it names a group there.
func TestBadMessagesWithSeveralDisks(t *testing.T) {
	t.Parallel()
	l := newPairs(t, 20*time.Millisecond)
	c := newClient(l)
	a := c.attach(l.volume("demo", 64<<20), 1)
	for _, m := range l.nodes { // attach connects only to the nodes that it needs
		c.inquire(m.id, wire.Request{Kind: wire.ReqHealth})
	}
	for range 5 {
		for _, m := range l.nodes {
			beat := transport.Message{Type: transport.TypeHeartbeat, Header: []byte("no heartbeat"),
				Payloads: []*payload.Buf{payload.Copy(pattern(1, 1))}}
			c.loop.Call(func() { c.peers[m.id].Send(transport.Control, beat) })
			for _, g := range a.v.Groups() {
				for _, kind := range []wire.RequestKind{wire.ReqHealth, wire.ReqTier, wire.ReqRecall, wire.ReqFill} {
					q := wire.Request{Kind: kind, Group: g, Volume: a.v.ID, Nonce: 5}
					if got := c.await(m.id, q, nil); got.resp.Status != wire.StatusOK {
						t.Fatalf("request of kind %d: %+v", kind, got.resp)
					}
				}
			}
		}
		a.write(0, 0, pattern(2, 8))
	}
}
