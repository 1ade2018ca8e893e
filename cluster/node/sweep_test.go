package node_test

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/transport/inproc"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// List implements node.Cold.
func (s *shelf) List(_ context.Context, folder, after string, max int) (names []string, err error) {
	err = s.do(func() {
		s.lists++
		all := slices.AppendSeq(slices.Collect(maps.Keys(s.objects)), maps.Keys(s.unfinished))
		slices.Sort(all)
		for _, name := range all {
			if strings.HasPrefix(name, folder) && name > after && len(names) < max {
				names = append(names, name)
			}
		}
	})
	if s.slowList != nil {
		<-s.slowList
	}
	return names, err
}

// Dirs implements node.Cold.
func (s *shelf) Dirs(context.Context) (names []string, err error) {
	err = s.do(func() {
		for name := range s.objects {
			if folder, _, inside := strings.Cut(name, "/"); inside {
				name = folder + "/"
			}
			names = append(names, name)
		}
		slices.Sort(names)
		names = slices.Compact(names)
	})
	return names, err
}

// Owner implements node.Cold.
func (s *shelf) Owner(_ context.Context, name string) (id block.VolumeID, err error) {
	err = s.do(func() { id = s.owners[name] })
	if err == nil && id.IsZero() {
		err = block.Errorf(block.NotFound, "there is no %s", name)
	}
	return id, err
}

// lay adds an object that the cluster did not store.
func (s *shelf) lay(name string, owner block.VolumeID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.objects[name], s.owners[name] = []byte("?"), owner
}

func (s *shelf) has(name string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.objects[name] != nil || s.unfinished[name]
}

func (s *shelf) names() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Sorted(maps.Keys(s.objects))
}

// termOf returns the leader of a group and its term.
func (l *lab) termOf(g block.GroupID) (leader block.NodeID, term uint64) {
	l.t.Helper()
	l.eventually("the group has a leader", func() bool {
		for _, m := range l.nodes {
			m.loop.Call(func() {
				for _, r := range m.node.Status().Replicas {
					if r.Group == g && r.Leading {
						leader, term = m.id, r.Term
					}
				}
			})
		}
		return leader != 0
	})
	return leader, term
}

// check compares the object store with all groups of a volume, as `firn tier fsck` does.
func (c *client) check(groups []block.GroupID) (sum wire.TierCheck) {
	c.l.t.Helper()
	c.orderID++
	c.l.eventually("the store is checked", func() bool {
		sum = wire.TierCheck{}
		done := map[block.GroupID]bool{}
		for _, m := range c.l.nodes {
			a, ok := c.call(m.id, wire.Request{Kind: wire.ReqTier, Nonce: 1000 + c.orderID}, nil)
			if !ok {
				return false
			}
			r, err := wire.DecodeTierReport(a.resp.Health)
			if err != nil || r.Check == nil {
				c.l.t.Fatalf("%+v, %v", r, err)
			}
			sum.Add(r.Check)
			sum.Dirs = r.Check.Dirs
			for _, g := range r.Check.Groups {
				done[g] = true
			}
		}
		return !slices.ContainsFunc(groups, func(g block.GroupID) bool { return !done[g] })
	})
	return sum
}

// Objects that no record names are deleted if they are of an older term. All others are left alone
// and reported.
func TestOrphans(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := newColdLab(t, 3, func(int) *shelf { return s })
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	a := c.attach(v, 1)
	a.write(0, 0, pattern(1, 100))
	l.eventually("all is cold", func() bool { return c.allCold(v.ID) })
	c.check(v.Groups()) // so that the leader's own first sweep does not meet the objects below
	g, _ := v.Group(0)
	_, term := l.termOf(g)
	name := func(term uint64, rest string) string { return fmt.Sprintf("%d/%d-%s", g, term, rest) }
	orphan, unfinished := name(term-1, "1-ab-7"), name(term-1, "1-ab-8")
	s.lay(orphan, v.ID)
	s.mu.Lock()
	s.unfinished[unfinished] = true
	s.mu.Unlock()
	kept := []string{
		name(term, "1-ab-7"),                  // perhaps of an upload under way
		name(term-1, "1-ab-9"),                // of a volume that the group does not know
		name(term+5, "1-ab-7"),                // of a later term
		name(term-1, "1-AB-7"),                // not a name that Firn uses
		name(term-1, "1-ab-07"),               //
		fmt.Sprintf("%d/readme", g),           //
		fmt.Sprintf("%d/0-1-ab-7", g+1000000), // of a group that does not exist
	}
	for _, name := range kept {
		s.lay(name, v.ID)
	}
	s.lay(kept[1], block.VolumeID{9})
	found := c.check(v.Groups())
	if found.Orphans != 2 || found.Unsettled != 1 || found.Foreign != 5 || found.Missing != 0 ||
		!slices.Equal(found.Dirs, []string{fmt.Sprintf("%d/", g+1000000)}) {
		t.Errorf("the check finds %+v", found)
	}
	l.eventually("the orphans are deleted", func() bool { return !s.has(orphan) && !s.has(unfinished) })
	c.check(v.Groups())
	for _, name := range kept {
		if !s.has(name) {
			t.Errorf("%s was deleted", name)
		}
	}
	if got := a.read(1, 0, 0, 100); !bytes.Equal(got, pattern(1, 100)) {
		t.Error("the data read wrong")
	}
}

