// Package attach makes an NBD export a block device of the Linux kernel, and keeps it connected.
// Package client makes the connections, and this package passes their sockets to /dev/nbdN through
// generic netlink. When a connection breaks, this package connects again, to the same server or
// another one, and gives the kernel the new socket. The kernel holds back new requests until it has that
// socket, and then resends the unanswered ones. By default the kernel waits forever, so an unavailable
// server causes a pause but never an I/O error.
//
// The kernel's behaviour is defined by linux/drivers/block/nbd.c and
// include/uapi/linux/nbd-netlink.h, the protocol by doc/proto.md of
// github.com/NetworkBlockDevice/nbd.
//
// Each connection tells Firn's servers which device it belongs to (rule F7). So no write of a lost
// connection can take effect after those of its successor, even if the machine was reset in
// between.
//
// A device with several connections has one weakness. When a request reaches the age of
// Config.RequestTime, the kernel drops its connection and repeats the request on another one at
// once. The first copy of the request may still sit unread in the dropped connection, and no server can
// detect that.
package attach

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
)

// MaxConnections limits Config.Connections.
const MaxConnections = 16

const (
	// requestTimeSeveral is the default Config.RequestTime for several connections. It must be
	// longer than any server takes for a request, because nothing fences a request that the kernel
	// repeats on another connection.
	requestTimeSeveral = 30 * time.Second
	// infoTime limits each step of a query to a server: is it there, and does it have the export?
	infoTime = 2 * time.Second
	// tlsTime limits the TLS handshake between those steps. The server is known to be there by then, and a
	// machine that is short of CPU must still be able to connect.
	tlsTime = 8 * time.Second
	// Before a device leaves a server for its silence, that gets recheckTime once more, plus recheckFactor times
	// as long as another server has just taken.
	recheckTime   = 100 * time.Millisecond
	recheckFactor = 4
	// enterTime limits how long it takes to open an export. It is long because a gateway that takes over a volume
	// first waits until the previous gateway's lease has certainly expired.
	enterTime = 15 * time.Second
	// takeTime limits how long the kernel may take to notice that this process has shut down a
	// connection.
	takeTime = 5 * time.Second
	// probeEvery is how often the server is asked for the export's size. The query also shows whether the
	// server still answers.
	probeEvery = 2 * time.Second
	// stuckTime is how long a server may leave all queries unanswered. After that the device moves
	// to another server if one answers.
	stuckTime = 5 * time.Second
	// heldTime is how long Close waits for calls that are blocked in the kernel.
	heldTime = 3 * time.Second
	// logEvery is the minimum time between log messages about the same failure to connect.
	logEvery = time.Minute
	// minPause and maxPause limit the pause between attempts to connect.
	minPause = 50 * time.Millisecond
	maxPause = time.Second
)

// Config says what to attach, and how.
type Config struct {
	// Export is the name of the export, which is the name of the volume.
	Export string
	// Gateways are the servers that offer the export, as HOST:PORT or unix:PATH, in order of
	// preference.
	Gateways []string
	// Connections is the number of parallel connections. 0 means 1.
	Connections int
	// Index selects /dev/nbd<Index>. If it is negative, any free device is used.
	Index int
	// BlockBytes is the logical block size, 512 or 4096. 0 means the size that the export asks for.
	// Partition tables count in these blocks.
	BlockBytes int
	// RequestTime is the kernel's request timeout. When a request has gone unanswered for this long, the kernel
	// drops the request's connection and resends the request. The timeout never makes a request fail.
	//
	// The default, 0, means 30 s with several connections. With one connection it means no timeout: a
	// request waits as long as its connection lives. When the connection breaks, the kernel resends its
	// requests on the new connection. If reconnecting took more than 3 s, they are resent at once.
	// Otherwise they are resent at most 3 s after the break.
	//
	// With a timeout, a failover lasts until the oldest request has timed out, because the driver does
	// not resend the request before then.
	RequestTime time.Duration
	// TLS, if set, makes TLS mandatory. If its ServerName is empty, the host of the address is
	// used. The kernel does not support TLS, so this process then carries all data between the
	// kernel and the servers. While the process is not running, the device's requests wait.
	TLS *tls.Config
	// RenewedTLS, if set, replaces TLS. It is called once per connection, and returns the configuration to use.
	RenewedTLS func() *tls.Config
	// Token, if set, is called once per connection, and returns client.Options.Token.
	Token func() string
	// Directory, if set, replaces Gateways, TLS and RenewedTLS in the choice of a server.
	Directory Directory
	// DeadTime is how long the kernel waits for a new connection before requests fail. 0 means
	// forever.
	DeadTime time.Duration
	// Machine identifies this machine, even after a reset. Servers then drop unread requests that
	// the machine sent before the reset, so those cannot overwrite newer writes. If it is empty,
	// only connections of the same device are protected in this way.
	Machine string
	// Host is this machine's human-readable name. Exclusive locks all other machines out of the export
	// until this machine has detached or is gone. Only Firn's servers support Exclusive; with other
	// servers, Attach fails.
	Host      string
	Exclusive bool
	// WriteThrough tells the kernel that the export has no volatile cache, which saves a round trip for each
	// flush. Set it only if the servers make every write durable before they answer, as Firn's do.
	WriteThrough bool
	// Incarnation must be higher than that of any earlier device of this machine. The current time
	// will do. See wire.Session.
	Incarnation uint64
	// Turns limits how many devices query a server at once. A process with many devices should give them all the
	// same Turns. nil means no limit.
	Turns *Turns
	// Survey, if set, watches the server for this device and others. Devices with the same Credentials then share
	// connections for that, so they must have the same TLS and Token.
	Survey      *Survey
	Credentials string
	// Kernel is the driver. nil means this machine's.
	Kernel Kernel
	// Log receives the device's messages. If it is nil, they are discarded.
	Log   *slog.Logger
	Clock clock.Clock
	// Changed is called when the Status has changed, and before a new incarnation connects. Calls
	// do not overlap, and must not block.
	Changed func(Status)

	// slack is added to the short time limits. Only tests set it.
	slack time.Duration
}

