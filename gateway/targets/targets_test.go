package targets

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway/access"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/loop"
	"firn.io/firn/iscsi"
	"firn.io/firn/iscsi/iscsitest"
	"firn.io/firn/iscsi/scsi"
)

const testTarget, testInitiator = iscsi.NamePrefix + "t", "iqn.test:a"

// countedStore counts List calls, and delays them while held is locked.
type countedStore struct {
	meta.Store
	lists atomic.Int32
	held  sync.RWMutex
}

func (s *countedStore) List(ctx context.Context, prefix string) ([]meta.KV, meta.Revision, error) {
	s.lists.Add(1)
	s.held.RLock()
	defer s.held.RUnlock()
	return s.Store.List(ctx, prefix)
}

// targetsOnly is a gateway's iSCSI server without real volumes. Its LUNs are memory devices. Those
// in broken cannot be attached.
type targetsOnly struct {
	*Server
	t      *testing.T
	store  meta.Store
	addr   string
	mu     sync.Mutex
	broken map[block.VolumeID]bool
}

func (o *targetsOnly) setBroken(id block.VolumeID, broken bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.broken[id] = broken
}

func (o *targetsOnly) open(ctx context.Context, l meta.ISCSILUN) (iscsi.LUN, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.broken[l.Volume] {
		return iscsi.LUN{}, block.Errorf(block.Unavailable, "no majority")
	}
	u, err := scsi.NewUnit(ctx, scsi.Config{Device: blocktest.New(blocktest.Options{Bytes: 1 << 20, ID: l.Volume,
		LogicalBlockBytes: 512})})
	return iscsi.LUN{Number: l.Number, Unit: u, Close: func() {}}, err
}

func serveTargets(t *testing.T) *targetsOnly {
	t.Helper()
	l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
	mem := meta.NewMem(clock.System{})
	l.Call(func() { mem.Drive(l) })
	o := &targetsOnly{t: t, store: mem.Client(), broken: map[block.VolumeID]bool{}}
	o.Server = &Server{log: slog.New(slog.DiscardHandler), store: o.store, config: newTargetConfig(o.store),
		enter: o.open, view: &iscsiView{}, gate: access.New(access.Config{Store: o.store})}
	o.server = iscsi.NewServer(o, iscsi.Options{})
	nl, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	o.addr = nl.Addr().String()
	stop := o.follow(l)
	over := make(chan error, 1)
	go func() { over <- o.server.Serve(nl) }()
	t.Cleanup(func() {
		stop()
		o.server.Close()
		o.gate.Close()
		<-over
		l.Stop()
	})
	return o
}

// volumes creates volumes that exist only in the catalog.
func (o *targetsOnly) volumes(n int) (ids []block.VolumeID) {
	o.t.Helper()
	ctx := o.t.Context()
	lease, err := o.store.Grant(ctx, time.Hour)
	o.ok(err)
	_, err = meta.RegisterNode(ctx, o.store, meta.Registration{
		Node: meta.NodeMeta{ID: 1, Addr: "n1:7410",
			Disks: []meta.DiskMeta{{ID: block.DiskID{1}, CapacityBytes: 1 << 40}}}, Boot: "boot", Incarnation: 1,
	}, lease)
	o.ok(err)
	_, err = meta.CreateISCSITarget(ctx, o.store, testTarget, meta.ISCSIRule{})
	o.ok(err)
	for i := range n {
		v, err := meta.CreateVolume(ctx, o.store,
			meta.NewVolume{ID: block.NewUUID(), Name: fmt.Sprintf("v%d", i), SizeBytes: 1 << 20})
		o.ok(err)
		_, _, err = meta.AddISCSILUN(ctx, o.store, testTarget, v.ID, i)
		o.ok(err)
		ids = append(ids, v.ID)
	}
	return ids
}

func (o *targetsOnly) ok(err error) {
	o.t.Helper()
	if err != nil {
		o.t.Fatal(err)
	}
}

func (o *targetsOnly) login() (*iscsitest.Client, error) {
	c, err := iscsitest.Enter(o.t.Context(), o.addr, iscsitest.Login{Initiator: testInitiator, Target: testTarget})
	if err == nil {
		o.t.Cleanup(func() { c.Close() })
	}
	return c, err
}

// TestAutomaticName checks that the name is a valid iSCSI name, whatever the volume is called.
func TestAutomaticName(t *testing.T) {
	t.Parallel()
	if got := AutomaticName("VM_1.Disk"); got != "iqn.2026-11.io.firn:vm_1.disk" ||
		meta.CheckISCSITargetName(got) != nil {
		t.Errorf("%q", got)
	}
}

