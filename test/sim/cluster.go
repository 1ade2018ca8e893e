// Package sim runs a whole cluster in one goroutine and in virtual time. Storage nodes,
// coordinators and gateways run their production code over a simulated network, simulated disks
// and a metadata server in memory. One seed determines what fails, when, and for how long. The same
// seed repeats the same run, event by event.
//
//	cluster, disk, gateway   machines, which survive crashes, and the processes on them
//	faults                   the faults
//	workload, resize, churn  what clients do, and the checks of the results
//	family, cloned, actor    clones, reverts, flattening and the trash, beside the load
//	cache                    what gateways answer from memory
//	linear, compare          further checks, beside the exact history of test/stamp
//
//	go test ./test/sim -run TestSeed -seed 17     replays one seed
//	FIRN_SIM_SEEDS=500 go test ./test/sim         runs many
package sim

import (
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"hash"
	"hash/fnv"
	"io"
	"log/slog"
	"time"

	"firn.io/firn/cache"
	"firn.io/firn/cluster"
	"firn.io/firn/cluster/coordinator"
	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node"
	"firn.io/firn/cluster/transport"
	simnet "firn.io/firn/cluster/transport/sim"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/ring"
	"firn.io/firn/internal/vfs"
)

// Options configures a run.
type Options struct {
	// BeginsDegraded kills the last node just before the volume is created.
	BeginsDegraded bool
	Seed           uint64
	Nodes          int
	// Replicas is the number of replicas of the volume; 0 means one on each node. Disks is the number of
	// disks per node; 0 means one.
	Replicas, Disks int
	// Devices puts two of three disks on raw devices.
	Devices bool
	// VolumeBytes is the size of the volume under load.
	VolumeBytes int64
	// Writers is the number of operations in flight.
	Writers int
	// Gateways is the number of gateways; 0 means two.
	Gateways int
	// TwoLoops gives each gateway a second loop, for other volumes and for snapshots. The two loops share
	// the cache.
	TwoLoops bool
	// GiveUp makes some callers stop waiting for their changes.
	GiveUp bool
	// Pause is the interval at which operations in flight are topped up; 0 means fillPause.
	Pause time.Duration
	// Duration is how long faults are injected, in virtual time.
	Duration time.Duration
	// Plain is for scripted tests: it turns off random faults, resizes, churn, snapshots and clones, leaving
	// only the load. DiskBytes, if set, is the size of the disks. SlowMerges is a factor by which checkpoints
	// are slowed down.
	Plain      bool
	DiskBytes  int64
	SlowMerges int
	// ColdAfter is an option of the nodes; 0 means coldAfter.
	ColdAfter time.Duration
	// QuietOps and QuietFor are options of the nodes. By default, nodes gather scattered blocks even
	// while clients are busy.
	QuietOps int
	QuietFor time.Duration
	// AbsentAfter, ReplaceAfter and UnusedAfter are options of the coordinator; 0 means its default.
	AbsentAfter, ReplaceAfter, UnusedAfter time.Duration
	// MeasureEvery is an option of the coordinator. If it is 0, no replica moves to even out the disks.
	MeasureEvery time.Duration
	// Log receives the logs of the nodes; nil discards them.
	Log io.Writer

	// adjust, if set, changes the configuration of a node at each start.
	adjust func(*node.Config)
}

// Cluster is a simulated cluster.
type Cluster struct {
	World *loop.World
	Net   *simnet.Net
	Meta  *meta.Mem

	opt       Options
	ctx       context.Context
	id        block.ClusterID
	diskBytes int64
	nodes     []*storage
	seats     []*seat
	memories  []*cache.Memory // of all gateway processes
	aheads    []*cache.Ahead
	volume    meta.VolumeMeta // the volume under load
	start     clock.Instant

	// victim is the only node whose disk may lose data that it has synced.
	victim   *storage
	restored bool // the metadata were restored from a backup
	slowMeta bool // gateways' calls to the metadata store are slow
	bucket   *bucket
	actor    *actor // nil in scripted tests

	work    Work
	failure error
	events  uint64
	trace   hash.Hash64
}

// storage is one node: the machine, which survives crashes, and its process.
type storage struct {
	c     *Cluster
	id    block.NodeID
	fs    *vfs.Sim
	disks []*simDisk
	diskFaults

	loop  *loop.Sim // nil while the process is down
	node  *node.Node
	clock float64 // rate of the machine's clock
	// broken means that the disk is gone and no process can start.
	broken  bool
	rotten  bool  // bytes on the disk were inverted
	givenUp error // why the process was told to stop
}