// Status is the state of an attached device.
type Status struct {
	Export string `json:"volume"`
	// Backend identifies the volume to the kernel. It is the volume's UUID.
	Backend string `json:"backend"`
	Index   int    `json:"index"`
	Bytes   int64  `json:"size_bytes"`
	// ReadOnly means that the device takes no writes.
	ReadOnly bool `json:"read_only,omitempty"`
	// Gateway is the server in use, or the last one.
	Gateway     string   `json:"gateway"`
	Gateways    []string `json:"gateways"`
	Connections int      `json:"connections"`
	// TLS means that the connections use TLS.
	TLS bool `json:"tls"`
	// Live is how many of the Connections exist now.
	Live int `json:"live"`
	// Reconnects counts connections that replaced lost ones. Moves counts those of them that went
	// to another server.
	Reconnects uint64 `json:"reconnects"`
	Moves      uint64 `json:"moves"`
	// DownMillis is the total time without any connection, LongestMillis the longest such time.
	DownMillis    int64 `json:"down_ms"`
	LongestMillis int64 `json:"longest_down_ms"`
	// Problem is why connections are missing. It is empty if none are.
	Problem string `json:"problem,omitempty"`
	// Exclusive means that no other machine can use the volume.
	Exclusive bool `json:"exclusive"`
	// Others names the other hosts that used the volume when this device last connected.
	Others string `json:"others,omitempty"`
	// Session, Incarnation and Tenure are needed to adopt the device later. Tenure tells the servers
	// whether another machine has taken the volume in the meantime.
	Session     string `json:"session"`
	Incarnation uint64 `json:"incarnation"`
	Tenure      uint64 `json:"tenure,omitempty"`
}

// Device is an attached device.
type Device struct {
	cfg     Config
	kernel  Kernel
	session [16]byte

	mu     sync.Mutex
	status Status
	slots  []connSlot
	// byID is true if the volume is no longer named Config.Export. The device then requests it from the servers by
	// its UUID.
	byID bool
	// downSince is when the last connection was lost, or 0 if there is a connection.
	downSince clock.Instant

	// next is the gateway to try first for new connections. If it is empty, the current gateway is tried
	// first.
	next string

	// adopted means that the kernel may have connections that this process did not make.
	adopted bool
	// lost means that Kernel.Lost has been called, so the kernel requeues the requests in flight. Only
	// Run uses it.
	lost bool
	// hasty is true if the kernel's request timeout may differ from Config.RequestTime, because it is shortened
	// while the device leaves a server (see leave.go). Only Run uses it.
	hasty   bool
	growing bool
	// answered is when the server was last known to work. Only probe uses it.
	answered clock.Instant
	// apart is true if the device's own last query has failed. Survey then does not ask for it, lest it delay others.
	apart atomic.Bool
	// hurt is signaled when a connection may be dead.
	hurt chan struct{}
	// stopping is signaled when a server reports that it is shutting down. It carries the device's status
	// from just before the query.
	stopping chan Status
	// queue is a mutex that serializes the calls of Kernel.Watch. age is the duration that the next of those calls
	// will pass: the one most recently given to Device.setCheckAge.
	queue sync.Mutex
	age   atomic.Int64
	// notifying serializes the calls of Config.Changed, so that the last call has the newest status.
	notifying sync.Mutex
	// calls tracks the device's goroutines.
	calls   sync.WaitGroup
	tunnels tlsTunnels
}

