package sim

import (
	"cmp"
	"crypto/rand"
	"fmt"
	"io"
	"maps"
	randv2 "math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"firn.io/firn/cache"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node"
	"firn.io/firn/internal/block"
	"firn.io/firn/test/stamp"
)

const (
	attachPause = 200 * time.Millisecond
	// fillPause limits the operations per second, and so the real time that one seed takes.
	fillPause = 3 * time.Millisecond
)

// Report is the result of a run.
type Report struct {
	Seed uint64
	// Trace is a hash of the times of all events and the results of all operations. Equal seeds
	// have equal traces.
	Trace  uint64
	Events uint64
	// Virtual is the duration of the run in virtual time.
	Virtual time.Duration
	// Recovery is the time from the end of all faults until every operation in flight was answered.
	// Stall is the longest time that an operation took.
	Recovery, Stall time.Duration
	Faults          map[string]int
	Operations      uint64
	Failed          uint64 // operations that failed for a reason that faults excuse
	Acked, Unknown  uint64
	Checked         uint64 // sectors checked
	Ordered         int    // operations for which porcupine found a valid order
	Digests         int    // comparisons of replicas at equal applied indexes
	Cache           cache.Stats
	Ahead           uint64 // reads that readahead answered
	Read            int64  // blocks read at the end, of all replicas
	Live, Readable  int64  // blocks at the end, over all nodes
	// Resizes counts size changes, Deleted counts deleted volumes, and Repeated counts batches of
	// requests that the network delivered again.
	Resizes, Deleted, Repeated int
	// Snapshots counts the snapshots taken, Removed the snapshots removed, and ReadSnapshots how often a
	// snapshot was read and checked.
	Snapshots, Removed, ReadSnapshots int
	Family                            FamilyCounts
	// Replaced is the number of replacement replicas that the coordinator ordered.
	Replaced int
	// Ended is the number of groups that were removed because no volume used them.
	Ended int
	Work  Work
	// Survivors is true if the final check passed: all data was read back after all nodes lost power and one of
	// them stayed down.
	Survivors bool
}

// Work counts the background work of all nodes, across restarts.
type Work struct {
	Checkpoints uint64
	Moved       uint64 // runs of blocks that collection moved
	Gathered    uint64 // scattered blocks that were copied to one place
	Copies      uint64 // replicas filled from the state of another one
	Reaped      uint64
	Removed     uint64 // replaced replicas that were removed
	Reconciled  uint64 // groups and volumes that were restored in the metadata store
	Uploaded    uint64 // chunks that became cold
	Fetched     uint64 // reads of cold objects
	Deleted     uint64 // objects deleted
	Recalled    uint64 // bytes that were moved back from objects
}

// add adds the counters of a node whose process is about to end.
func (w *Work) add(n *node.Node) {
	c := n.Status().Counters
	w.Checkpoints += c.Checkpoints
	w.Moved += c.Moved
	w.Gathered += c.Defragmented
	w.Copies += c.CopiesDone
	w.Reaped += c.Reaped
	w.Removed += c.Removed
	w.Reconciled += c.Reconciled
	w.Uploaded += c.Uploaded
	w.Fetched += c.Fetched
	w.Recalled += c.Recalled
	w.Deleted += c.Deleted
}

// counted lists how often each fault happened.
func counted(faults map[string]int) string {
	var out []string
	for _, what := range slices.Sorted(maps.Keys(faults)) {
		out = append(out, fmt.Sprintf("%d %s", faults[what], what))
	}
	return strings.Join(out, ", ")
}

func (r Report) String() string {
	return fmt.Sprintf("seed %d: %d events in %v of virtual time, trace %016x\n"+
		"  faults: %s\n"+
		"  %d operations, %d of them failed, %d writes acknowledged, %d of unknown outcome, %d sectors judged, %d operations ordered, %d digests compared\n"+
		"  %d reads answered from memory at once, %d on the loop, %d by SSDs, %d by the cluster or, %d of them, by readahead\n"+
		"  %d resizes, %d volumes deleted, %d batches repeated, %d replicas ordered anew, %d groups removed; longest stall %v; after the faults all operations were answered within %v\n"+
		"  %d snapshots taken, %d removed, %d read\n"+
		"  beside the load: %+v\n"+
		"  %d checkpoints, %d runs of blocks moved, %d blocks gathered, %d copies of replicas, %d runs of the reaper, %d replaced replicas removed, %d groups and volumes told to the metadata store\n"+
		"  %d chunks became cold, %d reads of objects, %d objects deleted, %d blocks came back\n"+
		"  %d blocks live, %d readable, %d read on each replica; all read again without a minority: %v",
		r.Seed, r.Events, r.Virtual, r.Trace, counted(r.Faults), r.Operations, r.Failed, r.Acked, r.Unknown, r.Checked,
		r.Ordered, r.Digests, r.Cache.Lent, r.Cache.Copied, r.Cache.SSD, r.Cache.Missed, r.Ahead,
		r.Resizes, r.Deleted, r.Repeated, r.Replaced, r.Ended, r.Stall, r.Recovery,
		r.Snapshots, r.Removed, r.ReadSnapshots, r.Family,
		r.Work.Checkpoints, r.Work.Moved, r.Work.Gathered, r.Work.Copies, r.Work.Reaped, r.Work.Removed,
		r.Work.Reconciled,
		r.Work.Uploaded, r.Work.Fetched, r.Work.Deleted, r.Work.Recalled/block.Size, r.Live, r.Readable, r.Read,
		r.Survivors)
}

