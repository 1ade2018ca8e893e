package control

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cache"
	"firn.io/firn/cluster"
	"firn.io/firn/cluster/coordinator"
	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/index/memstore"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/transport/inproc"
	"firn.io/firn/control/job"
	"firn.io/firn/control/live"
	"firn.io/firn/control/stores"
	"firn.io/firn/gateway"
	"firn.io/firn/gateway/access"
	"firn.io/firn/gateway/peers"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/vfs"
	"firn.io/firn/tier"
)

const (
	// A lab's volume has one block of data at each of labBlocks places, and each message takes labLatency. So
	// little data makes a job take several steps.
	labBlocks  = 72
	labStride  = 128 << 10
	labLatency = 10 * time.Millisecond
	labCache   = 32 << 20
)

// lab is a cluster of production code in virtual time. Its catalog, disk, network and object store are in memory.
// Its gateways serve no gRPC, so only one of them may be alive at a time.
type lab struct {
	*testing.T
	id      block.ClusterID
	mem     *meta.Mem
	fabric  *inproc.Fabric
	first   *inproc.Network // of node 1
	latency atomic.Int64
	dead    sync.Map // of *inproc.Network
	// lagging holds pairs of networks. The first sends heartbeats to the second, but no data.
	lagging sync.Map
}

// startCodecs makes the tier create its shared compressors, whose channels must not belong to one synctest bubble.
func startCodecs() error {
	c := &block.ColdChunk{Cluster: block.NewUUID(), Volume: block.NewUUID(), Version: 1, Data: labBlock(1, 0),
		Runs: []block.ColdRun{{Count: 1, Generation: 1, Written: 1}}}
	c.CRCs = block.AppendCRCs(nil, c.Data)
	object, _, err := tier.Encode(c)
	if err == nil {
		_, err = tier.Decode(object)
	}
	return err
}

func inLab(t *testing.T, test func(*lab)) {
	if err := startCodecs(); err != nil {
		t.Fatal(err)
	}
	synctest.Test(t, func(t *testing.T) {
		l := &lab{T: t, id: block.NewUUID()}
		l.mem, l.fabric = meta.NewMem(l), inproc.NewFabric(l)
		l.latency.Store(int64(labLatency))
		l.first = l.startNode(1)
		test(l)
	})
}

// Now implements clock.Clock.
func (*lab) Now() clock.Instant { return clock.Instant(time.Now().UnixNano()) }

// Connect implements inproc.Carrier.
func (l *lab) Connect(from, _ *inproc.Network, _ inproc.Resets) inproc.Route {
	return &labRoute{lab: l, from: from}
}

// labRoute delays requests, and keeps their order. It loses those of a dead gateway.
type labRoute struct {
	lab   *lab
	from  *inproc.Network
	queue []func() // used on the node's loop
}

func (r *labRoute) Carry(to *inproc.Network, class transport.Class, _ int, _ bool, deliver, drop func()) {
	_, lags := r.lab.lagging.Load([2]*inproc.Network{r.from, to})
	switch _, dead := r.lab.dead.Load(r.from); {
	case dead || lags && class == transport.Data:
		drop()
	case to == r.from:
		to.Loop().Post(deliver)
	default:
		to.Loop().Post(func() {
			r.queue = append(r.queue, deliver)
			to.Loop().After(time.Duration(r.lab.latency.Load()), func() {
				first := r.queue[0]
				r.queue = r.queue[1:]
				first()
			})
		})
	}
}

func (l *lab) ok(_ any, err error) {
	if l.Helper(); err != nil {
		l.Fatal(err)
	}
}

func (l *lab) until(what string, holds func() bool) {
	l.Helper()
	for end := time.Now().Add(5 * time.Minute); !holds(); time.Sleep(100 * time.Millisecond) {
		if time.Now().After(end) {
			l.Fatal("waited in vain for ", what)
		}
	}
}

func (l *lab) newLoop() *loop.System {
	on := loop.NewSystem(l, loop.DefaultLimits)
	l.Cleanup(on.Stop)
	return on
}

func (l *lab) network(on loop.Loop, id block.NodeID) *inproc.Network {
	return l.fabric.Network("", on,
		transport.Identity{Hello: transport.Hello{Cluster: l.id, Node: id, Session: rand.Uint64()}})
}

