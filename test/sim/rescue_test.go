package sim

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/control/rescue"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/testtag"
)

// disaster is a script that loses a majority. Its methods end the test at the first error.
type disaster struct {
	*Cluster
	t *testing.T
	l *load
}

// rescueScript runs fn after some load, all of which every replica has. The long variant tries more seeds.
func rescueScript(t *testing.T, o Options, fn func(d disaster)) {
	seeds := 1
	if testtag.Long {
		seeds = 10
	}
	for range seeds {
		rescueOnce(t, o, fn)
		o.Seed++
	}
}

func rescueOnce(t *testing.T, o Options, fn func(d disaster)) {
	o.Pause, o.UnusedAfter = 50*time.Millisecond, 2*time.Second
	script(t, o, func(c *Cluster, l *load) error {
		d := disaster{c, t, l}
		c.runFor(time.Second)
		d.must(c.quiesce(l))
		c.runFor(time.Second)
		fn(d)
		return nil
	})
}

func (d disaster) must(err error) {
	d.t.Helper()
	if err != nil {
		d.t.Fatalf("seed %d: %v", d.opt.Seed, cmp.Or(d.failure, err))
	}
}

func (d disaster) await(what string, cond func() bool) {
	d.t.Helper()
	for range recoveryLimit / attachPause {
		if d.runFor(attachPause); cond() {
			return
		}
	}
	d.must(fmt.Errorf("progress: not so: %s\n%+v\n%s", what, d.groupsNow(), d.state()))
}

// destroy turns nodes off, and takes them out of the cluster's checks.
func (d disaster) destroy(ids ...block.NodeID) (gone []*storage) {
	d.nodes = slices.DeleteFunc(slices.Clone(d.nodes), func(s *storage) bool {
		if !slices.Contains(ids, s.id) {
			return false
		}
		s.kill()
		s.crashDisk()
		gone = append(gone, s)
		return true
	})
	return gone
}

// operator returns a new process that works on store. givenUp may be nil.
func (d disaster) operator(store meta.Store, givenUp func(error)) rescue.Cluster {
	l, session := d.World.NewLoop(nil), d.World.Rand().Uint64()
	client := cluster.New(cluster.Config{Loop: l, Store: store, Cluster: d.id, GivenUp: givenUp,
		Network: d.Net.Network("operator", l,
			transport.Identity{Hello: transport.Hello{Cluster: d.id, Session: session}})})
	l.Post(func() { client.Start(d.ctx) })
	return rescue.Cluster{Store: store, Client: client, Await: func(start func(func())) {
		over := false
		l.Post(func() { start(func() { over = true }) })
		if !d.runUntil(recoveryLimit, func() bool { return over }) {
			d.must(errors.New("progress: the operator has no answer"))
		}
	}}
}

// copyOfEtcd returns a second etcd with what the first has now.
func (d disaster) copyOfEtcd() *meta.Mem {
	l := d.World.NewLoop(nil)
	m := meta.NewMem(l)
	m.Restore(d.Meta.Backup())
	l.Post(func() { m.Drive(l) })
	return m
}

// rescue plans on a copy of the catalog while etcd is down, compares the listing, and applies it.
func (d disaster) rescue(want string) {
	d.t.Helper()
	stale := d.copyOfEtcd()
	d.Meta.SetDown(true)
	plan, err := d.operator(stale.Client(), nil).Plan(d.ctx)
	d.must(err)
	d.Meta.SetDown(false)
	var got []string
	for _, v := range plan.Volumes {
		got = append(got, strings.Join(append([]string{v.Name, v.State}, v.IncompleteSnapshots...), " "))
	}
	if strings.Join(got, ", ") != want || !plan.Needed {
		d.must(fmt.Errorf("the plan is %v, want %s", plan, want))
	}
	var gone []uint32
	for _, n := range plan.Gone {
		gone = append(gone, n.Id)
	}
	_, err = d.operator(d.Meta.Client(), nil).Apply(d.ctx, gone)
	d.must(err)
}

// goOn checks all that the load has written, and that it can write more.
func (d disaster) goOn() {
	d.t.Helper()
	d.must(d.verify(d.l.w))
	before, _, _ := d.l.w.history.Counts()
	d.resume(d.l)
	d.await("writes succeed", func() bool { acked, _, _ := d.l.w.history.Counts(); return acked > before+30 })
	d.must(cmp.Or(d.quiesce(d.l), d.verify(d.l.w)))
}

