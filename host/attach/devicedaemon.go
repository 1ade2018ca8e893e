package attach

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"time"

	"firn.io/firn/internal/accept"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/nbd/attach"
)

const (
	// maxKept is the keeper's limit both on devices and on concurrent requests.
	maxKept = 2048
	// filesPerDevice is how many file descriptors a device may need at once while it reconnects over TLS.
	// spareFiles is the number of descriptors reserved for the rest of the process.
	filesPerDevice = 16
	spareFiles     = 64
)

// deviceDaemon keeps many devices in one process. Each is an attachment like that of `firn attach`,
// with its own lock, state, log and goroutines, so devices do not wait for each other.
type deviceDaemon struct {
	log *slog.Logger
	dir string
	// capacity is the maximum number of devices.
	capacity int
	// keep is deviceAttachment.keep, except in tests.
	keep func(a *deviceAttachment, ctx context.Context, ready func(View) error) error
	// standalone and relay are as in DaemonOptions.
	standalone bool
	relay      func(ctx context.Context, command []byte, started func(pid int)) error

	relays children
	// mounting has the mount points whose relays are starting.
	mounting sync.Map
	turns    attach.Turns
	survey   attach.Survey
	clusters sharedClusters
	// tasks are the goroutines of devices and calls.
	tasks   sync.WaitGroup
	mu      sync.Mutex
	devices map[string]*keptDevice
	calls   int
	closed  bool
	// certificates caches the contents of the files that tls names.
	tls          certs.Files
	certificates *certs.Certificates
}

// keptDevice is a volume that the keeper has, or is attaching.
type keptDevice struct {
	stop context.CancelCauseFunc
	// The channel "ready" is closed once view is set. The channel "over" is closed once the device's goroutine has
	// finished and err is set.
	ready, over chan struct{}
	view        View
	err         error
}

// serve answers requests until ctx ends, or until the channel "idle" ticks while the keeper has no devices, relays or
// requests, unless it is standalone. The devices stay attached when serve returns.
func (k *deviceDaemon) serve(ctx context.Context, l net.Listener, idle <-chan time.Time) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	k.devices = map[string]*keptDevice{}
	k.clusters.log = k.log
	k.tasks.Go(func() { k.survey.Run(ctx) })
	listeners := accept.New()
	var err error
	k.tasks.Go(func() {
		defer cancel()
		err = listeners.Serve(l, k.log, func(nc net.Conn) { k.respond(ctx, nc) })
	})
	for closed := false; !closed; {
		select {
		case <-ctx.Done():
		case <-idle:
		}
		k.mu.Lock()
		work := len(k.devices) + k.calls + k.relays.reap()
		closed = ctx.Err() != nil || !k.standalone && work == 0
		k.closed = closed
		k.mu.Unlock()
	}
	listeners.Close()
	cancel()
	k.tasks.Wait()
	if errors.Is(err, accept.ErrClosed) {
		return nil
	}
	return err
}

// respond serves one connection. A keeper that is ending gives no answer, so that the sender starts a new one.
func (k *deviceDaemon) respond(life context.Context, nc net.Conn) {
	defer nc.Close()
	k.mu.Lock()
	if k.closed {
		k.mu.Unlock()
		return
	}
	k.calls++
	crowded := k.calls > maxKept
	k.tasks.Add(1)
	k.mu.Unlock()
	defer k.tasks.Done()
	defer func() {
		k.mu.Lock()
		defer k.mu.Unlock()
		k.calls--
	}()
	ctx, cancel := context.WithTimeout(life, responseTimeout)
	defer cancel()
	defer context.AfterFunc(ctx, func() { nc.SetReadDeadline(time.Now()) })()
	var v View
	r, err := readRequest(nc)
	switch {
	case err != nil:
	case crowded:
		err = block.Errorf(block.Unavailable, "the keeper has %d requests already", maxKept)
	case r.Do == doAttach || r.Do == doAdopt:
		v, err = k.attach(ctx, life, r)
	case r.Do == doRelease || r.Do == doDetach:
		err = k.release(ctx, r)
	case r.Do == doRelay:
		err = k.startRelay(ctx, r)
	default:
		err = block.Errorf(block.Unsupported, "the keeper cannot %.80q", r.Do)
	}
	if life.Err() == nil && nc.SetWriteDeadline(time.Now().Add(releaseTime)) == nil {
		json.NewEncoder(nc).Encode(outcomeOf(v, err)) // the sender may have given up
	}
}

