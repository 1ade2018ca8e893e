package node_test

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/transport/inproc"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/feature"
)

// shelf is an object store in memory.
type shelf struct {
	mu      sync.Mutex
	id      block.StoreID
	away    error
	objects map[string][]byte
	reads   int
	puts    int
	// hold, if set, makes each Put wait until hold is closed.
	hold chan struct{}
	// late, if set, makes each Put wait until late is closed, but only after it has stored the
	// object.
	late chan struct{}
	// slowList, if set, makes each List wait until slowList is closed, after it has read the names.
	slowList chan struct{}
	// unsure makes each Put fail after the object has been stored.
	unsure bool
	// lose, if set, makes Reads fail: one for each value sent to lose, and all once lose is closed.
	lose chan bool
	// owners has the volume of each object, or the zero id for an unfinished one. lists counts
	// listings. See sweep_test.go.
	owners     map[string]block.VolumeID
	hides      int // the next reads find no object
	claim      *block.StoreClaim
	unfinished map[string]bool
	lists      int
	first      *block.Chunk // the first chunk that was stored
	heard      atomic.Uint64
}

func newShelf() *shelf {
	return &shelf{id: block.NewUUID(), objects: map[string][]byte{}, owners: map[string]block.VolumeID{},
		unfinished: map[string]bool{}}
}

func (s *shelf) do(f func()) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.away != nil {
		return s.away
	}
	f()
	return nil
}

func (s *shelf) set(away error) {
	s.mu.Lock()
	s.away = away
	s.mu.Unlock()
}

func (s *shelf) count() (n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.objects)
}

// counter returns the value of one of the shelf's counters.
func (s *shelf) counter(n *int) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return *n
}

func (s *shelf) String() string { return "shelf" }

// Heard implements node.Cold.
func (s *shelf) Heard() uint64 { return s.heard.Load() }

// Identify implements node.Cold.
func (s *shelf) Identify(context.Context, bool) (id block.StoreID, err error) {
	err = s.do(func() { id = s.id })
	return id, err
}

// Put implements node.Cold.
func (s *shelf) Put(_ context.Context, name string, c *block.ColdChunk) (frames []block.ColdFrame, bytes int64,
	err error) {
	s.mu.Lock()
	s.puts++
	if s.first == nil {
		s.first = &c.Chunk
	}
	s.mu.Unlock()
	if s.hold != nil {
		<-s.hold
	}
	if s.late != nil {
		defer func() { <-s.late }()
	}
	err = s.do(func() {
		s.objects[name], s.owners[name] = append([]byte(nil), c.Data...), c.Volume
		bytes = int64(len(c.Data))
		cell := -1
		for _, r := range c.Runs {
			if n := int(r.Block) / block.MaxExtentBlocks; n != cell {
				cell = n
				f := block.ColdFrame{}
				if len(frames) > 0 {
					last := frames[len(frames)-1]
					f.Offset = last.Offset + last.Stored
				}
				frames = append(frames, f)
			}
			frames[len(frames)-1].Stored += uint32(r.Count) * block.Size
		}
	})
	s.mu.Lock()
	defer s.mu.Unlock()
	if err == nil && s.unsure {
		err = block.Errorf(block.Unavailable, "the answer was lost")
	}
	return frames, bytes, err
}

// Read implements node.Cold.
func (s *shelf) Read(_ context.Context, name string, frames []block.ColdFrame) (out [][]byte, err error) {
	s.mu.Lock()
	lose := s.lose
	s.mu.Unlock()
	if lose != nil {
		<-lose
		return nil, block.Errorf(block.Unavailable, "no answer in time")
	}
	missing := false
	err = s.do(func() {
		p, ok := s.objects[name]
		if s.hides > 0 {
			s.hides--
			ok = false
		}
		missing = !ok
		for _, f := range frames {
			if ok {
				out = append(out, p[f.Offset:][:f.Stored])
			}
		}
		s.reads++
	})
	if missing {
		err = block.Errorf(block.NotFound, "there is no %s", name)
	}
	return out, err
}

// Delete implements node.Cold.
func (s *shelf) Delete(_ context.Context, name string) error {
	return s.do(func() {
		delete(s.objects, name)
		delete(s.unfinished, name)
	})
}