func newCluster(opt Options) *Cluster {
	w := loop.NewWorld(opt.Seed)
	c := &Cluster{World: w, Net: simnet.New(w), opt: opt, ctx: context.Background(), start: w.Now(),
		trace: fnv.New64a()}
	c.id = c.uuid()
	c.bucket = newBucket(c)
	c.diskBytes = largeDisk
	if w.Rand().IntN(3) == 0 {
		c.diskBytes = smallDisk
	}
	c.diskBytes = cmp.Or(opt.DiskBytes, c.diskBytes)
	server := w.NewLoop(nil)
	c.Meta = meta.NewMem(server)
	server.Post(func() { c.Meta.Drive(server) })
	return c
}

// uuid returns a random id that the seed determines.
func (c *Cluster) uuid() (u [16]byte) {
	binary.LittleEndian.PutUint64(u[:], c.World.Rand().Uint64())
	binary.LittleEndian.PutUint64(u[8:], c.World.Rand().Uint64())
	return block.MarkUUID(u)
}

func (c *Cluster) since(t clock.Instant) time.Duration { return t.Sub(c.start) }

func (c *Cluster) logf(format string, args ...any) {
	if c.opt.Log != nil {
		fmt.Fprintf(c.opt.Log, "%12v  %s\n", c.since(c.World.Now()), fmt.Sprintf(format, args...))
	}
}

// log returns a logger for Firn's code that logs the virtual time.
func (c *Cluster) log() *slog.Logger {
	if c.opt.Log == nil {
		return slog.New(slog.DiscardHandler)
	}
	return slog.New(slog.NewTextHandler(c.opt.Log,
		&slog.HandlerOptions{ReplaceAttr: func(_ []string, a slog.Attr) slog.Attr {
			if a.Key == slog.TimeKey {
				return slog.Duration(a.Key, c.since(c.World.Now()))
			}
			return a
		}}))
}

// step runs one event and adds its time to the trace.
func (c *Cluster) step() bool {
	if !c.World.Step() {
		return false
	}
	c.events++
	var b [8]byte
	binary.LittleEndian.PutUint64(b[:], uint64(c.World.Now()))
	c.trace.Write(b[:])
	c.actor.poll()
	return true
}

// runFor runs the next d of virtual time.
func (c *Cluster) runFor(d time.Duration) { c.runUntil(d, func() bool { return false }) }

// runUntil runs events until cond returns true or limit has passed. It returns the last result of
// cond.
func (c *Cluster) runUntil(limit time.Duration, cond func() bool) bool {
	over := false
	c.World.At(c.World.Now().Add(limit), func() { over = true })
	if a := c.actor; a != nil && a.running {
		a.wait(func() bool { return over || cond() })
		return cond()
	}
	for !over && c.failure == nil && !cond() && c.step() {
	}
	return cond()
}

func nodeName(id block.NodeID) string { return fmt.Sprintf("node%d", id) }

func (c *Cluster) addNode(id block.NodeID) *storage {
	s := &storage{c: c, id: id, clock: 1}
	s.newDisks()
	c.nodes = append(c.nodes, s)
	return s
}

// pace scales the nodes' background work to a 64 MiB disk, so that all of it happens even in a short run.
var pace = node.Pace{
	SegmentBytes:      2 << 20,
	LogBytes:          6 << 20,
	CheckpointUpdates: 4000,
	CheckpointAge:     time.Second,
	ColdGrace:         300 * time.Millisecond,
	ColdYoungest:      2 * time.Second,
	DefragPieces:      3,
	ScrubTime:         5 * time.Second,
	Maintenance:       100 * time.Millisecond,
}

