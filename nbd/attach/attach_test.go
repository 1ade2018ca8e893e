package attach

import (
	"context"
	"errors"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/nbd"
	"firn.io/firn/nbd/device"
)

// driver stands for the kernel. It keeps the last socket.
type driver struct {
	mu        sync.Mutex
	setup     Setup
	reconnect int
	over      bool
	ended     bool // by Disconnect
	socket    *os.File
	dead      chan int
	// calls records Lost, Reconnect and Restored by their first letters, Watch with a short age as
	// h, RequestTime as t, and Resize as s.
	calls string
	// settle and watch, if set, are called by Settle and Watch.
	settle, watch func()
	// has is the backend of another device.
	has string
}

func (k *driver) note(call string) { k.mu.Lock(); defer k.mu.Unlock(); k.calls += call }

func (k *driver) Lost(int, string) error          { k.note("L"); return nil }
func (k *driver) Restored(int, string, int) error { k.note("R"); return nil }
func (k *driver) Watch(_ int, age time.Duration) error {
	switch {
	case age != pollInterval:
		k.note("h")
	case k.watch != nil:
		k.watch()
	}
	return nil
}

func (k *driver) RequestTime(int, string, time.Duration) error { k.note("t"); return nil }

func (k *driver) Connect(s Setup) (int, error) {
	k.setup = s
	return 7, k.hold(s.FDs[0])
}

// hold keeps a copy of a socket in place of the previous one, as the kernel does.
func (k *driver) hold(fd int) error {
	copied, err := unix.FcntlInt(uintptr(fd), unix.F_DUPFD_CLOEXEC, 3)
	if err == nil {
		k.socket.Close()
		k.socket = os.NewFile(uintptr(copied), "socket")
	}
	return err
}

func (k *driver) Reconnect(index int, backend string, fd int) (bool, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.reconnect++
	k.calls += "c"
	// The first time, act like a kernel that has not noticed the end of the old socket.
	if k.reconnect == 1 {
		return false, nil
	}
	return true, k.hold(fd)
}
func (k *driver) Settle(int) error {
	if k.settle != nil {
		k.settle()
	}
	return nil
}
func (k *driver) Resize(int, string, int64) error { k.note("s"); return nil }
func (k *driver) Disconnect(int) error            { k.mu.Lock(); defer k.mu.Unlock(); k.ended = true; return nil }
func (k *driver) Connected(int, string) bool      { k.mu.Lock(); defer k.mu.Unlock(); return !k.over }
func (k *driver) Find(b string) (int, bool)       { return 3, b == k.has }
func (k *driver) Dead() <-chan int                { return k.dead }
func (k *driver) Close() error                    { return k.socket.Close() }

// one is an Exports with one volume.
type one struct{ d *blocktest.Device }

func (o one) List(context.Context) ([]nbd.Info, error) { return nil, nil }
func (o one) Info(context.Context, string) (nbd.Info, error) {
	return device.Info(o.d.Geometry()), nil
}
func (o one) Open(context.Context, string) (*nbd.Export, error) {
	return device.Export(o.d, func() {}), nil
}

// patient is Attach with time limits that a busy machine does not reach.
func patient(ctx context.Context, cfg Config) (*Device, error) {
	cfg.slack = time.Minute
	return Attach(ctx, cfg)
}

func serve(t *testing.T, d *blocktest.Device) (addr string, stop func()) {
	t.Helper()
	return serveWith(t, d, nbd.Options{})
}

func serveWith(t *testing.T, d *blocktest.Device, o nbd.Options) (addr string, stop func()) {
	t.Helper()
	addr, s := startServer(t, d, o)
	return addr, func() {
		ctx, cancel := context.WithCancel(context.Background())
		cancel() // at once
		s.Shutdown(ctx)
	}
}

func startServer(t *testing.T, d *blocktest.Device, o nbd.Options) (addr string, s *nbd.Server) {
	t.Helper()
	return startServerOf(t, one{d}, o)
}