// Claimed implements node.Cold.
func (s *shelf) Claimed(context.Context) (c block.StoreClaim, err error) {
	none := false
	err = s.do(func() {
		if none = s.claim == nil; !none {
			c = *s.claim
		}
	})
	if none && err == nil {
		err = block.Errorf(block.NotFound, "there is no claim")
	}
	return c, err
}

// Claim implements node.Cold.
func (s *shelf) Claim(_ context.Context, c block.StoreClaim) error {
	return s.do(func() { s.claim = &c })
}

// coldLabAfter is ColdAfter in a cold lab. Nothing becomes cold by age until the test moves the
// clock.
const coldLabAfter = 24 * time.Hour

// newColdLab returns a lab in which machine i uses the object store of(i).
func newColdLab(t *testing.T, nodes int, of func(int) *shelf) *lab {
	t.Helper()
	l := &lab{t: t, ctx: context.Background(), cluster: block.NewUUID(), meta: meta.NewMem(clock.System{}),
		fabric: inproc.NewFabric(nil), capacity: 256 << 20, age: 300 * time.Millisecond}
	i := 0
	l.add(nodes, func(m *stateMachine) { m.cold = of(i); i++ })
	return l
}

// tierReport returns a node's answer to a request of kind ReqTier or ReqRecall.
func (c *client) tierReport(to block.NodeID, q wire.Request) wire.TierReport {
	c.l.t.Helper()
	r, err := wire.DecodeTierReport(c.inquire(to, q).resp.Health)
	if err != nil {
		c.l.t.Fatal(err)
	}
	return r
}

// order orders all nodes to make a volume cold. It returns how many chunks are left, how many bytes
// are cold, and the first problem.
func (c *client) order(v block.VolumeID) (left int, cold int64, problem string) {
	c.l.t.Helper()
	for _, m := range c.l.nodes {
		if m.loop == nil {
			continue
		}
		r := c.tierReport(m.id, wire.Request{Kind: wire.ReqTier, Volume: v, Nonce: c.orderID})
		if problem == "" {
			problem = r.Problem
		}
		for _, tv := range r.Volumes {
			if tv.Volume == v {
				left, cold = left+tv.Left, cold+tv.Cold
			}
		}
	}
	return left, cold, problem
}

// allCold orders a volume to become cold, and reports whether all of it is cold.
func (c *client) allCold(v block.VolumeID) bool {
	left, cold, _ := c.order(v)
	return left == 0 && cold > 0
}

// hasProblem orders a volume to become cold, and reports whether a node reports a problem that
// contains text.
func (c *client) hasProblem(v block.VolumeID, text string) bool {
	_, _, problem := c.order(v)
	return strings.Contains(problem, text)
}

// live returns how many bytes of live data all disks hold.
func (l *lab) live() (n int64) {
	for _, m := range l.nodes {
		m.loop.Call(func() {
			for _, d := range m.node.Status().Disks {
				n += d.LiveBytes
			}
		})
	}
	return n
}

// A volume becomes cold by order. Its blocks leave every disk, can be read from the object store, and can
// be overwritten. Once no data of an object are in use, the object is deleted.
func TestColdByOrder(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := newColdLab(t, 3, func(int) *shelf { return s })
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	a := c.attach(v, 1)
	for ch := range block.Chunk(8) {
		a.write(ch, 3, pattern(int(ch), 200))
	}
	l.eventually("all is cold", func() bool {
		left, cold, _ := c.order(v.ID)
		return left == 0 && cold == 8*200*block.Size
	})
	l.eventually("no disk holds any of it", func() bool { return l.live() == 0 })
	for ch := range block.Chunk(8) {
		for _, m := range l.nodes {
			if got := a.read(m.id, ch, 3, 200); !bytes.Equal(got, pattern(int(ch), 200)) {
				t.Fatalf("chunk %d reads wrong on node %d", ch, m.id)
			}
		}
	}
	reads := s.counter(&s.reads)
	if reads > 8*3 {
		t.Errorf("%d reads of the store for 8 chunks on 3 nodes", reads)
	}
	for b := range block.Index(16) { // their neighbours were read before
		a.read(1, 5, 16+b, 1)
	}
	if more := s.counter(&s.reads) - reads; more != 0 {
		t.Errorf("%d reads of the store for blocks of a frame that was just read", more)
	}
	a.write(5, 10, pattern(99, 1))
	want := pattern(5, 200)
	copy(want[7*block.Size:], pattern(99, 1))
	if got := a.read(1, 5, 3, 200); !bytes.Equal(got, want) {
		t.Error("a block over a cold chunk reads wrong")
	}
	a.write(6, 3, pattern(7, 200)) // all of the chunk's data, so its object becomes unused
	l.eventually("the unused object is deleted", func() bool { return s.count() == 7 })
}