// startNode starts the next node. The first one is the coordinator.
func (l *lab) startNode(id block.NodeID) *inproc.Network {
	ctx, on, store, disk := l.Context(), l.newLoop(), l.mem.Client(), vfs.NewSim(4<<30)
	log := slog.New(slog.DiscardHandler)
	l.ok(nil, disk.MkdirAll("/disk"))
	network := l.network(on, id)
	n, err := node.Open(ctx, node.Config{Loop: on,
		ID: id, Cluster: l.id, Listen: fmt.Sprint("node", id), Boot: "boot", Incarnation: 1, Log: log,
		FS: disk, Disks: []node.DiskConfig{{Dir: "/disk", CapacityBytes: 1 << 30}}, Meta: store,
		OpenStore: func(string, *vfs.Reserve) (index.Store, error) { return memstore.New(), nil },
		Network:   network,
		DiskLoop:  func() loop.Loop { return on.Lane(loop.DefaultLimits) },
		NewDiskID: func() block.DiskID { return block.NewUUID() },
		Pace:      node.Pace{SegmentBytes: 4 << 20},
		Cold:      tier.New(tier.NewMemory(rand.New(rand.NewPCG(1, 1))), l.id, block.NewUUID),
		ColdAfter: 24 * time.Hour,
		Date:      func() int64 { return time.Now().UnixMilli() },
	})
	l.ok(n, err)
	on.Call(func() { err = n.Start() })
	l.ok(n, err)
	on.Call(func() {
		if id > 1 {
			return
		}
		l.mem.Drive(on)
		client := cluster.New(cluster.Config{Loop: on, Store: store, Network: l.network(on, 0),
			Cluster: l.id, Log: log})
		client.Start(ctx)
		coordinator.New(coordinator.Config{Loop: on, Store: store, Node: 1, Deleter: client, Log: log}).Start(ctx)
	})
	l.until("the node", func() bool { live, _ := meta.ListLive(ctx, store); return len(live) == int(id) })
	return network
}

// labGateway is a gateway that can be killed at a chosen moment.
type labGateway struct {
	*Server
	lab       *lab
	admin     adminAPI
	snapshots snapshotAPI
	memory    *cache.Memory
	network   *inproc.Network
	// life ends with kill, after which the gateway reaches neither the catalog nor the node.
	life context.Context
	kill func()
	// stepFuse counts down before and after each step of a job, and txnFuse around each transaction. The gateway
	// dies when one of them reaches 0.
	stepFuse, txnFuse atomic.Int64
	// unreadable holds the keys of the catalog for which Get fails.
	unreadable sync.Map
}

func (g *labGateway) burn(fuse *atomic.Int64) {
	if fuse.Add(-1) == 0 {
		g.kill()
	}
}

func (g *labGateway) died() bool { return g.life.Err() != nil }

// labLinks is what a labGateway is connected to.
type labLinks struct {
	*peers.Others
	meta.Store
	g *labGateway
}

func (k labLinks) Txn(ctx context.Context, t meta.Txn) (meta.TxnResult, error) {
	k.g.burn(&k.g.txnFuse)
	defer k.g.burn(&k.g.txnFuse)
	return k.Store.Txn(ctx, t)
}

func (k labLinks) Get(ctx context.Context, key string) (meta.KV, error) {
	if _, fails := k.g.unreadable.Load(key); fails {
		return meta.KV{}, block.Errorf(block.Unavailable, "etcd is away")
	}
	return k.Store.Get(ctx, key)
}

func (k labLinks) Owner(id block.VolumeID) string { return k.g.catalog.client.OtherOwner(id) }

func (k labLinks) End(ctx context.Context, id block.VolumeID, r gateway.Release) error {
	return k.g.gate.End(ctx, id, r)
}

func (labLinks) Stats() *api.CacheStats {
	return &api.CacheStats{MemoryBytes: labCache, RoomBytes: labCache}
}
func (labLinks) Trouble() error           { return nil }
func (k labLinks) Drop(id block.VolumeID) { k.g.memory.Drop(id) }

func (k labLinks) Sample(layers []block.VolumeID, from, to uint64) (memory, ssd int64) {
	return k.g.memory.Sample(layers, from, to)
}