// A sweep leaves an object alone if it has just been uploaded and no record names it yet.
func TestSweepBesideAnUpload(t *testing.T) {
	t.Parallel()
	s := newShelf()
	s.late = make(chan struct{})
	answer := sync.OnceFunc(func() { close(s.late) })
	defer answer()
	l := newColdLab(t, 1, func(int) *shelf { return s })
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	a := c.attach(v, 1)
	a.write(0, 0, pattern(1, 100))
	l.eventually("it is uploaded", func() bool { c.order(v.ID); return s.count() == 1 })
	for range 2 {
		if found := c.check(v.Groups()); found.Unsettled != 1 {
			t.Errorf("the check finds %+v", found)
		}
	}
	if s.count() != 1 {
		t.Fatal("a sweep has deleted what was just uploaded")
	}
	answer()
	l.eventually("it is cold", func() bool { return c.allCold(v.ID) && l.live() == 0 })
	if got := a.read(1, 0, 0, 100); !bytes.Equal(got, pattern(1, 100)) {
		t.Error("the data read wrong")
	}
}

// An object that is committed after a sweep's listing is neither missing nor worth a download.
func TestSweepReadsNoNewObject(t *testing.T) {
	t.Parallel()
	s := newShelf()
	s.slowList = make(chan struct{})
	answer := sync.OnceFunc(func() { close(s.slowList) })
	defer answer()
	l := newColdLab(t, 1, func(int) *shelf { return s })
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	a := c.attach(v, 1)
	offload := func() {
		for ch := range block.Chunk(8) {
			a.write(ch, 0, pattern(int(ch), 100))
		}
		c.orderID++
		l.eventually("it is cold", func() bool { return c.allCold(v.ID) && l.live() == 0 })
	}
	offload()
	l.eventually("a sweep has listed the store", func() bool { return s.counter(&s.lists) > 0 })
	offload()
	answer()
	if found := c.check(v.Groups()); found.Missing != 0 || s.counter(&s.reads) != 0 {
		t.Errorf("after %d reads of the store, the check finds %+v", s.counter(&s.reads), found)
	}
}

// The object store keeps an object, but its answer is lost. The leader uploads the chunk again. It later
// deletes the first object, even if it has led without interruption.
func TestFailedUploadsAreDeleted(t *testing.T) {
	t.Parallel()
	s := newShelf()
	s.unsure = true
	l := newColdLab(t, 1, func(int) *shelf { return s })
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	a := c.attach(v, 1)
	a.write(0, 0, pattern(1, 100))
	g, _ := v.Group(0)
	_, term := l.termOf(g)
	l.eventually("an upload has failed",
		func() bool { return c.hasProblem(v.ID, "the answer was lost") && s.count() > 0 })
	failed := s.names()
	s.mu.Lock()
	s.unsure = false
	s.mu.Unlock()
	l.eventually("it is cold", func() bool { return c.allCold(v.ID) })
	l.eventually("what failed is deleted", func() bool {
		c.check(v.Groups())
		return !slices.ContainsFunc(failed, s.has)
	})
	if _, now := l.termOf(g); now != term || s.count() != 1 {
		t.Errorf("%d objects are left; the term was %d and is %d", s.count(), term, now)
	}
	if got := a.read(1, 0, 0, 100); !bytes.Equal(got, pattern(1, 100)) {
		t.Error("the data read wrong")
	}
}