// A second order covers what was written since the first one, even while the first one is still
// valid.
func TestColdByASecondOrder(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := newColdLab(t, 1, func(int) *shelf { return s })
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	a := c.attach(v, 1)
	for id := range block.Nonce(3) {
		a.write(0, 0, pattern(int(id), 100))
		c.orderID = id
		l.eventually("all is cold", func() bool {
			left, cold, _ := c.order(v.ID)
			return left == 0 && cold > 0 && l.live() == 0
		})
	}
}

// A chunk that is being uploaded is not uploaded again by later turns of upkeep.
func TestChunksAreUploadedOnce(t *testing.T) {
	t.Parallel()
	s := newShelf()
	s.hold = make(chan struct{})
	l := newColdLab(t, 1, func(int) *shelf { return s })
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	c.attach(v, 1).write(0, 0, pattern(1, 100))
	puts := func() int {
		s.mu.Lock()
		defer s.mu.Unlock()
		return s.puts
	}
	l.eventually("it is being uploaded", func() bool { c.order(v.ID); return puts() > 0 })
	since := l.dates.Load()
	l.eventually("upkeep goes on", func() bool { return l.dates.Load() > since+50 })
	close(s.hold)
	l.eventually("it is cold", func() bool {
		left, cold, _ := c.order(v.ID)
		return left == 0 && cold == 100*block.Size
	})
	if n := puts(); n != 1 {
		t.Errorf("it was uploaded %d times", n)
	}
}

// An unreachable store counts as in trouble until it answers again, even if nobody uses it.
func TestStoreAwayUnused(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := newColdLab(t, 1, func(int) *shelf { return s })
	c := newClient(l)
	problem := func() string { _, _, p := c.order(block.VolumeID{}); return p }
	l.eventually("the store is reached", func() bool { return problem() == "" })
	s.set(block.Errorf(block.Unavailable, "the shelf fell down"))
	l.ahead.Add(int64(time.Minute))
	l.eventually("the problem is told", func() bool { return strings.Contains(problem(), "the shelf fell down") })
	for range 20 {
		l.ahead.Add(int64(20 * time.Second))
		since := l.dates.Load()
		l.eventually("upkeep goes on", func() bool { return l.dates.Load() > since+2 })
		if p := problem(); !strings.Contains(p, "the shelf fell down") {
			t.Fatalf("it is told: %q", p)
		}
	}
	s.set(nil)
	l.ahead.Add(int64(time.Minute))
	l.eventually("it is over", func() bool { return problem() == "" })
}

// withoutStore returns a node whose store has just become unreachable, and a volume whose first 100
// blocks are there, with pattern 1.
func withoutStore(t *testing.T) (*shelf, *lab, *attached) {
	t.Helper()
	s := newShelf()
	l := newColdLab(t, 1, func(int) *shelf { return s })
	v := l.volume("demo", 32<<20)
	a := newClient(l).attach(v, 1)
	a.write(0, 0, pattern(1, 100))
	l.eventually("all is cold", func() bool { return a.c.allCold(v.ID) })
	s.set(block.Errorf(block.Unavailable, "the shelf fell down"))
	return s, l, a
}

// While the object store is unreachable, reads of cold data wait, and other reads do not. When it is back,
// all of them are answered.
func TestStoreAway(t *testing.T) {
	t.Parallel()
	s, l, a := withoutStore(t)
	c, q := a.c, a.request(wire.ReqRead, 0)
	q.Count = 100
	waiting := c.send(1, q, nil)
	a.write(1, 0, pattern(2, 10))
	if got := a.read(1, 1, 0, 10); !bytes.Equal(got, pattern(2, 10)) {
		t.Error("hot data read wrong")
	}
	l.eventually("the problem is told", func() bool { return c.hasProblem(a.v.ID, "the shelf fell down") })
	select {
	case got := <-waiting:
		t.Fatalf("an answer without the store: %+v", got.resp)
	default:
	}
	s.set(nil)
	if got := <-waiting; got.resp.Status != wire.StatusOK || !bytes.Equal(got.data, pattern(1, 100)) {
		t.Errorf("status %d, %d bytes", got.resp.Status, len(got.data))
	}
}