// attach attaches or takes over the volume's device, and returns once it is ready. ctx bounds only this wait. The
// context "life" bounds the goroutine that keeps the device connected.
func (k *deviceDaemon) attach(ctx, life context.Context, r daemonRequest) (View, error) {
	a, err := k.attachment(r)
	if err != nil {
		return View{}, err
	}
	for ctx.Err() == nil {
		d, isNew, err := k.begin(life, a)
		if err != nil {
			return View{}, err
		}
		select {
		case <-ctx.Done():
		case <-d.over:
		case <-d.ready:
		}
		switch {
		case isNew && isClosed(d.ready):
			return d.view, nil
		case isNew && isClosed(d.over):
			if d.err == nil {
				return View{}, block.Errorf(block.Unavailable, "volume %s was detached meanwhile", r.Volume)
			}
			return View{}, d.err
		case isClosed(d.ready) && !isClosed(d.over):
			if v, err := a.files.usable(); err == nil {
				return v, a.mustMatch(v)
			} else if !isKind(err, block.NotFound) {
				return v, err
			}
		}
		// An earlier request has failed, or its device is ending.
		select {
		case <-ctx.Done():
		case <-d.over:
		}
	}
	return View{}, errNotYet(k.dir, r.Volume)
}

// startRelay starts one relay at a time for a mount point. A driver that was restarted repeats its request, and two
// relays that start together would both mount.
func (k *deviceDaemon) startRelay(ctx context.Context, r daemonRequest) error {
	if _, busy := k.mounting.LoadOrStore(r.MountPoint, true); busy {
		return block.Errorf(block.Unavailable, "the keeper is still mounting %s: try again", r.MountPoint)
	}
	defer k.mounting.Delete(r.MountPoint)
	return k.relay(ctx, r.Relay, k.relays.Started)
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// attachment checks a request, and returns its attachment, which has no log yet.
func (k *deviceDaemon) attachment(r daemonRequest) (*deviceAttachment, error) {
	o := MachineOptions{Gateways: r.Gateways, RunDir: k.dir, TLS: r.TLS, Search: r.Search}.device()
	k.mu.Lock()
	if k.tls == r.TLS {
		o.certificates = k.certificates
	}
	k.mu.Unlock()
	cfg, err := o.config(r.Volume)
	if err != nil {
		return nil, err
	}
	o.certificates.LogTo(k.log)
	k.mu.Lock()
	k.tls, k.certificates = o.TLS, o.certificates
	k.mu.Unlock()
	o.Key.Encrypt, cfg.Turns = r.Key != nil, &k.turns
	cfg.Survey, cfg.Credentials = &k.survey, fmt.Sprintf("%q", []string{o.TLS.CA, o.TLS.Cert, o.TLS.Key})
	return &deviceAttachment{cfg: cfg, options: o, files: attachFiles{o.RunDir, r.Volume}, clusters: &k.clusters,
		adoptOnly: r.Do == doAdopt, key: r.Key, state: View{DeviceDaemon: true}}, nil
}

// begin starts the goroutine that keeps an attachment's device connected. If the keeper already has a device for
// that volume, begin returns the existing device instead.
func (k *deviceDaemon) begin(life context.Context, a *deviceAttachment) (d *keptDevice, isNew bool, err error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	volume := a.cfg.Export
	if d := k.devices[volume]; d != nil {
		return d, false, nil
	}
	if len(k.devices) >= k.capacity {
		return nil, false, block.Errorf(block.NoSpace,
			"this machine has %d devices and no room for more: detach one, or raise `ulimit -n` (%d open files per device, at most %d devices)",
			len(k.devices), filesPerDevice, maxKept)
	}
	ctx, stop := context.WithCancelCause(life)
	d = &keptDevice{stop: stop, ready: make(chan struct{}), over: make(chan struct{})}
	k.devices[volume] = d
	k.tasks.Go(func() {
		defer stop(nil)
		d.err = k.run(ctx, a, d)
		k.mu.Lock()
		defer k.mu.Unlock()
		delete(k.devices, volume)
		close(d.over)
	})
	return d, true, nil
}

// run keeps one device connected. It logs to the device's own log file, as the background process of `firn attach`
// would.
func (k *deviceDaemon) run(ctx context.Context, a *deviceAttachment, d *keptDevice) error {
	log, err := a.files.openLog()
	if err != nil {
		return err
	}
	defer log.Close()
	a.log = slog.New(slog.NewTextHandler(log, nil))
	err = k.keep(a, ctx, func(v View) error {
		clear(a.key)
		d.view = v
		close(d.ready)
		return nil
	})
	if err != nil {
		a.log.Warn("the device is not kept", "volume", a.cfg.Export, "err", err)
	}
	return err
}

// release stops the goroutine that keeps a volume's device connected, if there is one, and waits for it to finish.
func (k *deviceDaemon) release(ctx context.Context, r daemonRequest) error {
	k.mu.Lock()
	d := k.devices[r.Volume]
	k.mu.Unlock()
	if d == nil {
		return nil
	}
	var cause error
	if r.Do == doDetach {
		cause = errDetach
	}
	d.stop(cause)
	select {
	case <-ctx.Done():
		return errNotYet(k.dir, r.Volume)
	case <-d.over:
	}
	if isClosed(d.ready) && !errors.Is(d.err, attach.ErrReplaced) {
		return d.err
	}
	return nil // there is no device to let go of
}
