package node_test

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"firn.io/firn/cluster/coordinator"
	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/index/pebblestore"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node"
	"firn.io/firn/cluster/node/cold"
	"firn.io/firn/cluster/raftgroup"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/transport/inproc"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/ring"
	"firn.io/firn/internal/vfs"
	"firn.io/firn/internal/vfs/pebblefs"
)

// stateMachine is one node on its own loop, with a real folder and Pebble.
type stateMachine struct {
	t    *testing.T
	lab  *lab
	id   block.NodeID
	dir  string
	loop node.Loop
	wire *loop.System // of the network; the same as loop, unless there are two disks
	fs   vfs.FS
	// sharing is DiskConfig.Sharing.
	sharing int
	// second is the folder of a second disk; optional. Then each disk has a loop of its own.
	second         string
	cold           *shelf              // optional
	migratingStore cold.MigratingStore // optional
	scrub          time.Duration       // Pace.ScrubTime; optional
	index          index.Options
	// meta wraps the metadata store that the node uses; optional.
	meta func(meta.Store) meta.Store
	node *node.Node
	cand *coordinator.Coordinator
}

// jumping is a clock that the test can move ahead of the machine's.
type jumping struct {
	clock.System
	by *atomic.Int64
}

func (j jumping) Now() clock.Instant { return j.System.Now().Add(time.Duration(j.by.Load())) }

// lab has machines, a metadata server and a client.
type lab struct {
	absentAfter time.Duration // see coordinator.Config
	t           *testing.T
	ctx         context.Context
	cluster     block.ClusterID
	meta        *meta.Mem
	fabric      *inproc.Fabric
	nodes       []*stateMachine
	// ahead is how far the test has moved the machines' clocks ahead, in nanoseconds.
	ahead atomic.Int64
	// misdated is how far their calendars are wrong besides, in nanoseconds.
	misdated atomic.Int64
	// dates counts how often nodes with an object store have read the date. They do so at least
	// once in each turn of upkeep.
	dates atomic.Int64
	// capacity is how much each disk may fill, in bytes.
	capacity int64
	age      time.Duration // maximum age of changes without a checkpoint
	// logBytes and copyBytes are LogBytes and CopyBytes of node.Pace.
	logBytes, copyBytes int64
	grace               time.Duration // ColdGrace of node.Pace
	keep                time.Duration // ColdKeep of node.Config
	log                 transcript
}

// transcript holds what the nodes of a lab have logged.
type transcript struct {
	mu   sync.Mutex
	text strings.Builder
}

// Write implements io.Writer.
func (t *transcript) Write(p []byte) (int, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.text.Write(p)
}

func (t *transcript) String() string {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.text.String()
}

func (t *transcript) reset() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.text.Reset()
}

func newLab(t *testing.T, nodes int) *lab {
	t.Helper()
	return newLabOf(t, nodes, 256<<20, 300*time.Millisecond)
}

func newLabOf(t *testing.T, nodes int, capacity int64, age time.Duration) *lab {
	t.Helper()
	l := &lab{t: t, ctx: context.Background(), cluster: block.NewUUID(), meta: meta.NewMem(clock.System{}),
		fabric: inproc.NewFabric(nil), capacity: capacity, age: age}
	l.add(nodes, func(*stateMachine) {})
	return l
}

// add starts nodes, after change has adjusted each machine.
func (l *lab) add(nodes int, change func(*stateMachine)) {
	l.t.Helper()
	for i := range nodes {
		m := &stateMachine{t: l.t, lab: l, id: block.NodeID(i + 1), dir: l.t.TempDir()}
		change(m)
		l.nodes = append(l.nodes, m)
		m.start()
	}
	l.t.Cleanup(func() {
		for _, m := range l.nodes {
			if m.loop != nil {
				m.stop()
			}
		}
	})
}

func (m *stateMachine) start() {
	m.t.Helper()
	if err := m.tryStart(); err != nil {
		m.t.Fatal(err)
	}
}