// An upload of a former leader ends late, and its commit fails. The sweep of the new leader finds
// the object.
func TestUploadOfAnOldLeader(t *testing.T) {
	t.Parallel()
	s := newShelf()
	s.hold = make(chan struct{})
	l := newColdLab(t, 3, func(int) *shelf { return s })
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	a := c.attach(v, 1)
	a.write(0, 0, pattern(1, 100))
	g, _ := v.Group(0)
	l.eventually("it is being uploaded", func() bool {
		c.order(v.ID)
		s.mu.Lock()
		defer s.mu.Unlock()
		return s.puts > 0
	})
	old, _ := l.termOf(g)
	next := old%3 + 1
	l.eventually("another node leads", func() bool {
		// Act as a gateway that gets no answer from the leader and asks another node to take the
		// lead.
		c.call(next, wire.Request{Kind: wire.ReqPropose, Group: g, Layout: v.Layout, LeaderSilent: true,
			Command: wire.Command{Type: wire.CmdZero, Cluster: l.cluster,
				Volume: v.ID, Epoch: 1, Nonce: 7, Generation: v.Generation, OpSeq: 1, Floor: 1, Count: 1}}, nil)
		now, _ := l.termOf(g)
		return now != old
	})
	close(s.hold)
	l.eventually("it is cold, and one object is left", func() bool {
		if !c.allCold(v.ID) {
			return false
		}
		c.check(v.Groups())
		return s.count() == 1
	})
	if got := a.read(old, 0, 0, 100); !bytes.Equal(got, pattern(1, 100)) {
		t.Error("the data read wrong")
	}
}

// lost returns the ranges that the nodes report as lost.
func (c *client) lost() (all []wire.TierRange) {
	for _, m := range c.l.nodes {
		all = append(all, c.tierReport(m.id, wire.Request{Kind: wire.ReqTier}).Lost...)
	}
	return all
}

// If an object is missing or damaged, only the leader of the group reports its blocks as lost,
// until they are overwritten. All other blocks can be read.
func TestLostObjects(t *testing.T) {
	t.Parallel()
	for _, damaged := range []bool{false, true} {
		t.Run(fmt.Sprintf("damaged=%v", damaged), func(t *testing.T) {
			t.Parallel()
			s := newShelf()
			l := newColdLab(t, 3, func(int) *shelf { return s })
			v := l.volume("demo", 32<<20)
			c := newClient(l)
			a := c.attach(v, 1)
			a.write(0, 0, pattern(1, 100))
			a.everywhere()
			l.eventually("all is cold, also on the followers", func() bool { return c.allCold(v.ID) && l.live() == 0 })
			object := s.names()[0]
			s.mu.Lock()
			was := s.objects[object]
			delete(s.objects, object)
			if damaged {
				s.objects[object] = slices.Concat(was[:20*block.Size], make([]byte, block.Size), was[21*block.Size:])
			}
			s.mu.Unlock()
			a.write(1, 0, pattern(2, 100))

			g, _ := v.Group(0)
			var leader block.NodeID
			read := func(node block.NodeID, at block.Index, count uint16) wire.Status {
				q := a.request(wire.ReqRead, 0)
				q.Block, q.Count = at, count
				got, ok := c.call(node, q, nil)
				if !ok {
					return 0
				}
				return got.resp.Status
			}
			l.eventually("the leader says that they are lost", func() bool {
				leader, _ = l.termOf(g)
				return read(leader, 16, 16) == wire.StatusLost
			})
			if st := read(leader%3+1, 16, 16); st == wire.StatusLost || st == wire.StatusOK {
				t.Errorf("a follower answers with status %d", st)
			}
			if got := a.read(leader, 1, 0, 100); !bytes.Equal(got, pattern(2, 100)) {
				t.Error("other blocks read wrong")
			}
			found := c.check(v.Groups())
			lost := c.lost()
			if damaged {
				if len(lost) != 1 || lost[0].Offset != 16*block.Size ||
					lost[0].Bytes != 16*block.Size || !lost[0].Damaged {
					t.Errorf("lost: %+v", lost)
				}
				if got := a.read(leader, 0, 0, 16); !bytes.Equal(got, pattern(1, 16)) {
					t.Error("other blocks of the object read wrong")
				}
			} else if found.Missing != 1 || len(
				lost) != 1 || lost[0].Offset != 0 || lost[0].Bytes != 100*block.Size || lost[0].Object != object {
				t.Errorf("missing: %d, lost: %+v", found.Missing, lost)
			}
			a.write(0, 0, pattern(3, 100))
			if got := a.read(leader, 0, 0, 100); !bytes.Equal(got, pattern(3, 100)) {
				t.Error("what was written over them reads wrong")
			}
			l.eventually("nothing is lost", func() bool { l.ahead.Add(int64(time.Second)); return len(c.lost()) == 0 })
		})
	}
}