// regrow adds nodes, and waits until the volume under load has all its replicas.
func (d disaster) regrow(ids ...block.NodeID) {
	d.t.Helper()
	for _, id := range ids {
		d.must(d.addNode(id).up())
	}
	d.await("all replicas are back", func() bool {
		return !slices.ContainsFunc(d.groupsNow(), func(g meta.GroupMeta) bool {
			return slices.Contains(d.volume.Groups(), g.ID) &&
				!(g.Complete() && g.Settled() && len(g.Replicas) == d.volume.Replicas)
		})
	})
}

// create returns a small volume that is attached and filled with the byte 1.
func (d disaster) create(name string, replicas int) *cloned {
	d.t.Helper()
	k := &cloned{c: d.Cluster, id: d.uuid(), size: 64 << 10, content: make([]byte, 64<<10)}
	_, err := meta.CreateVolume(d.ctx, d.Meta.Client(),
		meta.NewVolume{ID: k.id, Name: name, SizeBytes: k.size, Replicas: replicas})
	d.must(err)
	d.must(k.open())
	d.must(k.fill(1))
	return k
}

func (k *cloned) fill(b byte) error { return k.change(bytes.Repeat([]byte{b}, int(k.size)), 0, false) }

// Two of three nodes are lost, twice over.
func TestRescueOfTheLastCopy(t *testing.T) {
	rescueScript(t, small(200), func(d disaster) {
		d.destroy(2, 3)
		d.resume(d.l) // these writes wait, and some reach the survivor's log
		d.runFor(100 * time.Millisecond)
		d.l.stop()
		d.rescue("demo possibly behind")
		d.goOn()
		d.regrow(4, 5)
		d.must(meta.OwnStore(d.ctx, d.Meta.Client()))
		d.must(d.settle(d.l))
		d.destroy(1, 4)
		d.rescue("demo possibly behind")
		d.goOn()
	})
}

// Of two survivors one is behind. Both stay members, and nothing that the other has is lost.
func TestRescueTakesTheMostAdvancedReplica(t *testing.T) {
	o := small(210)
	o.Nodes, o.ColdAfter = 5, time.Hour
	rescueScript(t, o, func(d disaster) {
		d.nodes[0].kill()
		d.nodes[0].crashDisk()
		d.goOn()
		d.runFor(time.Second)
		d.destroy(3, 4, 5)
		d.runFor(2 * time.Second) // no leader is left to bring node 1 up to date
		d.must(d.nodes[0].up())
		d.rescue("demo possibly behind")
		d.goOn()
		if g := d.groupsNow()[0]; len(g.Replicas) != 2 {
			t.Fatalf("a survivor is no member: %+v", g)
		}
		d.regrow(6, 7, 8)
		d.goOn()
	})
}

// Some groups keep their majority, some a minority, and some nothing.
func TestRescueOfMixedGroups(t *testing.T) {
	o := small(220)
	o.Nodes, o.Replicas = 5, 3
	rescueScript(t, o, func(d disaster) {
		k := d.create("single", 1)
		d.must(k.snapshot("s"))
		g, err := meta.GetGroup(d.ctx, d.Meta.Client(), d.volume.Spans[0][0])
		d.must(err)
		d.destroy(g.Replicas[0].Node, g.Replicas[1].Node)
		d.rescue("demo possibly behind, single lost")
		d.goOn()
		d.regrow()
		d.goOn()
	})
}

// The survivor lacks writes and a snapshot, which running gateways have seen and cached.
func TestRescueOfASurvivorThatIsBehind(t *testing.T) {
	o := small(230)
	o.Gateways, o.ColdAfter = 1, time.Hour
	rescueScript(t, o, func(d disaster) {
		k := d.create("v", 3)
		d.must(k.snapshot("early"))
		had, device := bytes.Clone(k.content), meta.Visitor{AttachEpoch: k.a.Owner().Epoch}
		d.runFor(time.Second)
		d.isolate(d.nodes[0], true)
		d.must(cmp.Or(k.fill(2), k.snapshot("late")))
		clone, err := d.clone("v@late", "w", k.content)
		d.must(err)
		d.must(cmp.Or(k.fill(3), k.readAll(), k.readAll(), clone.readAll()))
		d.destroy(2, 3)
		d.isolate(d.nodes[0], false)
		d.rescue("demo possibly behind, v possibly behind late, w possibly behind")

		k.content, clone.content = had, bytes.Clone(had)
		d.must(clone.readAll()) // before an attach of v could end the snapshot's generation
		d.must(cmp.Or(k.readAll(), k.fill(4), k.readAll(), clone.readAll()))
		for _, name := range []string{"v@early", "v@incomplete-2-late"} {
			v, _, err := meta.FindSnapshot(d.ctx, d.Meta.Client(), name)
			if d.must(err); v.Admission.Judge(device) != meta.Replaced {
				t.Fatal("a device that remembers lost writes is let in")
			}
		}
	})
}