// startGateway starts a gateway, once the lease of the previous one has ended.
func (l *lab) startGateway(id string) *labGateway {
	store, on, log := l.mem.Client(), l.newLoop(), slog.New(slog.DiscardHandler)
	life, end := context.WithCancel(l.Context())
	registered := func() bool { all, _ := meta.ListGateways(life, store); return len(all) > 0 }
	l.until("the last gateway's lease to end", func() bool { return !registered() })
	network := l.network(on, 0)
	memory, err := cache.NewMemory(labCache)
	l.ok(nil, err)
	g := &labGateway{lab: l, memory: memory, life: life, network: network,
		kill: func() { l.dead.Store(network, true); store.SetCut(true); end() }}
	links := labLinks{&peers.Others{Self: id, Store: store}, store, g}
	sources := live.NewSources(stores.NewResolver(links).OpenLimited, l)
	l.Cleanup(sources.Close)
	client := cluster.New(cluster.Config{Loop: on, Store: links, Network: network, Cluster: l.id, Log: log,
		OpenSource: sources.View, Gateway: meta.GatewayMeta{ID: id, Incarnation: rand.Uint64()}})
	catalog, caches := NewCatalog(on, links, client), &cache.Cache{Memory: memory, Ahead: cache.NewAhead(labCache / 8)}
	volumes := gateway.New(gateway.Options{Loop: on, Log: log, Others: links,
		Storage: catalog.Storage(func(a *cluster.Attachment) gateway.Cache { return caches.For(on, l, a) })})
	gate := access.New(access.Config{ID: id, Store: links, Gateway: volumes, Others: links.Others,
		Epoch: catalog.Epoch})
	g.Server = New(Config{ID: id, Cluster: l.id, Store: links, Catalog: catalog, Gateway: volumes, Gate: gate,
		Others: links.Others, Sources: sources, Caches: links})
	g.admin, g.snapshots = adminAPI{Server: g.Server}, snapshotAPI{Server: g.Server}
	kinds := g.jobKinds()
	for kind, step := range kinds {
		kinds[kind] = func(ctx context.Context, j *job.Job) (bool, error) {
			g.burn(&g.stepFuse)
			defer g.burn(&g.stepFuse)
			return step(ctx, j)
		}
	}
	g.jobs = job.NewRunner(job.Config{Log: log, Gateway: id, Store: links, Clock: l, Kinds: kinds})
	ticking, stop := context.WithCancel(context.Background()) // what a dead gateway has begun must still time out
	l.Cleanup(stop)
	on.Call(func() { client.Start(ticking) })
	client.FollowOwners(volumes.OwnerChanged)
	l.until("the gateway", registered)
	var running sync.WaitGroup
	running.Go(func() { g.runJobs(life) })
	l.Cleanup(func() {
		running.Wait()
		gate.Close()
		_ = volumes.Close(life) // a dead gateway cannot detach
	})
	return g
}

// eachBlock calls fn at once for all places where a lab's volume has data.
func (g *labGateway) eachBlock(name string, fn func(h *gateway.Handle, off int64) error) {
	g.lab.Helper()
	h, err := g.gateway.Open(g.life, name)
	g.lab.ok(nil, err)
	defer h.Release()
	var places []int64
	for i := range int64(labBlocks) {
		places = append(places, i*labStride)
	}
	g.lab.ok(nil, tryTogether(places, func(off int64) error { return fn(h, off) }))
}

func labBlock(pattern byte, off int64) []byte {
	return bytes.Repeat([]byte{pattern, byte(off / labStride)}, block.Size/2)
}

func (g *labGateway) write(name string, pattern byte) {
	g.lab.Helper()
	g.eachBlock(name, func(h *gateway.Handle, off int64) error {
		return h.WriteAt(g.life, labBlock(pattern, off), off, 0)
	})
}

func (g *labGateway) wantData(name string, pattern byte) {
	g.lab.Helper()
	g.eachBlock(name, func(h *gateway.Handle, off int64) error {
		p := make([]byte, block.Size)
		if err := h.ReadAt(g.life, p, off); err != nil || bytes.Equal(p, labBlock(pattern, off)) {
			return err
		}
		return block.Errorf(block.Corrupt, "%s has %v at %d, and not %d", name, p[:2], off, pattern)
	})
}

// populate creates the volume v with pattern 2, its snapshot v@s with pattern 1, and the clone c of that.
func (g *labGateway) populate() *labGateway {
	g.lab.ok(g.admin.CreateVolume(g.life, &api.CreateVolumeRequest{Name: "v", SizeBytes: labBlocks * labStride}))
	g.write("v", 1)
	g.lab.ok(g.snapshots.CreateSnapshot(g.life, &api.CreateSnapshotRequest{Name: "v@s"}))
	g.write("v", 2)
	g.lab.ok(g.snapshots.CloneSnapshot(g.life, &api.CloneSnapshotRequest{Name: "v@s", Volume: "c"}))
	return g
}

func (g *labGateway) show(name string) *api.Volume {
	g.lab.Helper()
	v, err := g.admin.ShowVolume(g.life, &api.ShowVolumeRequest{Name: name})
	g.lab.ok(v, err)
	return v
}

func (g *labGateway) startJob(kind, name string) (*api.Job, error) {
	return jobsAPI{Server: g.Server}.StartJob(g.life, &api.StartJobRequest{Kind: kind, Name: name})
}

// awaitJobs waits until no job runs or the gateway has died, and returns the newest job, if there is one.
func (g *labGateway) awaitJobs() (last *api.Job) {
	g.lab.Helper()
	g.lab.until("the jobs to end", func() bool {
		jobs, _ := g.jobs.List(g.life) // fails once the gateway is dead
		last = nil
		for _, last = range jobs {
			if last.State == api.JobRunning {
				return false
			}
		}
		return true
	})
	return last
}