func startServerOf(t *testing.T, exports nbd.Exports, o nbd.Options) (addr string, s *nbd.Server) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s = nbd.NewServer(exports, o)
	over := make(chan struct{})
	go func() { defer close(over); s.Serve(l) }()
	t.Cleanup(func() { s.Close(); <-over })
	return l.Addr().String(), s
}

func TestMovesToTheOtherServer(t *testing.T) {
	t.Parallel()
	volume := blocktest.New(blocktest.Options{Name: "v", Bytes: 1 << 20})
	a, stopA := serve(t, volume)
	b, _ := serve(t, volume)
	k := &driver{dead: make(chan int)}
	changes := make(chan Status, 64)
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	d, err := patient(ctx, Config{Export: "v", Gateways: []string{a, b}, Kernel: k, Index: -1,
		Changed: func(s Status) { changes <- s }})
	if err != nil {
		t.Fatal(err)
	}
	if s := d.Status(); k.setup.Bytes != 1<<20 || k.setup.Backend != volume.Geometry().ID.String() ||
		len(k.setup.FDs) != 1 || k.setup.RequestTime != 0 || s.Gateway != a || s.Index != 7 {
		t.Errorf("setup %+v, status %+v", k.setup, s)
	}
	ran := make(chan error, 1)
	go func() { ran <- d.Run(ctx) }()
	stopA()
	for s := range changes {
		if s.Moves == 1 {
			if s.Gateway != b || s.Live != 1 || s.Problem != "" {
				t.Errorf("moved: %+v", s)
			}
			break
		}
	}
	k.mu.Lock()
	if k.calls != "LccR" {
		t.Errorf("the kernel was told %s, want of the loss, of two connections, and that all is well again", k.calls)
	}
	k.over = true
	k.mu.Unlock()
	k.dead <- 7
	if err := <-ran; err != nil {
		t.Errorf("Run of a device that was disconnected: %v", err)
	}
	if err := d.Close(); err != nil {
		t.Error(err)
	}
}

// TestDeviceHasItsVolumesBlocks checks that a device has its volume's block size unless another one
// is requested. Partition tables count in these blocks.
func TestDeviceHasItsVolumesBlocks(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ volume, requested, want int }{{512, 0, 512}, {4096, 0, 4096}, {512, 4096, 4096},
		{4096, 512, 512}} {
		addr, _ := serve(t, blocktest.New(blocktest.Options{Name: "v", Bytes: 1<<20 + 4096,
			LogicalBlockBytes: c.volume}))
		k := &driver{dead: make(chan int)}
		d, err := patient(t.Context(), Config{Export: "v", Gateways: []string{addr}, Kernel: k, Index: -1,
			BlockBytes: c.requested})
		if err != nil {
			t.Fatal(err)
		}
		if k.setup.BlockBytes != c.want || k.setup.Bytes != 1<<20+4096 {
			t.Errorf("a volume of blocks of %d, asked for %d: %+v", c.volume, c.requested, k.setup)
		}
		if err := d.Close(); err != nil {
			t.Error(err)
		}
	}
}

// closed is an Exports with one volume, which nobody may enter.
type closed struct {
	one
	t *testing.T
}

func (c closed) Open(ctx context.Context, name string) (*nbd.Export, error) {
	c.t.Error("the volume was entered")
	return c.one.Open(ctx, name)
}

// TestLeavesTheOtherDeviceAlone checks that a volume is not entered again if another device of this
// machine has it. That would end the other device's connections.
func TestLeavesTheOtherDeviceAlone(t *testing.T) {
	t.Parallel()
	volume := blocktest.New(blocktest.Options{Name: "v", Bytes: 1 << 20})
	addr, _ := startServerOf(t, closed{one{volume}, t}, nbd.Options{})
	k := &driver{dead: make(chan int), has: volume.Geometry().ID.String()}
	_, err := patient(t.Context(), Config{Export: "v", Gateways: []string{addr}, Machine: "m", Kernel: k, Index: -1})
	if block.KindOf(err) != block.Busy || !strings.Contains(err.Error(), "`firn detach /dev/nbd3`") {
		t.Errorf("attached: %v", err)
	}
}