// etcd comes from a backup that lacks a volume, before the rescue and again after it.
func TestRescueAndARestoredEtcd(t *testing.T) {
	rescueScript(t, small(240), func(d disaster) {
		backup := d.Meta.Backup()
		k := d.create("v", 3)
		d.must(k.snapshot("s"))
		d.runFor(time.Second)
		gone := d.destroy(2, 3)
		d.restored = true
		d.Meta.Restore(backup)
		d.rescue("demo possibly behind, v possibly behind")
		d.must(cmp.Or(k.readAll(), k.fill(2)))

		d.nodes[0].crash()
		d.Meta.Restore(backup)
		d.await("the catalog knows of the rescue", func() bool {
			r, _ := meta.GetRescue(d.ctx, d.Meta.Client())
			return r.Era == 1 && r.GaveUp(2) && d.nodes[0].node.Unreconciled() == nil
		})
		d.must(gone[0].up())
		d.await("node 2 stops", func() bool { return gone[0].givenUp != nil })
		gone[0].kill()
		d.regrow(4, 5)
		d.must(k.readAll())
		d.goOn()
	})
}

// The lost nodes return with their own etcd. First they meet only each other, then the survivor.
func TestRescueAndTheOthersReturn(t *testing.T) {
	rescueScript(t, small(250), func(d disaster) {
		d.await("data is cold", func() bool { return len(d.bucket.objects()) > 0 })
		gone, ours, theirs := d.destroy(2, 3), d.Meta, d.copyOfEtcd()
		d.rescue("demo possibly behind")
		objects := d.bucket.objects()
		d.goOn()
		d.nodes[0].loop.Pause() // it cannot answer their claims of the object store
		d.Meta = theirs
		for _, s := range gone {
			d.Net.Isolate(nodeName(s.id), nodeName(1))
			d.must(s.up())
		}
		d.runFor(attachPause)
		d.Meta = ours

		// Their side deletes the volume, and so needs no object any more.
		var refused error
		old := d.operator(theirs.Client(), func(err error) { refused = err })
		for _, g := range d.volume.Groups() {
			old.Await(func(done func()) { old.Client.DeleteInGroup(d.ctx, d.volume, g, func(error) { done() }) })
		}
		d.runFor(10 * time.Second)
		for _, name := range objects {
			if !slices.Contains(d.bucket.objects(), name) {
				t.Fatalf("object %s is deleted, which the other side may need", name)
			}
		}

		d.nodes[0].loop.Resume()
		d.Net.HealAll()
		for _, s := range gone {
			d.await("a lost node stops", func() bool { return s.givenUp != nil })
			s.kill()
			s.crashDisk()
			if err := s.up(); !errors.Is(err, meta.ErrGivenUp) {
				t.Fatalf("node %d starts again: %v", s.id, err)
			}
		}
		old.Client.Loop().Post(func() {
			old.Client.DeleteInGroup(d.ctx, d.volume, d.volume.Spans[0][0], func(error) {
				d.fail(errors.New("the survivor obeys the other side"))
			})
		})
		d.await("their gateway stops", func() bool { return errors.Is(refused, meta.ErrGivenUp) })
		d.goOn()
	})
}

// The command dies and the survivor loses its power, one step later in each run.
func TestRescueIsInterruptedAtEveryStep(t *testing.T) {
	stride := 3
	if testtag.Long {
		stride = 1
	}
	for at, finished := 1, false; !finished; at += stride {
		rescueOnce(t, small(260+uint64(at)), func(d disaster) {
			d.destroy(2, 3)
			d.runFor(2 * meta.NodeTTL)
			ctx, kill := context.WithCancel(d.ctx)
			defer kill()
			left, store := at, d.Meta.Client()
			step := func() {
				if left--; left == 0 {
					kill()
				}
			}
			store.Inject(func(call meta.Call) meta.Fault {
				if call == meta.CallTxn {
					step()
				}
				return meta.NoFault
			})
			op := d.operator(store, nil)
			await := op.Await
			op.Await = func(start func(func())) { await(start); step() }
			_, err := op.Apply(ctx, []uint32{2, 3})
			if finished = left > 0; finished {
				d.must(err)
			}
			d.nodes[0].crash()
			d.await("the survivor runs", d.nodes[0].running)
			plan, err := d.operator(d.Meta.Client(), nil).Apply(d.ctx, []uint32{2, 3})
			if d.must(err); plan.Era != 1 {
				t.Fatalf("step %d: %v", at, plan)
			}
			d.goOn()
		})
	}
}

