package node_test

import (
	"context"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

// hangingFS is a file system in which operations on the files of one folder hang while gate is
// locked.
type hangingFS struct {
	vfs.FS
	dir  string
	gate sync.RWMutex
}

func (fs *hangingFS) Open(name string, f vfs.Flags, c vfs.Class) (vfs.File, error) {
	file, err := fs.FS.Open(name, f, c)
	if err != nil || !strings.HasPrefix(name, fs.dir) {
		return file, err
	}
	return hangingFile{file, fs}, nil
}

type hangingFile struct {
	vfs.File
	fs *hangingFS
}

func (f hangingFile) ReadAt(p []byte, off int64) (int, error) {
	f.fs.gate.RLock()
	defer f.fs.gate.RUnlock()
	return f.File.ReadAt(p, off)
}

func (f hangingFile) WriteAt(p []byte, off int64) (int, error) {
	f.fs.gate.RLock()
	defer f.fs.gate.RUnlock()
	return f.File.WriteAt(p, off)
}

func (f hangingFile) WriteAtv(bufs [][]byte, off int64) (int, error) {
	f.fs.gate.RLock()
	defer f.fs.gate.RUnlock()
	return f.File.WriteAtv(bufs, off)
}

func (f hangingFile) Sync() error {
	f.fs.gate.RLock()
	defer f.fs.gate.RUnlock()
	return f.File.Sync()
}

// hangDetector is a lab of three nodes. The first one has a disk that hangs and one that works.
type hangDetector struct {
	*lab
	c *client
	a *attached
	// hung and well are chunks, each in a different group. On the first node, the groups of hung
	// are on the disk that hangs, and the groups of well are on the other disk.
	hung, well []block.Chunk
	release    func() // ends the hang
}

func newHang(t *testing.T) *hangDetector {
	t.Helper()
	h := &hangDetector{lab: newLabOf(t, 0, 256<<20, time.Hour)}
	var fs *hangingFS
	h.add(3, func(m *stateMachine) {
		if m.id == 1 {
			m.second = t.TempDir()
			fs = &hangingFS{FS: vfs.NewOS(), dir: m.second}
			m.fs = fs
		}
	})
	v := h.volume("demo", 64<<20)
	h.c = newClient(h.lab)
	h.a = h.c.attach(v, 1)
	s := h.nodes[0].status()
	for i, g := range v.Groups() {
		ch := block.Chunk(i)
		h.a.write(ch, 0, pattern(i, 256))
		h.a.read(1, ch, 0, 256)
		if slices.ContainsFunc(s.Replicas, func(r node.ReplicaStatus) bool {
			return r.Group == g && r.Disk == s.Disks[1].ID
		}) {
			h.hung = append(h.hung, ch)
		} else {
			h.well = append(h.well, ch)
		}
	}
	if len(h.hung) < 2 || len(h.well) == 0 {
		t.Fatalf("chunks %v are on the one disk, %v on the other", h.hung, h.well)
	}
	fs.gate.Lock()
	h.release = sync.OnceFunc(fs.gate.Unlock)
	t.Cleanup(h.release)
	return h
}

func (h *hangDetector) group(ch block.Chunk) block.GroupID {
	g, _ := h.a.v.Group(ch)
	return g
}

// So many reads wait for the disk that hangs that it refuses more. The node's other disk still
// serves reads.
func TestReadsBesideADiskThatHangs(t *testing.T) {
	t.Parallel()
	h := newHang(t)
	read := func(ch block.Chunk) wire.Request {
		q := h.a.request(wire.ReqRead, ch)
		q.Count = 256
		return q
	}
	for range 100 {
		h.c.send(1, read(h.hung[0]), nil)
	}
	if got := h.c.await(1, read(h.well[0]), nil); got.resp.Status != wire.StatusOK {
		t.Errorf("a read of the other disk: status %d", got.resp.Status)
	}
}

// copyResponses receives the answers to a replica that asks others for their state.
type copyResponses chan wire.CopyResponse

// Receive implements transport.Handler.
func (c copyResponses) Receive(_ transport.Peer, m transport.Message) {
	defer m.Release()
	var a wire.CopyResponse
	if wire.DecodeCopyResponse(m.Header, &a) == nil {
		c <- a
	}
}

// Closed implements transport.Handler.
func (copyResponses) Closed(transport.Peer, error) {}

// More replicas ask for state from the disk that hangs than a disk serves at once. The other disk
// still serves copies.
func TestCopiesFromBesideADiskThatHangs(t *testing.T) {
	t.Parallel()
	h := newHang(t)
	answers := make(copyResponses, 16)
	h.c.loop.Post(func() {
		p := h.c.net.Dial(h.ctx, 1, "node1", answers)
		for i, ch := range append(slices.Repeat(h.hung[:1], 8), h.well[0]) {
			q := wire.CopyRequest{Kind: wire.CopyOpen, ID: uint64(i + 1), Group: h.group(ch), Replica: 99}
			p.Send(transport.Data, transport.Message{Type: transport.TypeCopy, Header: wire.AppendCopyRequest(nil, &q)})
		}
	})
	for a := range answers {
		if a.ID == 9 {
			if a.Status != wire.CopyOK {
				t.Errorf("a view of the other disk: status %d", a.Status)
			}
			return
		}
	}
}

// Copies to the disk that hangs use up all of its places for copies. Copies to the other disk
// continue.
func TestCopiesToBesideADiskThatHangs(t *testing.T) {
	t.Parallel()
	h := newHang(t)
	m := h.nodes[0]
	m.loop.Call(func() {
		for _, ch := range append(h.hung[:2:2], h.well[0]) {
			m.node.Refill(h.group(ch))
		}
	})
	h.eventually("a replica of the other disk is filled", func() bool { return m.status().Counters.CopiesDone == 1 })
}

// An order of a group waits for the disk that hangs. Another order of the same group, for the
// node's other disk, does not wait.
func TestOrdersBesideADiskThatHangs(t *testing.T) {
	t.Parallel()
	h := newHang(t)
	m := h.nodes[0]
	disks := m.status().Disks
	well, hung := disks[0].ID, disks[1].ID
	here := func(d block.DiskID, id block.ReplicaID) meta.ReplicaMeta {
		return meta.ReplicaMeta{Node: m.id, Disk: d, Replica: id}
	}
	away := meta.ReplicaMeta{Node: 9, Disk: block.NewUUID(), Replica: 9, Created: true}
	now := func(id block.GroupID) meta.GroupMeta {
		kv, err := h.meta.Client().Get(h.ctx, meta.GroupKey(id))
		if err != nil {
			t.Fatal(err)
		}
		g, err := meta.DecodeGroup(kv)
		if err != nil {
			t.Fatal(err)
		}
		return g
	}
	for _, tc := range []struct {
		name          string
		first, second meta.GroupMeta
		done          func(g meta.GroupMeta) bool
	}{
		{"made", meta.GroupMeta{ID: 77, Replicas: []meta.ReplicaMeta{away, here(hung, 1)}},
			meta.GroupMeta{ID: 77, Replicas: []meta.ReplicaMeta{away, here(hung, 1), here(well, 2)}},
			func(g meta.GroupMeta) bool { return g.Replicas[2].Created && !g.Replicas[1].Created }},
		{"removed", meta.GroupMeta{ID: 78, Replicas: []meta.ReplicaMeta{away},
			Removed: []meta.ReplicaMeta{here(hung, 1)}},
			meta.GroupMeta{ID: 78, Replicas: []meta.ReplicaMeta{away},
				Removed: []meta.ReplicaMeta{here(hung, 1), here(well, 2)}},
			func(g meta.GroupMeta) bool { return len(g.Removed) == 1 && g.Removed[0].Disk == hung }},
		// A restored metadata store gives out the id a second time (C1).
		{"refused that the disk makes", meta.GroupMeta{ID: 79, Replicas: []meta.ReplicaMeta{away, here(hung, 1)}},
			meta.GroupMeta{ID: 79, Replicas: []meta.ReplicaMeta{away, here(well, 1)}},
			func(g meta.GroupMeta) bool {
				if g.Replicas[1].Created {
					t.Fatal("a replica was made on two disks under one id")
				}
				return g.Replicas[1].Lost
			}},
	} {
		put := func(g meta.GroupMeta) {
			if _, err := h.meta.Client().Txn(h.ctx,
				meta.Txn{Then: []meta.Op{meta.Put(meta.GroupKey(g.ID), meta.EncodeGroup(g), 0)}}); err != nil {
				t.Fatal(err)
			}
		}
		put(tc.first)
		h.eventually("the order for the disk that hangs is under way", func() (is bool) {
			m.loop.Call(func() { is = m.node.Ordered(tc.first.ID, hung) })
			return is
		})
		put(tc.second)
		h.eventually("on the other disk a replica is "+tc.name, func() bool { return tc.done(now(tc.first.ID)) })
	}
}

// A node with a disk that hangs stops in order, except for that disk.
func TestStopBesideADiskThatHangs(t *testing.T) {
	t.Parallel()
	h := newHang(t)
	m := h.nodes[0]
	h.a.write(h.hung[0], 0, pattern(99, 4)) // by the other two nodes
	h.eventually("the disk is known to hang",
		func() bool { return strings.Contains(m.diskAt(m.second).Health.Reason, "hangs") })
	h.c.send(1, h.a.request(wire.ReqRead, h.hung[0]), nil)
	ctx, cancel := context.WithTimeout(h.ctx, time.Minute)
	defer cancel()
	if err := node.Shutdown(ctx, m.loop, m.node); err != nil {
		t.Errorf("stop: %v", err)
	}
	h.release()
	m.stopLoops()
	m.second = ""
	m.start() // the other disk was closed properly
	h.a.read(1, h.well[0], 0, 256)
}