// up starts the process of a node.
func (s *storage) up() error {
	c := s.c
	s.diskFaults = diskFaults{}
	s.fs.SetRule(s.diskRule)
	s.fs.SetReadRule(s.readRule)
	s.loop = c.World.NewLoop(s.latency)
	s.loop.SetClock(s.clock, c.bootClock(s.loop))
	me := nodeName(s.id)
	pace := pace
	pace.QuietOps, pace.QuietFor = cmp.Or(c.opt.QuietOps, 1<<30), cmp.Or(c.opt.QuietFor, pace.Maintenance)
	incarnation := c.World.Rand().Uint64()
	cfg := node.Config{
		ID:          s.id,
		Cluster:     c.id,
		Listen:      me,
		Boot:        me,
		FS:          s.openFS(),
		Meta:        c.Meta.Client(),
		Loop:        s.loop,
		Incarnation: incarnation,
		OpenStore:   func(dir string, _ *vfs.Reserve) (index.Store, error) { return s.openStore(dir) },
		Network: c.Net.Network(me, s.loop, transport.Identity{Hello: transport.Hello{
			Cluster: c.id, Node: s.id, Session: incarnation}}),
		NewDiskID: func() block.DiskID { return c.uuid() },
		GivenUp:   func(err error) { s.givenUp = err },
		Pace:      pace,
		Cold:      c.bucket,
		ColdAfter: cmp.Or(c.opt.ColdAfter, coldAfter),
		Date:      func() int64 { return int64(c.since(c.World.Now()) / time.Millisecond) },
		Log:       c.log().With("node", s.id),
	}
	// Small disks have journals too, and one start in four converts them back.
	cfg.Index = index.Options{JournalSegments: 1, NoJournal: incarnation%4 == 0}
	if incarnation%5 != 0 {
		cfg.Ring = ring.NewSim(incarnation)
	}
	var loops []loop.Loop // of the disks, in order
	for _, d := range s.disks {
		d.hangs = 0
		if !d.away {
			cfg.Disks = append(cfg.Disks, node.DiskConfig{Dir: d.dir, CapacityBytes: c.diskBytes})
			loops = append(loops, diskLoop{s.loop, d, c.World})
		}
	}
	cfg.DiskLoop = func() (l loop.Loop) {
		l, loops = loops[0], loops[1:]
		return l
	}
	if c.opt.Seed/2%2 == 1 { // work passes between loops, as if each disk had its own
		cfg.Wire = s.loop
	}
	if c.opt.adjust != nil {
		c.opt.adjust(&cfg)
	}
	n, err := node.Open(c.ctx, cfg)
	if err != nil {
		return fmt.Errorf("%s: %w", me, err)
	}
	s.node = n
	s.loop.Post(func() {
		if err := n.Start(); err != nil {
			panic(fmt.Sprintf("%s: %v", me, err)) // nothing else uses its address
		}
		s.coordinate()
	})
	return nil
}

// crash ends the process and cuts the machine's power at once. The node restarts after a while.
func (s *storage) crash() {
	c := s.c
	c.logf("%s crashes", nodeName(s.id))
	s.kill()
	s.crashDisk()
	s.back(50*time.Millisecond + time.Duration(c.World.Rand().Int64N(int64(3*time.Second))))
}

// kill ends only the process. The machine keeps its power.
func (s *storage) kill() {
	s.c.work.add(s.node)
	s.loop.Kill()
	s.loop, s.node = nil, nil
	s.c.Net.Crash(nodeName(s.id))
	s.c.Net.Crash(coordinatorName(s.id))
}

// back restarts the process after a while.
func (s *storage) back(after time.Duration) {
	c := s.c
	c.World.At(c.World.Now().Add(after), func() {
		if s.broken || s.running() {
			return
		}
		c.logf("%s comes back", nodeName(s.id))
		switch err := s.up(); {
		case err != nil && s == c.victim:
			// The operator replaces the disk.
			c.logf("%v", err)
			s.replace()
		case err != nil:
			c.fail(err)
		}
	})
}

// restart stops the process in an orderly way, so that it hands over its leaderships, and starts it
// again.
func (s *storage) restart() {
	c, l := s.c, s.loop
	c.logf("%s restarts", nodeName(s.id))
	l.Post(func() {
		s.node.Stop(func(error) {
			c.World.At(c.World.Now(), func() {
				if s.loop == l {
					s.kill()
					s.crashDisk()
					s.back(100 * time.Millisecond)
				}
			})
		})
	})
}

func (s *storage) running() bool { return s.node != nil }

func coordinatorName(id block.NodeID) string { return nodeName(id) + "/coordinator" }

// coordinate runs a coordinator candidate on the node's machine. As in production, the coordinator uses a
// cluster client to send deletions to the groups.
func (s *storage) coordinate() {
	c := s.c
	log := c.log().With("node", s.id)
	client := cluster.New(cluster.Config{Loop: s.loop, Store: c.Meta.Client(), Cluster: c.id, Log: log,
		Network: c.Net.Network(coordinatorName(s.id), s.loop,
			transport.Identity{Hello: transport.Hello{Cluster: c.id, Session: c.World.Rand().Uint64()}})})
	client.Start(c.ctx)
	config := coordinator.Config{Loop: s.loop, Store: c.Meta.Client(), Node: s.id, Deleter: client, Director: client,
		AbsentAfter: c.opt.AbsentAfter, ReplaceAfter: c.opt.ReplaceAfter,
		UnusedAfter: c.opt.UnusedAfter, MeasureEvery: c.opt.MeasureEvery, Log: log}
	if c.opt.MeasureEvery > 0 {
		config.Gauge = client
	}
	coordinator.New(config).Start(c.ctx)
}

// fail records the first failure, which ends the run.
func (c *Cluster) fail(err error) {
	if c.failure == nil {
		c.failure = err
		c.logf("FAILED: %v", err)
	}
}
