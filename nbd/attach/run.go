package attach

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
)

// Run keeps the device connected until ctx ends, or until somebody disconnects the device. In the
// latter case it returns nil.
func (d *Device) Run(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	w, err := newWatch(d)
	if err != nil {
		cancel()
		return err
	}
	defer w.close()
	defer cancel()
	d.calls.Go(func() { d.probe(ctx) })
	d.changed()
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case index := <-d.kernel.Dead():
			if !d.linkDead(index) {
				continue
			}
		case <-d.hurt:
		case seen := <-d.stopping:
			d.leave(ctx, seen)
		}
		if !d.connected() {
			d.cfg.Log.Info("the device was detached by somebody else", "device", d.Path())
			return nil
		}
		d.refresh()
		err := d.restore(ctx, w.add)
		switch {
		case errors.Is(err, errDisconnected):
			d.cfg.Log.Info("the device was detached by somebody else", "device", d.Path())
			return nil
		case err != nil:
			return err
		}
	}
}

// linkDead records that the kernel has reported a dead connection, and reports whether the device
// is ours. For a socket that another process created, the kernel's report is the only sign that it has died.
func (d *Device) linkDead(index int) (ours bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if index != d.status.Index {
		return false
	}
	for i := range d.slots {
		if s := &d.slots[i]; !s.dead && s.fd < 0 {
			s.dead = true
			break
		}
	}
	return true
}

// ErrReplaced means that another machine has taken over the volume. The device is shut down and its
// requests fail, because writes that this machine still has in memory must not reach the volume.
var ErrReplaced = errors.New("another host has taken the volume")

// end disconnects the device permanently, after another host has taken the volume.
func (d *Device) end(why error) error {
	s := d.Status()
	d.cfg.Log.Error("another host has taken the volume; the device ends, and its requests fail",
		"volume", d.cfg.Export, "device", d.Path(), "err", why)
	return errors.Join(fmt.Errorf("%w: %w", ErrReplaced, why), d.kernel.Disconnect(s.Index))
}

// errDisconnected means that somebody disconnected the device.
var errDisconnected = errors.New("the device was disconnected")

func (d *Device) connected() bool {
	s := d.Status()
	return d.kernel.Connected(s.Index, s.Backend)
}

// hurts signals Run that a connection may have ended, so that Run checks the connections. It does not block.
func (d *Device) hurts() {
	select {
	case d.hurt <- struct{}{}:
	default:
	}
}

// refresh checks which sockets are dead, and counts the live ones.
func (d *Device) refresh() {
	d.mu.Lock()
	defer d.mu.Unlock()
	live := 0
	for i := range d.slots {
		s := &d.slots[i]
		if !s.dead && gone(s.fd) {
			s.dead = true
		}
		if s.dead {
			s.release()
		} else {
			live++
		}
	}
	if d.status.Live > 0 && live == 0 {
		d.downSince = d.cfg.Clock.Now()
	}
	if live < d.status.Live {
		d.cfg.Log.Warn("connections lost", "volume", d.cfg.Export, "gateway", d.status.Gateway, "connections", live)
	}
	d.status.Live = live
}