// connSlot is one of the kernel's connections.
type connSlot struct {
	// fd is -1 if this process does not have the socket.
	fd   int
	dead bool
}

func (c *Config) check() error {
	if c.Export == "" || len(c.Gateways) == 0 {
		return block.Errorf(block.Invalid, "an export and a gateway are required")
	}
	if c.Connections == 0 {
		c.Connections = 1
	}
	if c.Connections < 1 || c.Connections > MaxConnections {
		return block.Errorf(block.Invalid, "%d connections are not possible; use 1 to %d",
			c.Connections, MaxConnections)
	}
	if c.BlockBytes != 0 && c.BlockBytes != 512 && c.BlockBytes != 4096 {
		return block.Errorf(block.Invalid, "a block size of %d bytes is not possible; use 512 or 4096", c.BlockBytes)
	}
	if c.RequestTime == 0 && c.Connections > 1 {
		c.RequestTime = requestTimeSeveral
	}
	if c.RequestTime != 0 && c.RequestTime < time.Second {
		return block.Errorf(block.Invalid, "a request time of %v is too short; use at least one second", c.RequestTime)
	}
	if c.Log == nil {
		c.Log = slog.New(slog.DiscardHandler)
	}
	if c.Clock == nil {
		c.Clock = clock.System{}
	}
	if c.Changed == nil {
		c.Changed = func(Status) {}
	}
	return nil
}

func newDevice(cfg Config) (*Device, error) {
	if err := cfg.check(); err != nil {
		return nil, err
	}
	d := &Device{cfg: cfg, kernel: cfg.Kernel, hurt: make(chan struct{}, 1), stopping: make(chan Status, 1)}
	if d.kernel == nil {
		k, err := openKernel()
		if err != nil {
			return nil, err
		}
		d.kernel = k
	}
	d.status = Status{Export: cfg.Export, Gateways: cfg.Servers(), Connections: cfg.Connections,
		Exclusive: cfg.Exclusive, Index: -1}
	d.slots = make([]connSlot, cfg.Connections)
	for i := range d.slots {
		d.slots[i] = connSlot{fd: -1, dead: true}
	}
	return d, nil
}

// Attach connects a new device. It tries each gateway once. The error is Busy if another device of
// this machine has the volume.
func Attach(ctx context.Context, cfg Config) (*Device, error) {
	d, err := newDevice(cfg)
	if err != nil {
		return nil, err
	}
	if err := d.attach(ctx); err != nil {
		d.tunnels.close()
		d.closeSockets()
		return nil, errors.Join(err, d.kernel.Close())
	}
	return d, nil
}

func (d *Device) attach(ctx context.Context) error {
	if err := d.introduce(); err != nil {
		return err
	}
	fds := make([]int, 0, len(d.slots))
	defer func() { d.adoptSockets(fds) }()
	fd, export, err := d.dialAny(ctx)
	if err != nil {
		return err
	}
	fds = append(fds, fd)
	if len(d.slots) > 1 && export.Flags&wire.CanMultiConn == 0 {
		return block.Errorf(block.Invalid, "the server at %s does not allow several connections to %s",
			d.status.Gateway, d.cfg.Export)
	}
	backend := backendOf(export, d.cfg)
	for len(fds) < len(d.slots) {
		fd, next, err := d.enter(ctx, d.status.Gateway, uint32(len(fds)))
		if err != nil {
			return err
		}
		fds = append(fds, fd)
		if other := backendOf(next, d.cfg); other != backend {
			return block.Errorf(block.Unavailable, "%s at %s has just become another volume: %s, not %s",
				d.cfg.Export, d.status.Gateway, other, backend)
		}
	}
	if err := d.vacant(backend); err != nil { // another process may have been faster
		return err
	}
	size, blockBytes := d.cfg.size(export)
	if d.cfg.WriteThrough {
		export.Flags &^= wire.SendFlush | wire.SendFUA
	}
	index, err := d.kernel.Connect(Setup{
		Index: d.cfg.Index, Bytes: size, BlockBytes: blockBytes, Flags: uint64(export.Flags), FDs: fds,
		Backend: backend, RequestTime: d.cfg.RequestTime, DeadTime: d.cfg.DeadTime,
	})
	if err != nil {
		return err
	}
	d.status.Index, d.status.Backend, d.status.Bytes = index, backend, size
	d.status.ReadOnly = export.Flags&wire.ReadOnly != 0
	return nil
}