// tryStart starts the node, or returns why it does not start.
func (m *stateMachine) tryStart() error {
	m.wire = loop.NewSystem(jumping{by: &m.lab.ahead}, loop.DefaultLimits)
	m.loop = m.wire
	addr := fmt.Sprintf("node%d", m.id)
	if m.fs == nil {
		m.fs = vfs.NewOS()
	}
	disks := []node.DiskConfig{{Dir: m.dir, CapacityBytes: m.lab.capacity, Sharing: m.sharing}}
	if m.second != "" {
		disks = append(disks, node.DiskConfig{Dir: m.second, CapacityBytes: m.lab.capacity})
	}
	var store meta.Store = m.lab.meta.Client()
	if m.meta != nil {
		store = m.meta(store)
	}
	cfg := node.Config{
		ID: m.id, Cluster: m.lab.cluster, Listen: addr, Boot: "boot", FS: m.fs, Disks: disks,
		OpenStore: func(dir string, room *vfs.Reserve) (index.Store, error) {
			return pebblestore.Open(dir, pebblestore.Options{FS: pebblefs.New(m.fs, vfs.ClassIndex), Reserve: room,
				CacheBytes: 1 << 20, MemTableBytes: 1 << 20})
		},
		Network: m.lab.fabric.Network(addr, m.wire,
			transport.Identity{Hello: transport.Hello{Cluster: m.lab.cluster, Node: m.id}}),
		Meta:        store,
		Index:       m.index,
		DiskLoop:    func() loop.Loop { return m.wire.Lane(loop.DefaultLimits) },
		Incarnation: uint64(m.loop.Rand().Int64()),
		NewDiskID:   func() block.DiskID { return block.NewUUID() },
		Pace: node.Pace{SegmentBytes: 4 << 20, CheckpointAge: m.lab.age, Maintenance: 20 * time.Millisecond,
			LogBytes: m.lab.logBytes, CopyBytes: m.lab.copyBytes, ScrubTime: m.scrub},
		Log: slog.New(slog.NewTextHandler(io.MultiWriter(m.t.Output(), &m.lab.log), nil)).With("node", m.id),
	}
	if rings, err := ring.Open(); err == nil && m.id != 3 { // one node reads by workers
		m.t.Cleanup(rings.Close)
		cfg.Ring = rings
	}
	if m.cold != nil {
		cfg.Cold, cfg.ColdAfter, cfg.ColdKeep = m.cold, coldLabAfter, m.lab.keep
		cfg.MigratingStore = m.migratingStore
		cfg.Date = func() int64 {
			m.lab.dates.Add(1)
			return time.Now().UnixMilli() + (m.lab.ahead.Load()+m.lab.misdated.Load())/int64(time.Millisecond)
		}
		cfg.Pace.ColdGrace = cmp.Or(m.lab.grace, 50*time.Millisecond)
	}
	if m.second != "" {
		whole := loop.NewSharded(m.wire)
		m.loop, cfg.Wire = whole, m.wire
		cfg.DiskLoop = func() loop.Loop { return whole.Part(loop.DefaultLimits) }
	}
	n, err := node.Run(m.lab.ctx, m.loop, cfg)
	if err != nil {
		m.stopLoops()
		return err
	}
	m.node = n
	m.loop.Call(func() {
		m.cand = coordinator.New(coordinator.Config{Loop: m.loop, Store: m.lab.meta.Client(), Node: m.id,
			Deleter: nobody{}, AbsentAfter: m.lab.absentAfter})
		m.cand.Start(m.lab.ctx)
	})
	return nil
}

// nobody deletes nothing. A test that deletes a volume does so in its groups itself, and the
// coordinator may learn of it from them.
type nobody struct{}

func (nobody) DeleteInGroup(_ context.Context, _ meta.VolumeMeta, _ block.GroupID, done func(error)) {
	done(nil)
}

func (nobody) DropInGroup(context.Context, meta.VolumeMeta, block.Generation, block.GroupID, func(error)) {
	panic("no snapshot is removed here")
}

func (m *stateMachine) stop() {
	m.t.Helper()
	gone := make(chan struct{})
	m.loop.Post(func() { m.cand.Stop(func() { close(gone) }) })
	<-gone
	ctx, cancel := context.WithTimeout(m.lab.ctx, time.Minute)
	defer cancel()
	if err := node.Shutdown(ctx, m.loop, m.node); err != nil {
		m.t.Errorf("stop of node %d: %v", m.id, err)
	}
	m.stopLoops()
	m.node = nil
}

func (m *stateMachine) stopLoops() {
	m.wire.Stop()
	if whole, ok := m.loop.(*loop.Sharded); ok {
		whole.Stop()
	}
	m.loop = nil
}