// catalog is an Exports whose volumes have names that change, and UUIDs.
type catalog struct {
	mu    sync.Mutex
	named map[string]*blocktest.Device
	// then, if set, replaces the names after an export was opened.
	then map[string]*blocktest.Device
}

func (c *catalog) find(name string) (*blocktest.Device, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if d, ok := c.named[name]; ok && d == nil {
		return nil, block.Errorf(block.Denied, "%q is not for you", name)
	} else if ok {
		return d, nil
	}
	for _, d := range c.named {
		if d != nil && d.Geometry().ID.String() == name {
			return d, nil
		}
	}
	return nil, block.Errorf(block.NotFound, "there is no volume %q", name)
}

func (c *catalog) List(context.Context) ([]nbd.Info, error) { return nil, nil }
func (c *catalog) Info(_ context.Context, name string) (nbd.Info, error) {
	d, err := c.find(name)
	if err != nil {
		return nbd.Info{}, err
	}
	return device.Info(d.Geometry()), nil
}
func (c *catalog) Open(_ context.Context, name string) (*nbd.Export, error) {
	d, err := c.find(name)
	if err != nil {
		return nil, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.then != nil {
		c.named = c.then
	}
	return device.Export(d, func() {}), nil
}

// TestAttachesOneVolume checks that all connections of a new device lead to the same volume, even
// if another volume gets its name in between.
func TestAttachesOneVolume(t *testing.T) {
	t.Parallel()
	volume := blocktest.New(blocktest.Options{Name: "v", Bytes: 1 << 20, ID: block.VolumeID{1}})
	stranger := blocktest.New(blocktest.Options{Name: "v", Bytes: 1 << 20, ID: block.VolumeID{2}})
	exports := &catalog{named: map[string]*blocktest.Device{"v": volume},
		then: map[string]*blocktest.Device{"w": volume, "v": stranger}}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := nbd.NewServer(exports, nbd.Options{})
	over := make(chan struct{})
	go func() { defer close(over); s.Serve(l) }()
	defer func() { s.Close(); <-over }()
	_, err = patient(t.Context(), Config{Export: "v", Gateways: []string{l.Addr().String()}, Connections: 2,
		Kernel: &driver{dead: make(chan int)}, Index: -1})
	if block.KindOf(err) != block.Unavailable {
		t.Errorf("attached: %v", err)
	}
}

// TestFollowsARename checks that a device finds its renamed volume again, both when another volume
// has the old name and when the volume gets its old name back.
func TestFollowsARename(t *testing.T) {
	t.Parallel()
	volume := blocktest.New(blocktest.Options{Name: "v", Bytes: 1 << 20, ID: block.VolumeID{1}})
	stranger := blocktest.New(blocktest.Options{Name: "v", Bytes: 1 << 20, ID: block.VolumeID{2}})
	exports := &catalog{named: map[string]*blocktest.Device{"v": volume}}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := nbd.NewServer(exports, nbd.Options{})
	over := make(chan struct{})
	go func() { defer close(over); s.Serve(l) }()
	defer func() { s.Close(); <-over }()
	changes := make(chan Status, 256)
	ctx, cancel := context.WithCancel(context.Background())
	d, err := patient(ctx, Config{Export: "v", Gateways: []string{l.Addr().String()},
		Kernel: &driver{dead: make(chan int), reconnect: 1}, Index: -1,
		Changed: func(s Status) { changes <- s }})
	if err != nil {
		t.Fatal(err)
	}
	ran := make(chan error, 1)
	go func() { ran <- d.Run(ctx) }()
	for i, named := range []map[string]*blocktest.Device{{"w": volume}, {"w": volume, "v": stranger}, {"x": volume},
		{"v": volume}} {
		exports.mu.Lock()
		exports.named = named
		exports.mu.Unlock()
		cut, err := s.Disconnect(ctx, func(_ nbd.Client, e nbd.Info) bool {
			return e.ID == volume.Geometry().ID.String()
		})
		if cut != 1 || err != nil {
			t.Fatalf("%d: cut %d, %v", i, cut, err)
		}
		patience := time.After(time.Minute)
		for back := false; !back; {
			select {
			case s := <-changes:
				back = s.Reconnects == uint64(i+1)
			case <-patience:
				t.Fatalf("%d: not connected again: %+v", i, d.Status())
			}
		}
	}
	cancel()
	if err := <-ran; !errors.Is(err, context.Canceled) {
		t.Error(err)
	}
	if err := d.Close(); err != nil {
		t.Error(err)
	}
}

// TestRefusedByItsOldName checks a server that refuses a renamed volume's old name. The device must
// then connect by UUID.
func TestRefusedByItsOldName(t *testing.T) {
	t.Parallel()
	volume := blocktest.New(blocktest.Options{Name: "w", Bytes: 1 << 20, ID: block.VolumeID{1}})
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := nbd.NewServer(&catalog{named: map[string]*blocktest.Device{"v": nil, "w": volume}}, nbd.Options{})
	over := make(chan struct{})
	go func() { defer close(over); s.Serve(l) }()
	defer func() { s.Close(); <-over }()
	d, err := newDevice(Config{Export: "v", Gateways: []string{l.Addr().String()}, Kernel: &driver{},
		slack: time.Minute})
	if err != nil {
		t.Fatal(err)
	}
	d.status.Backend = volume.Geometry().ID.String()
	if _, err := d.info(t.Context(), l.Addr().String()); err != nil || d.export() != d.status.Backend {
		t.Errorf("%v; asked for as %s", err, d.export())
	}
}

// TestAdopt checks that the connections of the previous process are replaced, and that the request
// time is set again. It may be the short one that the previous process used while leaving a server.
func TestAdopt(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		requestTime time.Duration
		calls       string
	}{{0, "LccR"}, {time.Minute, "tcc"}} {
		volume := blocktest.New(blocktest.Options{Name: "v", Bytes: 1 << 20})
		addr, _ := serve(t, volume)
		live := make(chan Status, 64)
		last := Status{Export: "v", Backend: volume.Geometry().ID.String(), Index: 7, Connections: 1, Gateway: addr,
			Session: block.FormatUUID(block.NewUUID())}
		k := &driver{dead: make(chan int)}
		d, err := Adopt(Config{Export: "v", Gateways: []string{addr}, Kernel: k, RequestTime: c.requestTime,
			Changed: func(s Status) { live <- s }}, last)
		if err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithCancel(context.Background())
		ran := make(chan error, 1)
		go func() { ran <- d.Run(ctx) }()
		for s := range live {
			if s.Live == 1 {
				break
			}
		}
		cancel()
		if err := <-ran; !errors.Is(err, context.Canceled) {
			t.Error(err)
		}
		if err := d.Close(); err != nil {
			t.Error(err)
		}
		if k.calls != c.calls {
			t.Errorf("the kernel was told %s, want %s", k.calls, c.calls)
		}
	}
}