// entropy guards crypto/rand.Reader. A run replaces the Reader with a seeded source, because the Raft library
// draws its election timeouts from it. The Reader is global, so each run holds this mutex throughout.
var entropy sync.Mutex

type seeded struct{ *randv2.ChaCha8 }

func holdEntropy(seed uint64) (release func()) {
	entropy.Lock()
	was := rand.Reader
	var key [32]byte
	for i := range 8 {
		key[i] = byte(seed >> (8 * i))
	}
	rand.Reader = io.Reader(seeded{randv2.NewChaCha8(key)})
	return func() {
		rand.Reader = was
		entropy.Unlock()
	}
}

// Limits of a run, in virtual time.
const (
	readyLimit    = 30 * time.Second
	recoveryLimit = 60 * time.Second
	settleLimit   = 60 * time.Second
)

// Run runs one seed to the end.
func Run(opt Options) (Report, error) {
	defer holdEntropy(opt.Seed)()
	c := newCluster(opt)
	r := Report{Seed: opt.Seed, Faults: map[string]int{}}
	err := c.run(&r)
	if c.failure != nil {
		err = c.failure // err is only a consequence of this failure
	}
	r.Events, r.Virtual = c.events, c.since(c.World.Now())
	return r, err
}

func (c *Cluster) run(r *Report) error {
	load, err := c.boot()
	if err != nil {
		return err
	}
	w := load.w
	f := &faults{c: c, counts: r.Faults}
	z, h, sn := &resizer{c: c, w: w}, &churner{c: c}, &snapper{c: c, w: w}
	fam := &family{c: c, counts: &r.Family}
	defer func() {
		c.actor.stop()
		r.Operations, r.Failed, r.Stall = w.ended, w.failed, w.stall
		r.Acked, r.Unknown, r.Checked = w.history.Counts()
		r.Trace = c.trace.Sum64() ^ w.trace.h
		for _, s := range c.nodes {
			s.ifUp(func() { c.work.add(s.node) })
		}
		r.Work, r.Cache, r.Ahead = c.work, c.cached(), c.readAhead()
		r.Snapshots, r.Removed, r.ReadSnapshots = sn.taken, sn.removed, sn.read
		r.Resizes, r.Deleted, r.Repeated = z.done, h.deleted, c.Net.Repeated()
		for _, g := range c.groupsNow() {
			r.Replaced += max(0, int(g.LastReplica)-len(g.Replicas))
		}
		if kv, err := c.Meta.Client().Get(c.ctx, meta.GroupCounterKey); err == nil {
			made, _ := meta.DecodeCounter(kv)
			r.Ended = int(made) - len(c.groupsNow())
		}
	}()
	if !c.opt.Plain {
		f.begin()
		z.later()
		h.poll()
		sn.later()
		c.act(fam.run)
	}
	end := c.World.Now().Add(c.opt.Duration)
	c.runUntil(c.opt.Duration, func() bool {
		return cmp.Or(w.fault, h.fault, sn.ended()) != nil || c.World.Now() >= end
	})

	f.heal()
	healed := c.World.Now()
	load.stop()
	z.stopped, h.stopped, sn.stopped, fam.stopped = true, true, true, true
	answered := func() bool {
		return w.fault != nil || c.attached() != nil && len(w.inFlight) == 0 && h.step == churnCreate
	}
	if !c.runUntil(recoveryLimit, answered) {
		return fmt.Errorf("progress: %v after all faults ended, %d operations have no answer (volume attached: %v, the churn's step: %d)\n%s",
			recoveryLimit, len(w.inFlight), c.attached() != nil, h.step, c.state())
	}
	r.Recovery = c.World.Now().Sub(healed)
	if err := cmp.Or(w.fault, h.fault, sn.ended(), c.verify(w), sn.check(), fam.check()); err != nil {
		return err
	}
	if err := c.compare(r); err != nil {
		return err
	}
	if err := cmp.Or(c.finale(w), sn.check(), fam.check()); err != nil {
		return err
	}
	r.Survivors = true
	r.Ordered, err = w.linear.check(largestVolume / stamp.SectorBytes)
	return err
}