func TestRescueIsRefusedWhileTheOthersLive(t *testing.T) {
	rescueScript(t, small(270), func(d disaster) {
		s := rescue.Service{Cluster: d.operator(d.Meta.Client(), nil)}
		refused := func(why string) func(*api.RescuePlan, error) {
			return func(_ *api.RescuePlan, err error) {
				r, _ := meta.GetRescue(d.ctx, d.Meta.Client())
				if err == nil || !strings.Contains(err.Error(), why) || r.Era != 0 {
					t.Fatalf("%v in era %d, want %q", err, r.Era, why)
				}
			}
		}
		refused("all nodes are alive")(s.Plan(d.ctx, nil))
		refused("node 2 is alive")(s.Cluster.Apply(d.ctx, []uint32{2, 3}))
		d.destroy(3)
		refused("still has its majority")(s.Plan(d.ctx, nil))
		d.Net.Isolate("operator", nodeName(2))
		refused("still reaches etcd")(s.Cluster.Apply(d.ctx, []uint32{2, 3}))
		refused("node 2 was not to be given up")(s.Cluster.Apply(d.ctx, []uint32{3}))
		d.goOn()
	})
}

// The nodes live on with empty disks. Their groups have more volumes than fit one answer.
func TestRescueAfterTwoDisksAreLost(t *testing.T) {
	rescueOnce(t, small(280), func(d disaster) {
		want := []string{"demo possibly behind"}
		for i := range wire.MaxSurveyItems + 1 {
			v := d.volume
			v.ID, v.Name = d.uuid(), fmt.Sprintf("v%03d", i)
			want = append(want, v.Name+" possibly behind")
			g := d.seats[0].process
			g.loop.Post(func() { g.client.FenceRescued(d.ctx, v, d.must) }) // only the groups know it
		}
		d.runFor(time.Second)
		d.nodes[0].loop.Pause() // so that nothing is repaired
		for _, s := range d.nodes[1:] {
			disk := s.node.Status().Disks[0].ID
			s.replace()
			d.await("the disk is given up",
				func() bool { return meta.RemoveDisk(d.ctx, d.Meta.Client(), disk, true) == nil })
		}
		d.nodes[0].loop.Resume()
		d.rescue(strings.Join(want, ", "))
		d.regrow()
		d.goOn()
	})
}

// The majority is lost at some moment of a change of members.
func TestRescueDuringADrain(t *testing.T) {
	o := small(290)
	o.ColdAfter = time.Hour
	rescueScript(t, o, func(d disaster) {
		d.must(cmp.Or(d.addNode(4).up(), meta.SetDrain(d.ctx, d.Meta.Client(), meta.Storage{Node: 3}, true)))
		d.await("a replica moves", func() bool {
			return slices.ContainsFunc(d.groupsNow(), func(g meta.GroupMeta) bool { return g.Joining() })
		})
		d.runFor(time.Duration(d.World.Rand().Int64N(int64(attachPause))))
		d.destroy([][]block.NodeID{{2, 3}, {2, 3, 4}}[d.opt.Seed%2]...)
		d.rescue("demo possibly behind")
		d.goOn()
		d.regrow(5, 6)
		d.goOn()
	})
}

// The catalog says how far a revert has come, but the survivor has missed that part.
func TestRescueDuringARevert(t *testing.T) {
	o := small(300)
	o.ColdAfter = time.Hour
	rescueOnce(t, o, func(d disaster) {
		k := &cloned{c: d.Cluster, id: d.uuid(), size: 2 * block.ChunkBytes, content: make([]byte, 2*block.ChunkBytes)}
		_, err := meta.CreateVolume(d.ctx, d.Meta.Client(), meta.NewVolume{ID: k.id, Name: "v", SizeBytes: k.size})
		write := func(b byte) {
			for off := int64(0); off < k.size; off += 16 << 10 {
				d.must(k.change(bytes.Repeat([]byte{b}, block.Size), off, false))
			}
		}
		d.must(cmp.Or(err, k.open()))
		write(1)
		d.must(k.snapshot("s"))
		want := bytes.Clone(k.content)
		write(2)
		d.must(k.close())
		d.runFor(2 * pace.CheckpointAge)
		d.nodes[0].loop.Pause()
		d.await("the revert is under way", func() bool {
			step, _, _ := k.revertStep("v@s")
			return step.DoneBytes > 0 && step.DoneBytes < step.SizeBytes
		})
		d.destroy(2, 3)
		d.nodes[0].crash()
		d.runFor(2 * meta.NodeTTL)
		_, err = d.operator(d.Meta.Client(), nil).Apply(d.ctx, []uint32{2, 3})
		d.must(err)
		_, err = k.revert("v@s", want, func() error { return nil })
		d.must(cmp.Or(err, k.readAll()))
	})
}