// introduce chooses the session ID of a new device.
func (d *Device) introduce() error {
	if d.cfg.Machine == "" {
		_, err := rand.Read(d.session[:])
		return err
	}
	sum := sha256.Sum256([]byte(d.cfg.Machine + "\x00" + d.cfg.Export))
	copy(d.session[:], sum[:])
	return nil
}

// size returns the size in bytes and the block size of a device for export e. The size is rounded down to
// whole blocks.
func (c *Config) size(e client.Export) (bytes int64, blockBytes int) {
	blockBytes = c.BlockBytes
	if blockBytes == 0 {
		blockBytes = 512
		if e.Blocks.Min > 512 {
			blockBytes = 4096
		}
	}
	return int64(e.Bytes) / int64(blockBytes) * int64(blockBytes), blockBytes
}

// adoptSockets records the sockets of the slots, in order.
func (d *Device) adoptSockets(fds []int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for i, fd := range fds {
		d.slots[i] = connSlot{fd: fd}
	}
	d.status.Live = len(fds)
}

// Adopt takes over a device that an earlier process attached. last is the final Status that the earlier
// process reported. All connections are replaced.
func Adopt(cfg Config, last Status) (*Device, error) {
	cfg.Connections = last.Connections
	d, err := newDevice(cfg)
	if err != nil {
		return nil, err
	}
	id, err := block.ParseUUID(last.Session)
	if err != nil {
		return nil, errors.Join(block.Wrap(block.Corrupt, err, "session of the device"), d.kernel.Close())
	}
	d.session, d.adopted = id, true
	// The kernel's request timeout may not be ours: the previous process may have shortened it to leave a server,
	// or may have had another RequestTime.
	d.hasty = d.cfg.RequestTime != 0
	gateways := d.status.Gateways
	d.status = last
	d.status.Gateways, d.status.Live, d.status.TLS = gateways, 0, cfg.TLSOf(last.Gateway) != nil
	d.downSince = d.cfg.Clock.Now()
	d.hurt <- struct{}{}
	return d, nil
}

// backendPrefix is how the description of Firn's exports begins. The volume's UUID follows.
const backendPrefix = "Firn volume "

// backendOf returns the identifier that the kernel keeps for a device: the UUID of a Firn volume,
// or the names of server and export if the server is not Firn.
func backendOf(e client.Export, cfg Config) string {
	if text, ok := strings.CutPrefix(e.Description, backendPrefix); ok {
		if _, err := block.ParseUUID(text); err == nil {
			return text
		}
	}
	return fmt.Sprintf("nbd://%s/%s", cfg.Gateways[0], cfg.Export)
}

// Status returns the current state.
func (d *Device) Status() Status {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.statusLocked()
}

func (d *Device) statusLocked() Status {
	s := d.status
	s.Session = block.FormatUUID(d.session)
	return s
}

// Path returns the path of the device.
func (d *Device) Path() string { return devicePath(d.Status().Index) }

func devicePath(index int) string { return fmt.Sprintf("/dev/nbd%d", index) }

// changed reports the status to Config.Changed.
func (d *Device) changed() {
	d.notifying.Lock()
	defer d.notifying.Unlock()
	d.cfg.Changed(d.Status())
}

// Close releases the device but leaves it connected. Call it after Run has returned. Without TLS,
// requests are served as long as the connections live. With TLS, requests block after Close, because this
// process carries their data.
//
// Some kernel calls block until the requests in flight have ended. Close waits at most heldTime for those
// calls: the requests may need a new connection or a disconnect, and the next process cannot provide
// either until this process has exited.
func (d *Device) Close() error {
	over := make(chan struct{})
	go func() { d.calls.Wait(); close(over) }()
	timer := time.NewTimer(heldTime)
	defer timer.Stop()
	select {
	case <-over:
	case <-timer.C:
		d.cfg.Log.Warn("the kernel still waits for requests in flight", "device", d.Path())
	}
	d.tunnels.close()
	d.closeSockets()
	return d.kernel.Close()
}

// closeSockets closes this process's descriptors of the sockets. The kernel has its own.
func (d *Device) closeSockets() {
	d.mu.Lock()
	defer d.mu.Unlock()
	for i := range d.slots {
		d.slots[i].release()
	}
}
