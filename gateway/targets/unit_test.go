package targets

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/gateway/access"
	"firn.io/firn/gateway/activity"
	"firn.io/firn/gateway/peers"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
	"firn.io/firn/iscsi"
	"firn.io/firn/iscsi/iscsitest"
	"firn.io/firn/iscsi/scsi"
)

// shelf is a volume in memory that two gateways can attach, one at a time. It takes the place of a
// cluster's groups, and refuses writes under an older epoch.
type shelf struct {
	id     block.VolumeID
	mu     sync.Mutex
	epoch  block.Epoch
	blocks map[int64][]byte
	grown  atomic.Int64 // bytes by which the volume has grown
}

const shelfBytes = 8 << 20

func (s *shelf) geometry() block.Geometry {
	return block.Geometry{Name: "v", ID: s.id, SizeBytes: shelfBytes + s.grown.Load(), LogicalBlockBytes: 512,
		PreferredBytes: block.Size, MaxBytes: block.MaxEntryBytes}
}

// onShelf is an attachment of a shelf: a gateway.Backend.
type onShelf struct {
	*shelf
	owner meta.OwnerMeta
	store meta.Store
	loop  loop.Loop
	ended func(error)
	// hold keeps writes in flight until it is closed.
	hold chan struct{}
}

func (b *onShelf) Geometry() block.Geometry                { return b.geometry() }
func (b *onShelf) Watch(changed func(), ended func(error)) { b.ended = ended }

func (b *onShelf) change(done func(error), f func()) {
	b.loop.Do(loop.Meta, func() {
		if b.hold != nil {
			<-b.hold
		}
	}, func() {
		b.mu.Lock()
		defer b.mu.Unlock()
		if b.epoch != b.owner.Epoch {
			err := block.Errorf(block.Fenced, "epoch %d, the volume has %d", b.owner.Epoch, b.epoch)
			b.loop.Post(func() { b.ended(err) })
			done(err)
			return
		}
		f()
		done(nil)
	})
}

func (b *onShelf) Write(_ context.Context, c block.Chunk, at block.Index, p *payload.Buf, _ []uint32,
	done func(error)) {
	b.change(done, func() {
		first := int64(c)*block.BlocksPerChunk + int64(at)
		for i := 0; i < p.Len(); i += block.Size {
			b.blocks[first+int64(i/block.Size)] = bytes.Clone(p.Bytes()[i : i+block.Size])
		}
		p.Release()
	})
}

func (b *onShelf) Zero(c block.Chunk, at block.Index, count int, done func(error)) {
	b.change(done, func() {
		for i := range count {
			delete(b.blocks, int64(c)*block.BlocksPerChunk+int64(at)+int64(i))
		}
	})
}

func (b *onShelf) Mark(from, to block.Chunk, done func(error)) { b.change(done, func() {}) }

func (b *onShelf) Read(_ context.Context, c block.Chunk, at block.Index, count int, done func([]payload.Piece, error)) {
	b.loop.Post(func() {
		b.mu.Lock()
		var out []payload.Piece
		for i := range count {
			piece := payload.Piece{Bytes: block.Size}
			if p := b.blocks[int64(c)*block.BlocksPerChunk+int64(at)+int64(i)]; p != nil {
				piece.Buf = payload.Copy(p)
			}
			out = append(out, piece)
		}
		b.mu.Unlock()
		done(out, nil)
	})
}

func (b *onShelf) Map(_ context.Context, from, to block.Chunk, done func([]block.Extent, error)) {
	b.loop.Post(func() { done([]block.Extent{{Bytes: int64(to-from) * block.ChunkBytes, State: block.Data}}, nil) })
}

func (b *onShelf) Close(done func(error)) {
	var err error
	b.loop.Do(loop.Meta, func() { err = meta.ReleaseOwner(context.Background(), b.store, b.id, b.owner.Nonce) },
		func() { done(err) })
}

// bench has two gateways in this process, with one store and one volume.
type bench struct {
	*shelf
	mem   *meta.Mem
	sides [2]*side
}

type side struct {
	Config
	targets *Server
	owners  *meta.WatchCache
	lease   meta.LeaseID
	last    *onShelf
	hold    chan struct{}
	refuses atomic.Bool
	cutOff  atomic.Bool
	nbd     departedClient
}