// While nodes have different stores, or some run an older build, everything stays hot.
func TestNothingIsColdUntilAllAgree(t *testing.T) {
	t.Parallel()
	one, two := newShelf(), newShelf()
	l := newColdLab(t, 3, func(i int) *shelf { return []*shelf{one, one, two}[i] })
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	a := c.attach(v, 1)
	a.write(0, 0, pattern(1, 100))
	l.eventually("the difference is told", func() bool { return c.hasProblem(v.ID, "use different object stores") })
	// The second obstacle comes before the first one goes, since the order is still valid.
	old := meta.NodeMeta{V: 1, ID: 9, Addr: "node9"}
	if _, err := l.meta.Client().Txn(l.ctx,
		meta.Txn{Then: []meta.Op{meta.Put(meta.NodeKey(9), meta.EncodeNode(old), 0)}}); err != nil {
		t.Fatal(err)
	}
	two.mu.Lock()
	two.id = one.id // as if both nodes now had the same store
	two.mu.Unlock()
	l.eventually("the older build is told", func() bool { return c.hasProblem(v.ID, "node 9 runs an older build") })
	if one.count()+two.count() > 0 {
		t.Error("something became cold")
	}
	for _, m := range l.nodes {
		m.loop.Call(func() {
			if n := m.node.Status().Counters.Uploaded; n > 0 {
				t.Errorf("node %d has made %d chunks cold", m.id, n)
			}
		})
	}
	old.Level, old.Store = feature.ColdData.GroupLevel(), one.id
	if _, err := l.meta.Client().Txn(l.ctx,
		meta.Txn{Then: []meta.Op{meta.Put(meta.NodeKey(9), meta.EncodeNode(old), 0)}}); err != nil {
		t.Fatal(err)
	}
	l.eventually("all is cold", func() bool { return c.allCold(v.ID) })
}

// A node finds another store than the one with its data, such as the empty folder at which a disk
// should be mounted. It puts nothing there, and reports the problem.
func TestAnotherStore(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := newColdLab(t, 1, func(int) *shelf { return s })
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	a := c.attach(v, 1)
	a.write(0, 0, pattern(1, 100))
	l.eventually("all is cold", func() bool { return c.allCold(v.ID) })
	m := l.nodes[0]
	m.stop()
	m.cold = newShelf()
	m.start()
	a.write(1, 0, pattern(2, 10))
	l.eventually("the other store is told",
		func() bool { return c.hasProblem(v.ID, "not the object store that has this cluster's cold data") })
	if n := m.cold.count(); n > 0 {
		t.Errorf("%d objects were put there", n)
	}
	m.stop()
	m.cold = s
	m.start()
	if got := a.read(1, 0, 0, 100); !bytes.Equal(got, pattern(1, 100)) {
		t.Error("the data read wrong from the right store")
	}
}

// Data that were not written for ColdAfter become cold, even if the node was restarted in the
// meantime.
func TestColdByAge(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := newColdLab(t, 1, func(int) *shelf { return s })
	v := l.volume("demo", 32<<20)
	a := newClient(l).attach(v, 1)
	a.write(0, 0, pattern(1, 100))
	m := l.nodes[0]
	for range 4 { // a sample taken while the file is being written is saved with the next one
		l.eventually("the file is not being written", func() (idle bool) {
			m.loop.Call(func() { idle = !m.node.SavesAges() })
			return idle
		})
		l.grow(time.Hour)
	}
	l.eventually("the age is written down", func() bool {
		p, err := os.ReadFile(filepath.Join(m.dir, "ages"))
		return err == nil && strings.Count(string(p), "at ") >= 3
	})
	m.stop()
	if n := s.count(); n != 0 {
		t.Fatalf("%d objects at once", n)
	}
	l.ahead.Add(int64(coldLabAfter))
	m.start()
	l.eventually("it is cold", func() bool { return s.count() == 1 })
}