// eventually waits until cond returns true. It checks again whenever a tick of upkeep may have
// changed something.
func (l *lab) eventually(what string, cond func() bool) {
	l.t.Helper()
	deadline := time.Now().Add(time.Minute)
	tick := time.NewTicker(5 * time.Millisecond)
	defer tick.Stop()
	for !cond() {
		if time.Now().After(deadline) {
			l.t.Fatalf("not within a minute: %s", what)
		}
		<-tick.C
	}
}

// volume creates a volume and waits until it has groups.
func (l *lab) volume(name string, size int64) meta.VolumeMeta {
	l.t.Helper()
	store := l.meta.Client()
	var v meta.VolumeMeta
	var err error
	l.eventually("a volume can be created", func() bool {
		v, err = meta.CreateVolume(l.ctx, store,
			meta.NewVolume{ID: block.NewUUID(), Name: name, SizeBytes: size, Replicas: min(3, len(l.nodes)) | 1})
		return err == nil
	})
	l.eventually("the volume is ready", func() bool {
		v, err = meta.GetVolume(l.ctx, store, v.ID)
		return err == nil && v.State == meta.Ready
	})
	return v
}

func pattern(seed, blocks int) []byte {
	p := make([]byte, blocks*block.Size)
	for i := range p {
		p[i] = byte(i*7 + i/251 + seed*31)
	}
	return p
}

func TestThreeNodes(t *testing.T) {
	t.Parallel()
	l := newLab(t, 3)
	v := l.volume("demo", 64<<20)
	c := newClient(l)
	a := c.attach(v, 1)

	want := map[block.Chunk][]byte{}
	for ch := range block.Chunk(16) {
		want[ch] = pattern(int(ch), 1+int(ch)*8)
		a.write(ch, block.Index(ch), want[ch])
	}
	check := func(when string) {
		t.Helper()
		for ch, p := range want {
			for _, m := range l.nodes {
				if got := a.read(m.id, ch, block.Index(ch), uint16(len(p)/block.Size)); !bytes.Equal(got, p) {
					t.Errorf("%s: chunk %d is wrong on node %d", when, ch, m.id)
				}
			}
		}
	}
	check("after the writes")

	q := a.request(wire.ReqMap, 3)
	if got := c.must(q, nil).resp; len(got.Runs) != 1 || got.Runs[0].Block != 3 ||
		got.Runs[0].Count != 25 || got.Covered != 4 {
		t.Errorf("map of chunk 3: %+v", got)
	}
	if got := c.must(a.request(wire.ReqRecord, 3), nil).resp.Result.Record; got.Epoch != 1 ||
		got.Nonce != 7 || got.Size != v.SizeBytes {
		t.Errorf("record: %+v", got)
	}

	// The nodes are shut down and restarted one after the other, while writes continue.
	for i, m := range l.nodes {
		m.stop()
		for ch := range block.Chunk(8) {
			want[ch] = pattern(100*(i+1)+int(ch), len(want[ch])/block.Size)
			a.write(ch, block.Index(ch), want[ch])
		}
		m.start()
		check(fmt.Sprintf("after node %d came back", m.id))
	}

	// After a newer attachment, the old one can neither read nor write.
	b := c.attach(v, 2)
	old := a.request(wire.ReqRead, 1)
	old.Count, old.Token = 1, b.tokens[old.Group]
	for _, m := range l.nodes {
		l.eventually("the old attachment is fenced", func() bool {
			got, ok := c.call(m.id, old, nil)
			return ok && got.resp.Status == wire.StatusFenced
		})
	}
	a = b
	check("after a new attachment")

	l.eventually("checkpoints truncate the logs", func() bool {
		for _, m := range l.nodes {
			s, _ := node.Snapshot(m.loop, m.node)
			for _, r := range s.Replicas {
				if r.LogFirst <= 11 && r.Applied > 12 {
					return false
				}
			}
		}
		return true
	})
}

// A replica that the metadata store has recorded, but that is not on its disk, is lost. It is never
// created again.
func TestLostReplica(t *testing.T) {
	t.Parallel()
	l := newLab(t, 3)
	v := l.volume("demo", 16<<20)
	c := newClient(l)
	a := c.attach(v, 1)
	a.write(0, 0, pattern(1, 4))

	m := l.nodes[1]
	m.stop()
	if err := os.RemoveAll(m.dir); err != nil {
		t.Fatal(err)
	}
	if err := os.Mkdir(m.dir, 0o755); err != nil {
		t.Fatal(err)
	}
	m.start() // with an empty disk, which gets a new id
	a.write(0, 0, pattern(2, 4))
	if got := a.read(1, 0, 0, 4); !bytes.Equal(got, pattern(2, 4)) {
		t.Error("the group of two does not serve")
	}
	s, _ := node.Snapshot(m.loop, m.node)
	if len(s.Replicas) != 0 {
		t.Errorf("a wiped node made replicas again: %+v", s.Replicas)
	}
}