// TestTellsOneAtATime checks that calls of Changed do not overlap. Otherwise the file with the
// status could be a mixture of two.
func TestTellsOneAtATime(t *testing.T) {
	t.Parallel()
	var telling atomic.Bool
	var mixed atomic.Int64
	d, err := newDevice(Config{Export: "v", Gateways: []string{"x"}, Kernel: &driver{}, Changed: func(Status) {
		if telling.Swap(true) {
			mixed.Add(1)
		}
		runtime.Gosched()
		telling.Store(false)
	}})
	if err != nil {
		t.Fatal(err)
	}
	var wg sync.WaitGroup
	for range 4 {
		wg.Go(func() {
			for range 100 {
				d.changed()
			}
		})
	}
	wg.Wait()
	if n := mixed.Load(); n != 0 {
		t.Errorf("told %d times while it was being told", n)
	}
}

// TestConnectedTo checks that a device that now belongs to another volume or program is not
// mistaken for the one that had its number before.
func TestConnectedTo(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		files map[string]string
		want  bool
	}{
		"ours":             {map[string]string{"pid": "1", "backend": "ours\n", "diskseq": "9"}, true},
		"disconnected":     {map[string]string{"diskseq": "9"}, false},
		"another volume's": {map[string]string{"pid": "1", "backend": "theirs\n", "diskseq": "9"}, false},
		"stock client's":   {map[string]string{"pid": "1", "diskseq": "9"}, false},
		"an old driver":    {map[string]string{"pid": "1"}, true},
	} {
		dir := t.TempDir()
		for file, text := range c.files {
			if err := os.WriteFile(filepath.Join(dir, file), []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		if got := connectedTo(dir, "ours"); got != c.want {
			t.Errorf("%s: %v", name, got)
		}
		if _, connected := c.files["pid"]; connectedTo(dir, "") != connected {
			t.Errorf("%s: connected to anything is not %v", name, connected)
		}
	}
}

func TestAttachRefuses(t *testing.T) {
	t.Parallel()
	for _, c := range []Config{{}, {Export: "v"}, {Export: "v", Gateways: []string{"x"}, Connections: 17},
		{Export: "v", Gateways: []string{"x"}, BlockBytes: 1000},
		{Export: "v", Gateways: []string{"x"}, RequestTime: time.Millisecond}} {
		if _, err := Attach(context.Background(), c); err == nil || block.KindOf(err) != block.Invalid {
			t.Errorf("%+v: %v", c, err)
		}
	}
}

// TestNoNetlink asks the kernel for a netlink family that does not exist. A kernel older than 4.12
// answers in the same way for the NBD driver.
func TestNoNetlink(t *testing.T) {
	t.Parallel()
	_, err := openFamily("firn_no_driver")
	if block.KindOf(err) != block.Unsupported || !strings.Contains(err.Error(), "Linux 4.12") ||
		!strings.Contains(err.Error(), "nbd-client") {
		t.Errorf("a driver without a netlink interface: %v", err)
	}
}

// TestWriterOf checks that a device used by a virtual machine counts as in use, although it is not
// mounted.
func TestWriterOf(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "nbd1")
	for _, c := range []struct {
		file string
		flag int
		want bool
	}{{"nbd1", os.O_RDONLY, false}, {"nbd1", os.O_WRONLY, true}, {"nbd1p2", os.O_RDWR, true},
		{"nbd10", os.O_RDWR, false}} {
		f, err := os.OpenFile(filepath.Join(filepath.Dir(path), c.file), c.flag|os.O_CREATE, 0o600)
		if err != nil {
			t.Fatal(err)
		}
		who := writerOf(path)
		if found := strings.Contains(who, strconv.Itoa(os.Getpid())); found != c.want || !found && who != "" {
			t.Errorf("%s opened with %#x: %q", c.file, c.flag, who)
		}
		f.Close()
	}
}

func TestNames(t *testing.T) {
	t.Parallel()
	if got := rotated([]string{"a", "b", "c"}, "b"); !slices.Equal(got, []string{"b", "a", "c"}) {
		t.Errorf("order %v", got)
	}
	for text, want := range map[string]int{"/dev/nbd3": 3, "nbd12": 12, "/dev/sda": -1, "nbdx": -1, "vol": -1} {
		if index, ok := ParseDevice(text); ok != (want >= 0) || ok && index != want {
			t.Errorf("ParseDevice(%q) = %d, %v", text, index, ok)
		}
	}
	if _, err := indexOf([]byte{1, 2, 3}); err == nil || errors.Is(err, context.Canceled) {
		t.Errorf("a message without an index: %v", err)
	}
}