func newBench(t *testing.T) *bench {
	t.Helper()
	b := &bench{shelf: &shelf{id: block.NewUUID(), blocks: map[int64][]byte{}}, mem: meta.NewMem(clock.System{})}
	store := b.mem.Client()
	v := meta.VolumeMeta{V: meta.Format, ID: b.id, Name: "v", SizeBytes: shelfBytes, BlockSize: 512, Replicas: 1,
		State: meta.Ready, Spans: [][]block.GroupID{{1}}}
	if _, err := store.Txn(t.Context(),
		meta.Txn{Then: []meta.Op{meta.Put(meta.VolumeKey(b.id), meta.EncodeVolume(v), 0)}}); err != nil {
		t.Fatal(err)
	}
	for i, id := range []string{"a", "b"} {
		b.sides[i] = b.newSide(t, id)
	}
	return b
}

func (b *bench) newSide(t *testing.T, id string) *side {
	t.Helper()
	s := &side{Config: Config{Log: slog.New(slog.DiscardHandler), ID: id, Store: b.mem.Client(),
		Loop:      loop.NewSystem(clock.System{}, loop.DefaultLimits),
		Automatic: true}}
	t.Cleanup(s.Loop.Stop)
	storage := gateway.Storage{
		Attach: func(ctx context.Context, id block.VolumeID) (gateway.Backend, gateway.Cache, error) {
			a, err := b.attach(ctx, s)
			return a, nil, err
		},
		Find: func(context.Context, string) (block.Geometry, error) { return b.geometry(), nil },
		List: func(context.Context) ([]block.Geometry, error) { return []block.Geometry{b.geometry()}, nil },
	}
	s.Others = &peers.Others{Self: id, Store: s.Store, Creds: insecure.NewCredentials()}
	s.Gateway = gateway.New(gateway.Options{Loop: s.Loop, Storage: storage, DetachAfter: 50 * time.Millisecond,
		Others: around{s.Others, s}})
	s.Gate = access.New(access.Config{ID: id, Store: s.Store, Gateway: s.Gateway, Others: s.Others,
		CutOffFrom: func(block.VolumeID) bool { return s.cutOff.Load() },
		Activity:   activity.New(s.Gateway.Volumes, Protocol)})
	t.Cleanup(s.Gate.Close)
	var err error
	if s.Listener, err = iscsi.Listen(t.Context(), "127.0.0.1:0"); err != nil {
		t.Fatal(err)
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	if s.lease, err = s.Store.Grant(t.Context(), time.Hour); err == nil {
		s.Tag, err = meta.PortTag(t.Context(), s.Store, id)
	}
	if err == nil {
		self := meta.GatewayMeta{ID: id, Incarnation: 1, Addr: l.Addr().String(), Tag: s.Tag,
			ISCSI: s.Listener.Addr().String()}
		err = meta.RegisterGateway(t.Context(), s.Store, self, s.lease)
	}
	if err != nil {
		t.Fatal(err)
	}
	s.owners = meta.NewWatchCache(s.Loop, s.Store, meta.OwnersPrefix, func(kv meta.KV) {
		if id, err := meta.ParseVolumeKey(kv.Key); err == nil {
			s.Gateway.OwnerChanged(id)
		}
	}, nil)
	var stop func(context.Context) error
	s.targets, stop = New(t.Context(), s.Config)
	s.Gate.Register(s.targets)
	s.Gate.Register(&s.nbd)
	s.targets.Accept(func(err error) { t.Error(err) })
	s.Loop.Call(func() { s.owners.Start(t.Context()) })
	server := grpc.NewServer(grpc.ChainUnaryInterceptor(api.KeepKinds, peers.Addressed(id)))
	api.RegisterPeerServer(server, peers.API{Log: s.Log, Self: id, Gateway: s.Gateway,
		Reservations: s.targets.ReloadReservations})
	api.RegisterISCSIAdminServer(server, sessionLister{s: s})
	answering := make(chan error, 1)
	go func() { answering <- server.Serve(l) }()
	t.Cleanup(func() {
		server.Stop()
		if err := <-answering; err != nil && !errors.Is(err, grpc.ErrServerStopped) { // it had not begun yet
			t.Error(err)
		}
		if err := stop(context.Background()); err != nil {
			t.Error(err)
		}
	})
	return s
}

// around is what a side's gateway sees around itself.
type around struct {
	*peers.Others
	s *side
}

func (a around) Owner(id block.VolumeID) string {
	if o, err := meta.DecodeOwner(a.s.owners.Get(meta.OwnerKey(id))); err == nil && o.Gateway != a.s.ID {
		return o.Gateway
	}
	return ""
}

func (a around) End(ctx context.Context, id block.VolumeID, r gateway.Release) error {
	return a.s.Gate.End(ctx, id, r)
}

func (b *bench) attach(ctx context.Context, s *side) (gateway.Backend, error) {
	if s.refuses.Load() {
		return nil, block.Errorf(block.Busy, "another has it")
	}
	got, err := meta.AcquireOwner(ctx, s.Store, b.id,
		meta.OwnerMeta{Gateway: s.ID, Nonce: block.Nonce(daemon.RandomNumber() | 1)}, s.lease)
	if err != nil {
		return nil, err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.epoch = got.Owner.Epoch
	s.last = &onShelf{shelf: b.shelf, owner: got.Owner, store: s.Store, loop: s.Loop, hold: s.hold}
	return s.last, nil
}

func (s *side) enter(t *testing.T) *iscsitest.Device {
	t.Helper()
	c, err := iscsitest.Dial(t.Context(), s.Listener.Addr().String(), "iqn.test:a", iscsi.NamePrefix+"v")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	d, err := iscsitest.NewDevice(t.Context(), c)
	if err != nil {
		t.Fatal(err)
	}
	s.awaitOwners(t)
	return d
}

// awaitOwners waits until the gateway knows who has the volume. Only then can it ask for the volume.
func (s *side) awaitOwners(t *testing.T) {
	t.Helper()
	awaitState(t, func() bool {
		kvs, _, err := s.Store.List(t.Context(), meta.OwnersPrefix)
		return err == nil && (len(kvs) == 0 || s.owners.Get(kvs[0].Key).Modified == kvs[0].Modified)
	})
}

// activate sends SET TARGET PORT GROUPS, and repeats it after unit attentions.
func (s *side) activate(t *testing.T) {
	t.Helper()
	c, err := iscsitest.Dial(t.Context(), s.Listener.Addr().String(), "iqn.test:order", iscsi.NamePrefix+"v")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	s.awaitOwners(t)
	list := make([]byte, 8)
	binary.BigEndian.PutUint16(list[6:], s.Tag)
	for range 4 {
		r, err := c.Do(t.Context(), []byte{0xa4, 0x0a, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0}, list, nil)
		if err != nil {
			t.Fatal(err)
		}
		if r.Status == 0 {
			return
		}
		if len(r.Sense) < 3 || r.Sense[2] != 6 {
			t.Fatalf("SET TARGET PORT GROUPS: status %#x, sense % x", r.Status, r.Sense)
		}
	}
}

// past calls f again as long as it gets unit attentions.
func past(f func() error) (err error) {
	for range 8 {
		if err = f(); err == nil || !bytes.Contains([]byte(err.Error()), []byte("sense 70 00 06")) {
			return err
		}
	}
	return err
}

// TestHandOverDrains checks that the owner finishes the requests in flight before it gives up a
// volume, that its session stays and becomes standby, and that a second order brings the volume
// back.
func TestHandOverDrains(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	b.sides[0].hold = make(chan struct{})
	a := b.sides[0].enter(t)
	data := bytes.Repeat([]byte{7}, block.Size)
	written := make(chan error, 1)
	go func() { written <- a.WriteAt(context.Background(), data, 0, 0) }()
	u := b.sides[0].targets.find(b.id)
	awaitState(t, func() bool {
		use := u.now.Load()
		use.mu.Lock()
		defer use.mu.Unlock()
		return use.inFlight == 1
	})
	other := b.sides[1].enter(t)
	moved := make(chan struct{})
	go func() { b.sides[1].activate(t); close(moved) }()
	awaitState(t, func() bool { return u.now.Load() == nil })
	select {
	case <-moved:
		t.Error("the volume moved while a write was in flight")
	default:
	}
	close(b.sides[0].hold)
	if err := <-written; err != nil {
		t.Errorf("the write in flight: %v", err)
	}
	<-moved
	got := make([]byte, len(data))
	if err := past(func() error { return other.ReadAt(t.Context(), got, 0) }); err != nil || !bytes.Equal(got, data) {
		t.Errorf("through the new owner: %v", err)
	}
	if err := past(func() error { return a.ReadAt(t.Context(), got, 0) }); !errors.Is(err, block.Fenced) {
		t.Errorf("through the old owner: %v", err)
	}
	b.sides[0].activate(t)
	// The old session ends, because commands that it sent earlier could still arrive.
	awaitState(t, func() bool { return a.ReadAt(t.Context(), got, 0) != nil })
	if err := past(func() error { return b.sides[0].enter(t).ReadAt(t.Context(), got, 0) }); err != nil ||
		!bytes.Equal(got, data) {
		t.Errorf("after the way back: %v", err)
	}
}

// TestCommandEndsWithItsAttachment checks that a command that was running when the volume left does
// not continue on a later attachment. A COMPARE AND WRITE, for example, has already read, and would
// overwrite what another owner has written since.
func TestCommandEndsWithItsAttachment(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	b.sides[0].enter(t)
	u := b.sides[0].targets.find(b.id)
	leave, err := u.Enter(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	b.sides[1].enter(t)
	b.sides[1].activate(t)
	awaitState(t, func() bool { return u.now.Load() == nil })
	b.sides[0].awaitOwners(t)
	back := make(chan error, 1)
	go func() { back <- u.Activate(t.Context(), &scsi.Nexus{Initiator: "iqn.2026-11.test:back"}) }()
	if u.ReadAt(t.Context(), make([]byte, block.Size), 0) == nil {
		t.Error("the command read after the volume had gone")
	}
	select {
	case <-back:
		t.Error("the volume came back while a command of before was under way")
	default:
	}
	leave()
	if err := <-back; err != nil {
		t.Fatal(err)
	}
}

// TestStandbyTakesOverByItself checks that a gateway with a session attaches the volume when the
// owner's lease expires, and that an old write does not take effect.
func TestStandbyTakesOverByItself(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	a, other := b.sides[0].enter(t), b.sides[1].enter(t)
	old := b.sides[0].last
	if got := make([]byte, 512); !errors.Is(past(func() error {
		return other.ReadAt(t.Context(), got, 0)
	}), block.Fenced) {
		t.Error("the standby read")
	}
	if err := b.sides[0].Store.Revoke(t.Context(), b.sides[0].lease); err != nil {
		t.Fatal(err)
	}
	data := bytes.Repeat([]byte{9}, block.Size)
	awaitState(t, func() bool {
		return past(func() error { return other.WriteAt(t.Context(), data, 0, 0) }) == nil
	})
	if b.sides[1].last.owner.Epoch <= old.owner.Epoch {
		t.Error("the epoch did not rise")
	}
	if err := past(func() error { return a.WriteAt(t.Context(), make([]byte, block.Size), 0, 0) }); !errors.Is(err,
		block.Fenced) {
		t.Errorf("a write of the old owner: %v", err)
	}
	got := make([]byte, len(data))
	if err := past(func() error { return other.ReadAt(t.Context(), got, 0) }); err != nil || !bytes.Equal(got, data) {
		t.Errorf("read back: %v", err)
	}
}

// node logs in an initiator that is named after the gateway.
func (s *side) node(ctx context.Context, t *testing.T) *iscsitest.Client {
	t.Helper()
	c, err := iscsitest.Dial(ctx, s.Listener.Addr().String(), "iqn.test:"+s.ID, iscsi.NamePrefix+"v")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	s.awaitOwners(t)
	return c
}

// reserveOut returns PERSISTENT RESERVE OUT for a reservation of type 5.
func reserveOut(action, key, service byte) (cdb, list []byte) {
	list = make([]byte, 24)
	list[7], list[15] = key, service
	return []byte{0x5f, action, 5, 0, 0, 0, 0, 0, 24, 0}, list
}

// TestPreemptedAsksAtTheStandby checks a host that was preempted through the gateway that has the
// volume. The host then reads the reservations through the other gateway, or moves the volume
// there. It must get an answer, and not wait forever for the end of its own command: meanwhile no
// gateway could get the volume.
func TestPreemptedAsksAtTheStandby(t *testing.T) {
	t.Parallel()
	const register, preemptAndAbort = 0, 5
	readKeys := []byte{0x5e, 0, 0, 0, 0, 0, 0, 0, 64, 0}
	for name, ask := range map[string]func(s *side) (cdb, out []byte){
		"looks": func(*side) (cdb, out []byte) { return readKeys, nil },
		"takes": func(s *side) (cdb, out []byte) {
			return []byte{0xa4, 0x0a, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0},
				[]byte{0, 0, 0, 0, 0, 0, 0, byte(s.Tag)}
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := newBench(t)
			ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
			defer cancel()
			var nodes [2]*iscsitest.Client
			do := func(i int, cdb, out []byte) {
				t.Helper()
				for {
					r, err := nodes[i].Do(ctx, cdb, out, make([]byte, 64))
					if err != nil {
						t.Fatalf("command % x of node %d: %v", cdb, i, err)
					}
					if r.Status == 0 {
						return
					}
					if len(r.Sense) < 3 || r.Sense[2] != 6 {
						t.Fatalf("command % x of node %d: status %#x, sense % x", cdb, i, r.Status, r.Sense)
					}
				}
			}
			reserve := func(i int, action, key, service byte) {
				t.Helper()
				cdb, list := reserveOut(action, key, service)
				do(i, cdb, list)
			}
			for i, s := range b.sides {
				nodes[i] = s.node(ctx, t)
				reserve(i, register, 0, byte(i)+1)
			}
			reserve(0, preemptAndAbort, 1, 2)
			cdb, out := ask(b.sides[1])
			do(1, cdb, out)
			do(1, readKeys, nil)
		})
	}
}

// TestPreemptThroughAnOwnerOfBefore checks a change of reservations at a gateway that has lost the
// volume without knowing it yet. The gateway that has the volume must obey the change before the
// initiator gets GOOD.
func TestPreemptThroughAnOwnerOfBefore(t *testing.T) {
	t.Parallel()
	const register, reserve, preemptAndAbort = 0, 1, 5
	b := newBench(t)
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	var nodes [2]*iscsitest.Client
	do := func(i int, cdb, out []byte) byte {
		t.Helper()
		for {
			r, err := nodes[i].Do(ctx, cdb, out, nil)
			if err != nil {
				t.Fatalf("command % x of node %d: %v", cdb, i, err)
			}
			if r.Status != 2 || len(r.Sense) < 3 || r.Sense[2] != 6 {
				return r.Status
			}
		}
	}
	change := func(i int, action, key, service byte) {
		t.Helper()
		cdb, list := reserveOut(action, key, service)
		if status := do(i, cdb, list); status != 0 {
			t.Fatalf("PERSISTENT RESERVE OUT %d of node %d: status %#x", action, i, status)
		}
	}
	for i, s := range b.sides {
		nodes[i] = s.node(ctx, t)
		change(i, register, 0, byte(i)+1)
	}
	change(0, reserve, 1, 0)

	// The first gateway sees no changes for a while, as after a partition.
	blind := make(chan struct{})
	b.sides[0].Loop.Post(func() { <-blind })
	defer close(blind)
	if err := b.sides[0].Store.Revoke(ctx, b.sides[0].lease); err != nil {
		t.Fatal(err)
	}
	write := []byte{0x2a, 0, 0, 0, 0, 0, 0, 0, 1, 0}
	awaitState(t, func() bool { return do(1, write, make([]byte, 512)) == 0 })
	change(0, preemptAndAbort, 1, 2)
	if status := do(1, write, make([]byte, 512)); status != 0x18 {
		t.Errorf("a write of the preempted node: status %#x", status)
	}
}

// TestReservationsWithoutAnOwner checks a volume whose gateway is still running, but is cut off
// from the metadata store, where its lease has expired. If reservations now change through another
// gateway, the old one does not know, and would admit initiators that they exclude. So the change
// must not be acknowledged before the old gateway is fenced.
func TestReservationsWithoutAnOwner(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	b.sides[0].enter(t)
	before := b.sides[0].last.owner.Epoch
	// The unit is not started, so only the change of reservations can make it attach the volume.
	u, err := b.sides[1].targets.newUnit(t.Context(), b.geometry())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(u.unit.Close)
	if err := b.sides[0].Store.Revoke(t.Context(), b.sides[0].lease); err != nil {
		t.Fatal(err)
	}
	if err := u.ReservationsChanged(t.Context()); err != nil {
		t.Fatal(err)
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.epoch <= before {
		t.Error("the gateway that had the volume still writes it")
	}
}

// slowStore delays Get until the test allows it.
type slowStore struct {
	meta.Store
	requested, response chan struct{}
}

func (s slowStore) Get(ctx context.Context, key string) (meta.KV, error) {
	select {
	case s.requested <- struct{}{}:
	default:
	}
	<-s.response
	return s.Store.Get(ctx, key)
}

// TestLoopDoesNotWaitForALogin checks that the gateway's loop continues while the metadata store is
// slow to return the reservations of a volume for a login. All I/O depends on the loop, which also
// reports changes of owners.
func TestLoopDoesNotWaitForALogin(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	v := b.sides[0].targets
	slow := slowStore{v.store, make(chan struct{}, 1), make(chan struct{})}
	v.store = slow
	entered := make(chan error, 1)
	go func() {
		u, err := v.share(t.Context(), b.geometry())
		if err == nil {
			v.release(u)
		}
		entered <- err
	}()
	<-slow.requested
	told := make(chan struct{})
	go func() { v.ownerChanged(b.id); close(told) }()
	select {
	case <-told:
	case <-time.After(time.Minute):
		t.Error("the loop waits for the metadata store")
	}
	close(slow.response)
	if err := <-entered; err != nil {
		t.Error(err)
	}
}

// TestResizedUnseen checks that a standby unit reports the volume's current size, even if the size
// changed while the unit was created, or while this gateway was suspended and still believed that
// it owned the volume.
func TestResizedUnseen(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	for _, s := range b.sides { // the catalog keeps the old size, so only the test reports sizes
		s.Loop.Call(func() { s.targets.view.volumeChanged = func(block.Geometry) {} })
	}
	b.sides[0].enter(t)
	v := b.sides[1].targets
	slow := slowStore{v.store, make(chan struct{}, 1), make(chan struct{})}
	v.store = slow
	units := make(chan *sharedUnit)
	go func() {
		u, err := v.share(t.Context(), b.geometry())
		if err != nil {
			t.Error(err)
		}
		units <- u
	}()
	<-slow.requested
	b.grown.Store(shelfBytes)
	for _, s := range b.sides {
		s.targets.volumeChanged(b.geometry())
	}
	close(slow.response)
	made := <-units
	if made == nil {
		return
	}
	defer v.release(made)
	late := b.sides[0].targets.find(b.id)
	b.sides[0].refuses.Store(true) // it must not attach the volume again
	late.lost(late.now.Load(), errors.New("another has it"))
	for name, u := range map[string]*sharedUnit{"made meanwhile": made, "lost it meanwhile": late} {
		if got := u.Geometry().SizeBytes; got != 2*shelfBytes {
			t.Errorf("%s: %d bytes, the volume has %d", name, got, 2*shelfBytes)
		}
	}
}

// TestCompareAfterAnAbandonedWrite checks a COMPARE AND WRITE while a write of an ended session is
// still in flight, as when a group has no majority for some seconds. It must compare with the data
// of that write, and not with the data that the write is about to replace. Otherwise two hosts
// could both take the same lock.
func TestCompareAfterAnAbandonedWrite(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	b.sides[0].hold = make(chan struct{})
	c, err := iscsitest.Dial(t.Context(), b.sides[0].Listener.Addr().String(), "iqn.test:a", iscsi.NamePrefix+"v")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	u := b.sides[0].targets.find(b.id)
	volume := u.now.Load().Volume
	ctx, giveUp := context.WithCancel(t.Context())
	left := make(chan error, 1)
	go func() { left <- u.WriteAt(ctx, bytes.Repeat([]byte{1}, 512), 0, 0) }()
	awaitState(t, func() bool { return volume.Stats().EdgeReads == 1 })
	giveUp()
	if err := <-left; !errors.Is(err, block.Canceled) {
		t.Fatal(err)
	}
	compared := make(chan iscsitest.Result, 1)
	go func() {
		cdb := make([]byte, 16)
		cdb[0], cdb[13] = 0x89, 1
		for {
			r, err := c.Do(context.Background(), cdb, append(make([]byte, 512), bytes.Repeat([]byte{2}, 512)...), nil)
			if err != nil || len(r.Sense) < 3 || r.Sense[2] != 6 {
				compared <- r
				return
			}
		}
	}()
	awaitState(t, func() bool { return volume.Stats().Waited == 1 })
	close(b.sides[0].hold)
	if r := <-compared; len(r.Sense) < 3 || r.Sense[2] != 0x0e {
		t.Errorf("it found zeros where 1 was being written: status %#x, sense % x", r.Status, r.Sense)
	}
}

func awaitState(t *testing.T, ok func() bool) {
	t.Helper()
	tick := time.NewTicker(10 * time.Millisecond)
	defer tick.Stop()
	deadline := time.After(30 * time.Second)
	for !ok() {
		select {
		case <-tick.C:
		case <-deadline:
			t.Fatal("waited in vain")
		}
	}
}