// A node's connection to the object store swallows all requests. All reads that wait for the same frame
// then fail together, not after one time-out each, since other nodes may reach the store.
func TestReadersOfOneFrameGiveUpTogether(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := newColdLab(t, 1, func(int) *shelf { return s })
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	a := c.attach(v, 1)
	a.write(0, 0, pattern(1, 16))
	l.eventually("all is cold", func() bool { left, cold, _ := c.order(v.ID); return left == 0 && cold > 0 })
	lose := make(chan bool)
	defer close(lose)
	s.mu.Lock()
	s.lose = lose
	s.mu.Unlock()
	var waiting []<-chan response
	for b := range block.Index(16) {
		q := a.request(wire.ReqRead, 0)
		q.Block, q.Count = b, 1
		waiting = append(waiting, c.send(1, q, nil))
	}
	l.eventually("all wait", func() (all bool) {
		m := l.nodes[0]
		m.loop.Call(func() { all = m.node.Status().ColdReads == len(waiting) })
		return all
	})
	l.ahead.Add(int64(20 * time.Second))
	lose <- true
	for i, w := range waiting {
		select {
		case got := <-w:
			if got.resp.Status != wire.StatusNotReady {
				t.Errorf("read %d: status %d", i, got.resp.Status)
			}
		case <-time.After(time.Minute):
			t.Fatalf("read %d waits for another time-out", i)
		}
	}
}

// A node without an object store says so at its start if it has cold data, and sends readers to
// other nodes at once.
func TestReadsWithoutAStore(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := newColdLab(t, 1, func(int) *shelf { return s })
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	a := c.attach(v, 1)
	a.write(0, 0, pattern(1, 16))
	l.eventually("all is cold", func() bool { left, cold, _ := c.order(v.ID); return left == 0 && cold > 0 })
	m := l.nodes[0]
	m.stop()
	m.cold = nil
	m.start()
	l.eventually("it says so", func() bool { return strings.Contains(l.log.String(), "cold data cannot be read") })
	q := a.request(wire.ReqRead, 0)
	q.Count = 1
	var text string
	l.eventually("the replica answers", func() bool {
		got, ok := c.call(1, q, nil)
		text = got.resp.Text
		return ok && got.resp.Status == wire.StatusNotReady && text != ""
	})
	if !strings.Contains(text, "started without --tier") {
		t.Errorf("it says %q", text)
	}
}

// The leader's copy of a chunk has rotten blocks. The leader repairs them from the other replicas,
// although no client reads them, and the chunk becomes cold.
func TestRottenChunkBecomesCold(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := newColdLab(t, 3, func(int) *shelf { return s })
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	a := c.attach(v, 1)
	want := pattern(1, 100)
	a.write(0, 0, want)
	a.everywhere()
	for _, m := range l.nodes {
		m.stop()
	}
	for i, m := range l.nodes {
		m.corruptBlock(want[10*i*block.Size:][:block.Size])
		m.start()
	}
	l.eventually("it is cold", func() bool { left, cold, _ := c.order(v.ID); return left == 0 && cold > 0 })
	if got := a.read(1, 0, 0, 100); !bytes.Equal(got, want) {
		t.Error("it reads wrong")
	}
}

// lateNodes is a metadata store that does not list the nodes until told is closed.
type lateNodes struct {
	meta.Store
	notified chan struct{}
}

func (s lateNodes) List(ctx context.Context, prefix string) ([]meta.KV, meta.Revision, error) {
	if prefix == meta.NodesPrefix {
		select {
		case <-s.notified:
		case <-ctx.Done():
			return nil, 0, ctx.Err()
		}
	}
	return s.Store.List(ctx, prefix)
}

// A node that has not heard of the other nodes yet must not assume that it is the only one.
func TestNothingIsColdBeforeTheNodesAreKnown(t *testing.T) {
	t.Parallel()
	s, told := newShelf(), make(chan struct{})
	l := &lab{t: t, ctx: context.Background(), cluster: block.NewUUID(), meta: meta.NewMem(clock.System{}),
		fabric: inproc.NewFabric(nil), capacity: 256 << 20, age: 300 * time.Millisecond}
	old := meta.NodeMeta{V: 1, ID: 9, Addr: "node9"}
	if _, err := l.meta.Client().Txn(l.ctx,
		meta.Txn{Then: []meta.Op{meta.Put(meta.NodeKey(9), meta.EncodeNode(old), 0)}}); err != nil {
		t.Fatal(err)
	}
	l.add(1, func(m *stateMachine) {
		m.cold = s
		m.meta = func(all meta.Store) meta.Store { return lateNodes{all, told} }
	})
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	c.attach(v, 1).write(0, 0, pattern(1, 100))
	says := func(what string) {
		l.eventually(what, func() bool {
			if s.count() > 0 {
				t.Fatal("something became cold, and an older build cannot read it")
			}
			_, _, problem := c.order(v.ID)
			return strings.Contains(problem, what)
		})
	}
	says("which nodes there are")
	close(told)
	says("node 9 runs an older build")
}