// A store that misses an object for a moment has not lost it.
func TestObjectMissingForAMoment(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := newColdLab(t, 1, func(int) *shelf { return s })
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	a := c.attach(v, 1)
	a.write(0, 0, pattern(1, 100))
	l.eventually("all is cold", func() bool { return c.allCold(v.ID) })
	s.mu.Lock()
	s.hides = 1
	s.mu.Unlock()
	q := a.request(wire.ReqRead, 0)
	q.Count = 100
	if got := c.await(1, q, nil); got.resp.Status != wire.StatusNotReady {
		t.Errorf("the read is answered with status %d (%s)", got.resp.Status, got.resp.Text)
	}
	if got := a.read(1, 0, 0, 100); !bytes.Equal(got, pattern(1, 100)) {
		t.Error("the data read wrong")
	}
	if lost := c.lost(); len(lost) > 0 {
		t.Errorf("lost: %+v", lost)
	}
}

// A leader that was restarted finds lost ranges again, long before it may delete anything, and without
// a read.
func TestLossesAfterARestart(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := &lab{t: t, ctx: context.Background(), cluster: block.NewUUID(), meta: meta.NewMem(clock.System{}),
		fabric: inproc.NewFabric(nil), capacity: 256 << 20, age: 300 * time.Millisecond, grace: time.Hour}
	l.add(1, func(m *stateMachine) { m.cold = s })
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	c.attach(v, 1).write(0, 8, pattern(1, 100))
	l.eventually("all is cold", func() bool { return c.allCold(v.ID) })
	m := l.nodes[0]
	m.stop()
	if err := s.do(func() { clear(s.objects) }); err != nil {
		t.Fatal(err)
	}
	m.start()
	l.eventually("the loss is told", func() bool {
		l.ahead.Add(int64(time.Second))
		lost := c.lost()
		return len(lost) == 1 && lost[0].Offset == 8*block.Size && lost[0].Bytes == 100*block.Size
	})
}

// A node that cannot reach the object store tells the clients that wait there for cold blocks.
func TestTroubleIsTold(t *testing.T) {
	t.Parallel()
	s, l, a := withoutStore(t)
	c, q := a.c, a.request(wire.ReqRead, 0)
	q.Count, q.Waits = 1, true
	l.eventually("the trouble is told", func() bool {
		got, ok := c.call(1, q, nil)
		return ok && got.resp.Status == wire.StatusCold && strings.Contains(got.resp.Text, "the shelf fell down")
	})
	s.set(nil)
	if got := a.read(1, 0, 0, 100); !bytes.Equal(got, pattern(1, 100)) {
		t.Error("the data read wrong")
	}
}

// The object store was away until a read gave up, and nobody has read cold data since. The store must be
// checked again all the same.
func TestCheckAfterAnOutage(t *testing.T) {
	t.Parallel()
	s, l, a := withoutStore(t)
	c, q := a.c, a.request(wire.ReqRead, 0)
	q.Count = 1
	waiting := c.send(1, q, nil)
	l.eventually("the problem is told", func() bool { return c.hasProblem(a.v.ID, "the shelf fell down") })
	l.ahead.Add(int64(time.Minute))
	if got := <-waiting; got.resp.Status != wire.StatusNotReady {
		t.Fatalf("the read is answered with status %d", got.resp.Status)
	}
	s.set(nil)
	l.ahead.Add(int64(time.Minute))
	if found := c.check(a.v.Groups()); found.Listed != 1 {
		t.Errorf("the check finds %+v", found)
	}
}