func TestSingleNode(t *testing.T) {
	t.Parallel()
	l := newLab(t, 1)
	v := l.volume("solo", 16<<20)
	c := newClient(l)
	a := c.attach(v, 1)
	p := pattern(5, 256)
	a.write(2, 17, p)
	l.nodes[0].stop()
	l.nodes[0].start()
	if got := a.read(1, 2, 17, 256); !bytes.Equal(got, p) {
		t.Error("a restart changed the data")
	}
}

// A node logs a gateway's command as it came, and does not encode it again: even the bytes that no
// field uses reach the log.
func TestCommandsAreEncodedOnce(t *testing.T) {
	t.Parallel()
	l := newLab(t, 1)
	v := l.volume("solo", 16<<20)
	c := newClient(l)
	a := c.attach(v, 1)
	const at, mark = 28 + 88, "the 24 bytes without use" // see docs/internals/protocol/cluster.md
	c.mark = func(header []byte) { copy(header[at:], mark) }
	a.write(0, 0, pattern(5, 1))
	g, _ := v.Group(0)
	var log raftgroup.Log
	l.nodes[0].loop.Call(func() { log = l.nodes[0].node.Log(g) })
	i := a.tokens[g].RaftIndex()
	ents, err := log.Read(i, i+1, 1<<20, false)
	if err != nil || !bytes.Contains(ents[0].Data, []byte(mark)) {
		t.Errorf("%v: the log has another encoding of the command: %+v", err, ents)
	}
}

// A volume that is overwritten again and again in random order fits on a disk of three times its
// size. Collection must go on after its first runs, and must free the old places of the blocks that
// it moved even if nothing else is applied.
func TestOverwrite(t *testing.T) {
	t.Parallel()
	const volume = 16 << 20
	l := newLabOf(t, 1, 3*volume, 300*time.Millisecond)
	v := l.volume("churn", volume)
	c := newClient(l)
	a := c.attach(v, 1)

	const pieceBlocks = 64
	random := rand.New(rand.NewPCG(1, 2))
	seeds := make([]int, volume/block.Size/pieceBlocks)
	at := func(piece int) (block.Chunk, block.Index) {
		b := piece * pieceBlocks
		return block.Chunk(b / block.BlocksPerChunk), block.Index(b % block.BlocksPerChunk)
	}
	for i := range 10 * len(seeds) {
		piece := random.IntN(len(seeds))
		seeds[piece] = i + 1
		ch, b := at(piece)
		// Some blocks of each piece live longer than the rest.
		a.write(ch, b+block.Index(i%8), pattern(seeds[piece], pieceBlocks)[i%8*block.Size:])
		if i%8 != 0 {
			a.write(ch, b, pattern(seeds[piece], i%8))
		}
	}
	for piece, seed := range seeds {
		if seed == 0 {
			continue
		}
		ch, b := at(piece)
		if got := a.read(1, ch, b, pieceBlocks); !bytes.Equal(got, pattern(seed, pieceBlocks)) {
			t.Fatalf("piece %d does not hold its last write", piece)
		}
	}
}