// boot starts all processes, creates the volume and starts the load on it.
func (c *Cluster) boot() (*load, error) {
	for i := range c.opt.Nodes {
		if err := c.addNode(block.NodeID(i + 1)).up(); err != nil {
			return nil, err
		}
	}
	c.victim = c.nodes[c.World.Rand().IntN(len(c.nodes))]
	if c.opt.BeginsDegraded {
		c.runFor(time.Second) // it registers
		last := c.nodes[len(c.nodes)-1]
		last.kill()
		last.crashDisk()
	}
	if err := c.createVolume(); err != nil {
		return nil, err
	}
	l := &load{c: c, w: newWorkload(c, c.volume.ID)}
	for i := range cmp.Or(c.opt.Gateways, 2) {
		s := c.addSeat(fmt.Sprintf("gateway%d", i+1), l.up, l.w.abandon, l.w.inFlightOf)
		s.patient = i == 2
		s.start()
	}
	c.want(c.seats[0])
	if !c.runUntil(readyLimit, func() bool { return c.attached() != nil }) {
		return nil, fmt.Errorf("the volume is not attached within %v", readyLimit)
	}
	return l, nil
}

// verify reads the whole volume through whichever attachment is current.
func (c *Cluster) verify(w *workload) error {
	verified := false
	var by *attachment
	c.runUntil(recoveryLimit, func() bool {
		if a := c.attached(); a != nil && a != by {
			by = a
			a.loop.Post(func() { w.verify(a, func() { verified = !a.over && !a.leaving }) })
		}
		return verified || w.fault != nil
	})
	if w.fault == nil && !verified {
		return fmt.Errorf("progress: the volume cannot be read to its end within %v\n%s", recoveryLimit, c.state())
	}
	return w.fault
}

// finale cuts the power of all nodes, restarts all but one, and reads everything again. Any majority of the
// replicas must be able to serve all acknowledged data.
func (c *Cluster) finale(w *workload) error {
	for _, s := range c.nodes {
		s.broken = s == c.victim
		s.ifUp(s.crash)
	}
	c.logf("the power of all nodes was cut, and %s is lost", nodeName(c.victim.id))
	c.runFor(100 * time.Millisecond)
	return c.verify(w)
}

// createVolume waits for the nodes and creates the volume for the load.
func (c *Cluster) createVolume() (err error) {
	id, store := block.VolumeID(c.uuid()), c.Meta.Client()
	ready := func() bool {
		if c.volume.ID.IsZero() {
			c.volume, err = meta.CreateVolume(c.ctx, store,
				meta.NewVolume{ID: id, Name: "demo", SizeBytes: c.opt.VolumeBytes,
					Replicas: cmp.Or(c.opt.Replicas, c.opt.Nodes)})
			return false
		}
		c.volume, err = meta.GetVolume(c.ctx, store, id)
		return err == nil && c.volume.State == meta.Ready
	}
	for range int(readyLimit / attachPause) {
		if c.runFor(attachPause); ready() {
			return nil
		}
	}
	return fmt.Errorf("the volume is not ready within %v (state %s, %s): %w",
		readyLimit, c.volume.State, c.volume.Waiting, err)
}

// load keeps operations in flight on every attachment. This includes an attachment that has lost
// the volume to another gateway and does not know it.
type load struct {
	c       *Cluster
	w       *workload
	stopped bool
}

// up starts the load on a new attachment.
func (l *load) up(a *attachment) {
	l.w.exported(a)
	l.fill(a)
}

// fill tops up the operations in flight, and repeats this regularly.
func (l *load) fill(a *attachment) {
	if l.stopped || a.over || a.leaving || l.w.fault != nil {
		return
	}
	for n := l.w.inFlightOf(a); n < l.c.opt.Writers; n++ {
		l.w.step(a)
	}
	a.loop.After(cmp.Or(l.c.opt.Pause, fillPause), func() { l.fill(a) })
}

func (l *load) stop() { l.stopped = true }