// TestLUNThatCannotBeAttached checks that a login succeeds without such a LUN, which appears once
// it can be attached, and that a login fails if no LUN can be attached.
func TestLUNThatCannotBeAttached(t *testing.T) {
	t.Parallel()
	o := serveTargets(t)
	ids := o.volumes(2)
	o.setBroken(ids[0], true)
	o.setBroken(ids[1], true)
	if _, err := o.login(); err == nil {
		t.Fatal("a target without any of its LUNs was entered")
	}
	o.setBroken(ids[0], false)
	c, err := o.login()
	o.ok(err)
	if got, err := c.ReportLUNs(t.Context()); err != nil || !slices.Equal(got, []uint16{0}) {
		t.Fatalf("LUNs %v, %v", got, err)
	}
	// The initiator has used this LUN before and retries. LOGICAL UNIT NOT SUPPORTED would make it
	// give up the disk.
	for lun, want := range map[byte]byte{1: 0x08 /* BUSY */, 2: 0x02} {
		if r, err := c.DoAt(t.Context(), lun, make([]byte, 6), nil, nil); err != nil || r.Status != want {
			t.Errorf("LUN %d: status %#x, sense % x, %v", lun, r.Status, r.Sense, err)
		}
	}
	o.setBroken(ids[1], false)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	o.ok(daemon.AwaitReady(ctx, func(ctx context.Context) error {
		got, err := c.ReportLUNs(ctx)
		if err == nil && len(got) != 2 {
			err = block.Errorf(block.Unavailable, "LUNs %v", got)
		}
		return err
	}))
	if code, err := c.Ready(t.Context(), 1); err != nil || code != 0x2900 {
		t.Errorf("%04x, %v", code, err)
	}
}

// TestManyLoginsReadOnce checks that a flood of logins does not flood etcd.
func TestManyLoginsReadOnce(t *testing.T) {
	t.Parallel()
	o := serveTargets(t)
	o.volumes(1)
	store := &countedStore{Store: o.store} // it does not count the server's own reads
	config := newTargetConfig(store)
	store.held.Lock()
	var all sync.WaitGroup
	const logins = 50
	arrived := make(chan struct{}, logins)
	for range logins {
		all.Go(func() {
			if _, err := config.load(&arriving{Context: t.Context(), arrived: arrived}); err != nil {
				t.Error(err)
			}
		})
	}
	for range logins {
		<-arrived
	}
	store.held.Unlock()
	all.Wait()
	if n := store.lists.Load(); n > 2 {
		t.Errorf("%d logins at once read the targets %d times, the one under way and one more are enough", logins, n)
	}
}

// arriving is a context that signals when its holder begins to wait.
type arriving struct {
	context.Context
	arrived chan<- struct{}
	once    sync.Once
}

func (a *arriving) Done() <-chan struct{} {
	a.once.Do(func() { a.arrived <- struct{}{} })
	return a.Context.Done()
}

// TestLatestWhileStoreIsAway checks that the last known configuration is used while etcd does
// not answer.
func TestLatestWhileStoreIsAway(t *testing.T) {
	t.Parallel()
	o := serveTargets(t)
	o.volumes(1)
	if _, err := o.login(); err != nil {
		t.Fatal(err)
	}
	away := newTargetConfig(awayStore{o.store})
	if _, err := away.now(t.Context()); err == nil || block.KindOf(err) != block.Unavailable {
		t.Errorf("nothing is known, and it answers: %v", err)
	}
	away.known = o.config.latest()
	if c, err := away.now(t.Context()); err != nil || c.Targets[testTarget] == nil {
		t.Errorf("what is known does not hold: %v", err)
	}
}

type awayStore struct{ meta.Store }

func (awayStore) List(context.Context, string) ([]meta.KV, meta.Revision, error) {
	return nil, 0, block.Errorf(block.Unavailable, "away")
}

// TestAVolumeThatLeavesItsTargetStaysClosed checks that an initiator that was kept out by an ACL or
// by CHAP cannot reach the volume later through an automatic target.
func TestAVolumeThatLeavesItsTargetStaysClosed(t *testing.T) {
	t.Parallel()
	o := serveTargets(t)
	ids := o.volumes(2)
	_, err := meta.RemoveISCSILUN(t.Context(), o.store, testTarget, 0)
	o.ok(err)
	o.ok(meta.RemoveISCSITarget(t.Context(), o.store, testTarget))
	never, err := meta.CreateVolume(t.Context(), o.store,
		meta.NewVolume{ID: block.NewUUID(), Name: "never", SizeBytes: 1 << 20})
	o.ok(err)
	c, err := o.config.load(t.Context())
	o.ok(err)
	for i, id := range ids {
		if err := automatic(c, fmt.Sprintf("%sv%d", iscsi.NamePrefix, i), id); !errors.Is(err, block.Denied) {
			t.Errorf("volume %d was in a target, and is open to everybody now: %v", i, err)
		}
	}
	o.ok(automatic(c, iscsi.NamePrefix+"never", never.ID))
}

// TestProofIsClosed checks that nobody can log in if CHAP is required and no account is left.
func TestProofIsClosed(t *testing.T) {
	t.Parallel()
	c := &meta.ISCSIConfig{Accounts: map[string]*meta.ISCSIAccount{"a": {Name: "a", Secret: "twelve-bytes"}}}
	if a, err := proof(c, &meta.ISCSIAuth{CHAP: true, Accounts: []string{"gone"}}, "here"); err == nil ||
		block.KindOf(err) != block.Denied || len(a.Accounts) != 0 {
		t.Errorf("%+v, %v", a, err)
	}
	if a, err := proof(c, &meta.ISCSIAuth{CHAP: true, Accounts: []string{"a", "gone"}},
		"here"); err != nil || len(a.Accounts) != 1 {
		t.Errorf("%+v, %v", a, err)
	}
}