// Trims on a full disk free space at once, however many there are and however long a checkpoint
// would otherwise wait.
func TestTrimMakesRoom(t *testing.T) {
	t.Parallel()
	l := newLabOf(t, 1, 48<<20, time.Hour)
	v := l.volume("full", 1<<30)
	c := newClient(l)
	a := c.attach(v, 1)

	command := func(kind wire.CommandType, ch block.Chunk) wire.Request {
		g, _ := v.Group(ch)
		c.seqs[g]++
		return wire.Request{Kind: wire.ReqPropose, Group: g, Layout: v.Layout, Command: wire.Command{
			Type: kind, Cluster: l.cluster, Volume: v.ID, Epoch: 1, Nonce: 7, Generation: v.Generation,
			Layout: v.Layout,
			OpSeq:  c.seqs[g], Floor: c.seqs[g], Chunk: ch}}
	}
	const blocks = 64
	p := pattern(1, blocks)
	full := block.Chunk(0)
	for ; ; full++ {
		q := command(wire.CmdWrite, full)
		q.Command.Count, q.Command.PayloadBytes, q.Command.CRCs = blocks, blocks*block.Size, block.AppendCRCs(nil, p)
		got := c.await(1, q, p)
		if got.resp.Status == wire.StatusNoSpace || got.resp.Status == wire.StatusBusy {
			g, _ := v.Group(full)
			c.seqs[g]--
			if got.resp.Status == wire.StatusBusy {
				full-- // try this one again, until the disk has been full for long enough
				continue
			}
			wantFull(t, c)
			break
		}
		if got.resp.Status != wire.StatusOK || full == 200 {
			t.Fatalf("write of chunk %d: %+v", full, got.resp)
		}
	}
	for ch := range block.Chunk(1 << 30 / block.ChunkBytes) {
		q := command(wire.CmdMark, ch)
		q.Command.ToChunk = ch + 1
		if got := c.must(q, nil); got.resp.Result.Outcome != wire.OutcomeApplied {
			t.Fatalf("trim of chunk %d: %+v", ch, got.resp.Result)
		}
	}
	for ch := range full {
		a.write(ch, 0, p)
	}
	for ch := range full {
		if got := a.read(1, ch, 0, blocks); !bytes.Equal(got, p) {
			t.Errorf("chunk %d does not hold its last write", ch)
		}
	}
}

// wantFull checks that the node reports its disk as full, refusing writes.
func wantFull(t *testing.T, c *client) {
	t.Helper()
	got := c.await(1, wire.Request{Kind: wire.ReqHealth}, nil)
	h, err := wire.DecodeHealth(got.resp.Health)
	if err != nil || len(h.Disks) != 1 || h.Halted != 0 || h.Replicas == 0 {
		t.Fatalf("health %+v, %v", h, err)
	}
	if d := h.Disks[0]; d.State != wire.DiskFull || d.Reason == "" || d.Percent() < 90 || d.LiveBytes == 0 {
		t.Fatalf("a disk that refuses writes says %+v", d)
	}
}

// smallFS is a file system with a configurable size.
type smallFS struct {
	vfs.FS
	space vfs.Space
}

func (f smallFS) Space(string) (vfs.Space, error) { return f.space, nil }

// By default, a disk leaves room in its file system for the index and other users, and can start
// when the file system is full.
func TestDefaultCapacity(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name        string
		total, free int64
		sharing     int
		want        int64
	}{
		{"empty", 1000 << 20, 1000 << 20, 0, 900 << 20},
		{"shared", 1000 << 20, 700 << 20, 3, 200 << 20},
		{"large", 1 << 40, 1 << 40, 1, 1<<40 - 4<<30},
		{"filled by others", 1000 << 20, 1 << 20, 1, 32 << 20},
	} {
		l := &lab{t: t, ctx: context.Background(), cluster: block.ClusterID{9}, meta: meta.NewMem(clock.System{}),
			fabric: inproc.NewFabric(nil), age: time.Hour}
		m := &stateMachine{t: t, lab: l, id: 1, dir: t.TempDir(),
			fs: smallFS{vfs.NewOS(), vfs.Space{TotalBytes: tc.total, FreeBytes: tc.free}}, sharing: tc.sharing}
		m.start()
		s, _ := node.Snapshot(m.loop, m.node)
		if got := s.Disks[0].SizeBytes; got != tc.want {
			t.Errorf("%s: %d MiB, want %d", tc.name, got>>20, tc.want>>20)
		}
		m.stop()
	}
}

// TestStatusWhileStopping: the status page and metrics may be requested until the process ends, so
// Status must work while the node stops.
func TestStatusWhileStopping(t *testing.T) {
	t.Parallel()
	l := &lab{t: t, ctx: t.Context(), cluster: block.NewUUID(), meta: meta.NewMem(clock.System{}),
		fabric: inproc.NewFabric(nil), capacity: 256 << 20, age: time.Second}
	l.add(1, func(m *stateMachine) { m.second = t.TempDir() })
	l.volume("asked", 16<<20)
	m := l.nodes[0]
	asked, lp, n := make(chan struct{}), m.loop, m.node
	go func() {
		defer close(asked)
		for ok := true; ok; {
			_, ok = node.Snapshot(lp, n)
		}
	}()
	m.stop()
	<-asked
}