// spare returns how many objects node 1 keeps that are no longer needed, and their size.
func (c *client) spare() (objects, bytes uint64) {
	c.l.t.Helper()
	r := c.tierReport(1, wire.Request{Kind: wire.ReqTier})
	return r.Spare, r.SpareBytes
}

// Objects that are no longer needed are kept for ColdKeep, and a restart changes nothing about that.
func TestUnneededObjectsAreKept(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := &lab{t: t, ctx: context.Background(), cluster: block.NewUUID(), meta: meta.NewMem(clock.System{}),
		fabric: inproc.NewFabric(nil), capacity: 256 << 20, age: 300 * time.Millisecond, keep: 10 * time.Hour}
	l.add(1, func(m *stateMachine) { m.cold = s })
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	a := c.attach(v, 1)
	for i := range 2 {
		a.write(0, 0, pattern(i, 100))
		c.orderID++
		l.eventually("all is cold", func() bool { return c.allCold(v.ID) && s.count() == i+1 })
	}
	l.eventually("the old object is counted", func() bool {
		objects, bytes := c.spare()
		return objects == 1 && bytes == 100*block.Size
	})
	for range 4 {
		l.grow(2 * time.Hour)
	}
	m := l.nodes[0]
	m.stop()
	m.start()
	l.eventually("it is counted again", func() bool { objects, _ := c.spare(); return objects == 1 })
	if n := s.count(); n != 2 {
		t.Fatalf("%d objects are left after 8 hours", n)
	}
	l.eventually("it is deleted", func() bool { l.grow(time.Hour); return s.count() == 1 })
	if hours := time.Duration(l.ahead.Load()).Hours(); hours < 10 {
		t.Errorf("it was deleted after %.1f hours", hours)
	}
	if got := a.read(1, 0, 0, 100); !bytes.Equal(got, pattern(1, 100)) {
		t.Error("the data read wrong")
	}
}

// An object that only a snapshot needed is kept from the removal of the snapshot on, although its
// chunk has not changed for longer.
func TestObjectsOfARemovedSnapshotAreKept(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := &lab{t: t, ctx: context.Background(), cluster: block.NewUUID(), meta: meta.NewMem(clock.System{}),
		fabric: inproc.NewFabric(nil), capacity: 256 << 20, age: 300 * time.Millisecond, keep: 10 * time.Hour}
	l.add(1, func(m *stateMachine) { m.cold = s })
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	for i := range 2 {
		c.attach(v, block.Epoch(i+1)).write(0, 0, pattern(i, 100))
		c.orderID++
		l.eventually("all is cold", func() bool { return c.allCold(v.ID) && s.count() == i+1 })
		v.Generation++
	}
	l.grow(12 * time.Hour)
	l.grow(12 * time.Hour)
	if objects, _ := c.spare(); objects != 0 || s.count() != 2 {
		t.Fatalf("%d objects are not needed, %d are there", objects, s.count())
	}
	g, _ := v.Group(0)
	drop := wire.Request{Kind: wire.ReqPropose, Group: g, Layout: v.Layout, Command: wire.Command{Type: wire.CmdDrop,
		Cluster: l.cluster, Volume: v.ID, Epoch: 2, Nonce: 7, Generation: v.Generation - 2, Layout: v.Layout}}
	l.eventually("the snapshot is removed", func() bool {
		got := c.await(1, drop, nil)
		return got.resp.Status == wire.StatusOK && got.resp.Result.Outcome == wire.OutcomeApplied
	})
	l.eventually("its object is not needed", func() bool { // the order makes the node look at once
		c.order(v.ID)
		objects, _ := c.spare()
		return objects == 1
	})
	for range 3 {
		l.grow(2 * time.Hour)
	}
	if n := s.count(); n != 2 {
		t.Fatalf("%d objects are left after 6 hours", n)
	}
	l.eventually("it is deleted", func() bool { l.grow(time.Hour); return s.count() == 1 })
}