// restore replaces dead connections until all are live. Meanwhile the device keeps using its live
// connections, because the server may be at its connection limit.
func (d *Device) restore(ctx context.Context, added func()) error {
	pause, said, logged := minPause, "", clock.Instant(0)
	for {
		dead := d.firstDead()
		if dead < 0 {
			return nil
		}
		d.holdBack()
		err := d.restoreOne(ctx, dead)
		if err == nil {
			pause = minPause
			added()
			continue
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if !d.connected() {
			return errDisconnected
		}
		if refusedAs(err, wire.RepErrReplaced) {
			return d.end(err)
		}
		if text := err.Error(); text != said {
			// Rate-limit this warning, because logs may be kept in memory. Logging only when the error text
			// changes is not enough: the text includes a port number, which may differ on each attempt.
			if now := d.cfg.Clock.Now(); said == "" || now.Sub(logged) > logEvery {
				d.cfg.Log.Warn("cannot connect; still trying", "volume", d.cfg.Export, "err", err)
				logged = now
			}
			d.problem(text)
			said = text
		}
		timer := time.NewTimer(pause)
		select {
		case <-ctx.Done():
		case seen := <-d.stopping:
			d.leave(ctx, seen)
		case <-timer.C:
		}
		timer.Stop()
		pause = min(2*pause, maxPause)
		d.refresh()
	}
}

// holdBack makes the kernel requeue the requests in flight. If that fails, holdBack is retried at the
// next attempt to connect.
func (d *Device) holdBack() {
	s := d.Status()
	if d.hasty {
		if err := d.kernel.RequestTime(s.Index, s.Backend, d.cfg.RequestTime); err != nil {
			d.cfg.Log.Warn("cannot set how long the kernel waits for an answer", "device", d.Path(), "err", err)
			return
		}
		d.hasty = false
	}
	if d.cfg.RequestTime != 0 || d.lost {
		return
	}
	if err := d.kernel.Lost(s.Index, s.Backend); err != nil {
		d.cfg.Log.Warn("cannot take back requests in flight; they are repeated late", "device", d.Path(), "err", err)
		return
	}
	d.lost = true
}

// goOn undoes holdBack, so that requests again wait as long as their connection lives. If goOn fails, any
// request that takes several seconds breaks the connection, and goOn is retried on the next connection.
func (d *Device) goOn(fd int) {
	if d.cfg.RequestTime != 0 {
		return
	}
	d.lost = false
	s := d.Status()
	if err := d.kernel.Restored(s.Index, s.Backend, fd); err != nil {
		d.cfg.Log.Warn("cannot let requests wait without a limit", "device", d.Path(), "err", err)
	}
	d.setCheckAge(s.Index, pollInterval)
}

// setCheckAge sets the age that a request must reach before the kernel checks whether its connection still
// exists. Setting the age may have to wait for the requests in flight; the returned channel is closed
// when it is done. If calls overlap, the last age wins.
func (d *Device) setCheckAge(index int, age time.Duration) <-chan struct{} {
	d.age.Store(int64(age))
	told := make(chan struct{})
	d.calls.Go(func() {
		defer close(told)
		d.queue.Lock()
		defer d.queue.Unlock()
		if err := d.kernel.Watch(index, time.Duration(d.age.Load())); err != nil {
			d.cfg.Log.Warn("if the connection breaks, requests in flight will be repeated late",
				"device", devicePath(index), "err", err)
		}
	})
	return told
}

func (d *Device) problem(text string) {
	d.mu.Lock()
	d.status.Problem = text
	d.mu.Unlock()
	d.changed()
}

func (d *Device) firstDead() int {
	d.mu.Lock()
	defer d.mu.Unlock()
	for i := range d.slots {
		if d.slots[i].dead {
			return i
		}
	}
	return -1
}

// restoreOne makes a new connection for the dead slot i. If other connections are live, it connects to
// their server. Otherwise it starts a new incarnation at any server.
func (d *Device) restoreOne(ctx context.Context, i int) error {
	before := d.Status()
	var fd int
	var export client.Export
	var err error
	if before.Live == 0 {
		fd, export, err = d.dialAny(ctx)
	} else {
		fd, export, err = d.enter(ctx, before.Gateway, uint32(i))
	}
	if err != nil {
		return err
	}
	if err := d.sameVolume(export, d.Status().Gateway); err != nil {
		shut(fd)
		return err
	}
	err = d.hand(ctx, i, fd, before)
	if errors.Is(err, errNoUse) && d.adopted && !export.Session {
		// The previous process's connection is alive, and this server cannot end it.
		shut(fd)
		d.goOn(-1)
		d.taken(i, -1, before)
		return nil
	}
	if err != nil {
		shut(fd)
	}
	return err
}

// sameVolume returns an error unless the export of the server at addr is the device's volume, and takes its writes.
func (d *Device) sameVolume(e client.Export, addr string) error {
	if backend, own := backendOf(e, d.cfg), d.Status().Backend; backend != own {
		return block.Errorf(block.NotFound, "%s at %s is now another volume: %s, not %s", d.cfg.Export, addr,
			backend, own)
	}
	// Writes had better wait than fail. But a volume that was made read-only must stay readable.
	if e.Restricted && !d.Status().ReadOnly {
		return block.Errorf(block.Denied,
			"%s now lets this machine only read %s: ask an admin for the role use, or detach it", addr, d.cfg.Export)
	}
	return nil
}

var errNoUse = errors.New("the kernel has no use for a new connection")

// hand gives fd to the kernel for slot i. Until the kernel has noticed that one of its sockets is
// dead, the kernel silently ignores new sockets, so hand repeats the call until the kernel takes fd.
func (d *Device) hand(ctx context.Context, i, fd int, before Status) error {
	ctx, cancel := context.WithTimeout(ctx, takeTime)
	defer cancel()
	for {
		taken, err := d.kernel.Reconnect(before.Index, before.Backend, fd)
		if err != nil {
			return err
		}
		if taken {
			d.goOn(fd)
			d.taken(i, fd, before)
			return nil
		}
		timer := time.NewTimer(20 * time.Millisecond)
		select {
		case <-ctx.Done():
			timer.Stop()
			return fmt.Errorf("%w: %w", errNoUse, ctx.Err())
		case <-d.kernel.Dead():
		case <-timer.C:
		}
		timer.Stop()
	}
}

func (d *Device) taken(i, fd int, before Status) {
	d.mu.Lock()
	d.slots[i] = connSlot{fd: fd}
	d.status.Live++
	d.status.Reconnects++
	if before.Gateway != d.status.Gateway {
		d.status.Moves++
	}
	if d.status.Live == 1 && d.downSince != 0 {
		down := d.cfg.Clock.Now().Sub(d.downSince)
		d.downSince = 0
		d.status.DownMillis += down.Milliseconds()
		d.status.LongestMillis = max(d.status.LongestMillis, down.Milliseconds())
		d.cfg.Log.Info("connected again", "volume", d.cfg.Export, "gateway", d.status.Gateway, "waited", down)
	}
	if d.status.Live == len(d.slots) {
		d.status.Problem = ""
	}
	d.mu.Unlock()
	d.changed()
}

// dialAny opens the export as connection 0 of a new incarnation (see wire.Session). It tries the gateways one
// after another, beginning with the one in use.
func (d *Device) dialAny(ctx context.Context) (int, client.Export, error) {
	d.mu.Lock()
	first := cmp.Or(d.next, d.status.Gateway)
	d.status.Incarnation = max(d.status.Incarnation+1, d.cfg.Incarnation)
	d.mu.Unlock()
	d.changed()
	var errs []error
	for _, addr := range rotated(d.listServers(), first) {
		fd, export, err := d.tryGateway(ctx, addr)
		if err == nil {
			d.mu.Lock()
			d.status.Gateway, d.next = addr, ""
			d.mu.Unlock()
			return fd, export, nil
		}
		if block.KindOf(err) == block.Busy || refusedAs(err, wire.RepErrReplaced) {
			return -1, client.Export{}, err // the other gateways would say the same
		}
		errs = append(errs, fmt.Errorf("gateway %s: %w", addr, err))
		if ctx.Err() != nil {
			break
		}
	}
	kind := block.NotFound
	for _, err := range errs {
		if !refusedAs(err, wire.RepErrUnknown) {
			kind = block.Unavailable
		}
	}
	return -1, client.Export{}, block.Wrap(kind, errors.Join(errs...), "no gateway accepts a connection for %s",
		d.cfg.Export)
}

// tryGateway first queries the export, which shows quickly whether the server is there at all. Only then does it
// open the export, which may take longer.
//
// tryGateway does not open a volume that is attached to another device of this machine. The server would mistake
// that device's connections for stale ones of the same session, and close them.
func (d *Device) tryGateway(ctx context.Context, addr string) (int, client.Export, error) {
	export, err := d.info(ctx, addr)
	if err == nil && d.Status().Index < 0 {
		err = d.vacant(backendOf(export, d.cfg))
	} else if err == nil {
		err = d.sameVolume(export, addr) // a server that has left its cluster must not hide the others
	}
	if err != nil {
		return -1, client.Export{}, err
	}
	return d.enter(ctx, addr, 0)
}

// vacant returns an error if another device of this machine has the volume.
func (d *Device) vacant(backend string) error {
	if other, taken := d.kernel.Find(backend); taken {
		return block.Errorf(block.Busy,
			"%s of this machine already has volume %s; use that device, or detach it first with `firn detach %s` and the --run-dir that it was attached with",
			devicePath(other), d.cfg.Export, devicePath(other))
	}
	return nil
}

// export returns the name by which the servers are asked for the export.
func (d *Device) export() string {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.byID {
		return d.status.Backend
	}
	return d.cfg.Export
}

// rotated returns the gateways, beginning with first.
func rotated(all []string, first string) []string {
	out := make([]string, 0, len(all))
	for _, g := range all {
		if g == first {
			out = append(out, g)
		}
	}
	for _, g := range all {
		if g != first {
			out = append(out, g)
		}
	}
	return out
}

// options returns the handshake options for the connection with the given number to addr.
func (d *Device) options(addr string, number uint32) client.Options {
	d.mu.Lock()
	session := wire.Session{ID: d.session, Connection: number, Incarnation: d.status.Incarnation}
	host := wire.Host{Name: d.cfg.Host, Exclusive: d.status.Exclusive, Tenure: d.status.Tenure}
	d.mu.Unlock()
	o := client.Options{Export: d.export(), Session: session, Host: host, TLS: d.cfg.TLSOf(addr)}
	if d.cfg.Token != nil {
		o.Token = d.cfg.Token()
	}
	return o
}

// enter connects to addr, completes the NBD handshake, and returns a socket that can be handed to the kernel.
// number is the connection's index within the session.
func (d *Device) enter(ctx context.Context, addr string, number uint32) (int, client.Export, error) {
	ctx, cancel := context.WithTimeout(ctx, enterTime)
	defer cancel()
	nc, export, err := client.EnterOver(ctx, addr, d.options(addr, number), byRecords)
	if err != nil {
		return -1, export, err
	}
	secured, isTLS := nc.(*tls.Conn)
	d.mu.Lock()
	d.status.TLS = isTLS
	outdated := export.Tenure != 0 && block.Epoch(export.Tenure).Era() < block.Epoch(d.status.Tenure).Era()
	d.status.Tenure, d.status.Others = max(d.status.Tenure, export.Tenure), export.Others
	d.mu.Unlock()
	if outdated {
		nc.Close()
		return -1, export, block.Errorf(block.Unavailable,
			"%s has volume %s as it was before `firn rescue`: turn that machine off", addr, d.cfg.Export)
	}
	if isTLS {
		fd, err := d.tunnels.open(secured)
		return fd, export, err
	}
	defer nc.Close()
	fd, err := socketOf(nc)
	return fd, export, err
}

// shutAll ends all connections, so that they are replaced.
func (d *Device) shutAll() {
	d.mu.Lock()
	defer d.mu.Unlock()
	for i := range d.slots {
		if !d.slots[i].dead {
			shutdown(d.slots[i].fd)
		}
	}
}

// dropSilent ends the connections whose server has stopped acknowledging data (see silent).
func (d *Device) dropSilent() {
	d.tunnels.dropSilent()
	d.mu.Lock()
	defer d.mu.Unlock()
	for i := range d.slots {
		if s := &d.slots[i]; !s.dead && silent(s.fd, silence) {
			shutdown(s.fd)
		}
	}
}

// probe regularly asks the current server for the export's size, or lets Config.Survey do so. If that server does
// not answer, probe makes the device fail over to another one.
func (d *Device) probe(ctx context.Context) {
	var due <-chan time.Time
	var findings <-chan finding
	if d.cfg.Survey == nil {
		tick := time.NewTicker(probeEvery)
		defer tick.Stop()
		due = tick.C
	} else {
		findings = d.cfg.Survey.join(d)
		defer d.cfg.Survey.leave(d)
	}
	d.answered = d.cfg.Clock.Now()
	for {
		select {
		case <-ctx.Done():
			return
		case <-due:
			d.check(ctx, finding{unknown: true})
		case f := <-findings:
			d.check(ctx, f)
		}
	}
}

// check acts on a finding, after asking the server itself if necessary.
func (d *Device) check(ctx context.Context, f finding) {
	d.dropSilent()
	s, own := d.Status(), f.unknown
	if own {
		export, err := d.info(ctx, s.Gateway)
		f = finding{server: s.Gateway, incarnation: s.Incarnation, export: &export, err: err}
		d.apart.Store(err != nil && s.Live > 0)
	}
	if own || f.relist {
		d.listServers()
	}
	now := d.cfg.Clock.Now()
	switch {
	case f.server != s.Gateway || f.incarnation != s.Incarnation || s.Live == 0:
	case f.err == nil:
		if f.export != nil {
			d.follow(*f.export)
		}
	case refusedAs(f.err, wire.RepErrShutdown):
		select {
		case d.stopping <- s:
		default:
		}
	case (refusedAs(f.err, wire.RepErrCutOff) || now.Sub(d.answered) > stuckTime) &&
		d.onlyOthersRespond(ctx, s.Gateway):
		if d.Status().Incarnation != s.Incarnation {
			break // the connections were replaced during the queries
		}
		d.cfg.Log.Warn("the gateway does not answer; connecting to another one", "gateway", s.Gateway, "err", f.err)
		d.demote(s.Gateway)
		d.shutAll()
	default:
		return
	}
	d.answered = now
}

// demote makes the next attempt begin with a gateway other than addr.
func (d *Device) demote(addr string) {
	servers := d.cfg.Servers()
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, g := range servers {
		if g != addr {
			d.next = g
			return
		}
	}
}

// follow grows the device if its volume has grown. To resize, the kernel stops the device's queue and
// waits for the requests in flight. So follow resizes in a separate goroutine, one resize at a time, and
// only while all connections are up.
//
// If a request's connection broke during that wait, the kernel would wait forever, because it accepts no
// new connection meanwhile. So before it resizes, follow calls Kernel.Settle to let long-running requests
// complete.
func (d *Device) follow(e client.Export) {
	size, _ := d.cfg.size(e)
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.growing || size <= d.status.Bytes || d.status.Live < len(d.slots) || backendOf(e, d.cfg) != d.status.Backend {
		return
	}
	d.growing = true
	index, backend := d.status.Index, d.status.Backend
	d.calls.Go(func() {
		err := d.kernel.Settle(index)
		d.mu.Lock()
		if err == nil && d.status.Live < len(d.slots) {
			d.growing = false
			d.mu.Unlock()
			return // the next probe tries again
		}
		d.mu.Unlock()
		if err == nil {
			err = d.kernel.Resize(index, backend, size)
		}
		d.mu.Lock()
		d.growing = false
		if err == nil {
			d.status.Bytes = size
		}
		d.mu.Unlock()
		if err != nil {
			d.cfg.Log.Warn("cannot grow the device with its volume", "device", devicePath(index), "err", err)
			return
		}
		d.cfg.Log.Info("the device has grown with its volume", "device", devicePath(index), "bytes", size)
		d.changed()
	})
}
