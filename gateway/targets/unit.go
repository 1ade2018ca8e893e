package targets

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/iscsi/scsi"
)

const (
	// enterTime is how long a command waits for its volume to be attached here.
	enterTime = 5 * time.Second
	// obeyTime is how long a change of reservations waits until the volume's owner applies it. If
	// the owner is dead, its lease must expire first, and the volume must be attached here.
	obeyTime = 10 * time.Second
	// activateTime limits SET TARGET PORT GROUPS. Initiators wait 60 s for it.
	activateTime = 25 * time.Second
	// reloadRetry is the pause after a failed attempt to apply changed reservations.
	reloadRetry = time.Second
)

// sharedUnit is the SCSI unit of a volume that has sessions here. It is the unit's block.Device and
// its scsi.Paths. A scsi.Unit lives as long as its sessions, but the volume comes and goes: the unit
// is active while the volume is attached here, and standby while another gateway has it. A snapshot
// has no owner, so its unit is active at every gateway.
//
// gateway.Gateway decides who has the volume. One goroutine, which runs the keep method, waits until no other
// gateway has the volume and then acquires it (gateway.Use.Patient). It repeats these steps, with the responsible
// methods in parentheses:
//
//  1. Wait until the commands of the previous attachment have ended (silent).
//  2. Wait for the volume (gateway.Enter).
//  3. Read the persistent reservations, which may have changed at another gateway.
//  4. Become active, and end the sessions that were here when the volume last left (install).
//  5. Become standby when the volume is lost (part). A fenced request also makes the unit standby. So does
//     retire, which then drains the requests in flight before the volume is handed over.
//
// Only that goroutine makes the unit active. A login (settle) and SET TARGET PORT GROUPS (Activate) ask the gateway
// to attach the volume, and then wait for the goroutine. Only Activate takes the volume from another gateway.
//
// The danger is a stale command. When a path fails, the initiator retries its commands at another gateway and
// goes on to write newer data. If the volume then comes back, a command that is still here would overwrite that
// data (F7). Such a command can be in one of three states:
//
//   - Running. Its operations fail while the unit is standby, and step 1 delays the next attachment until the
//     command has ended. attachedUse counts the running commands.
//   - Waiting in Enter for the attachment. It fails if another gateway was seen to own the volume
//     meanwhile, however briefly. moves counts these sightings.
//   - Unread in a socket, where it looks like a new one. Step 4 ends such sessions.
//
// Commands load the current attachment from u.now, without taking mu. To wait for a change of state, get the
// channel from u.change() first and check the state afterwards, so that no signal is missed.
type sharedUnit struct {
	v    *Server
	id   block.VolumeID
	name string
	unit *scsi.Unit
	shut func() // closes unit
	uses int    // sessions; guarded by v.mu

	snapshot bool

	now       atomic.Pointer[attachedUse] // nil while standby
	last      atomic.Pointer[attachedUse] // the previous attachment, whose commands may still run
	moves     atomic.Uint64               // how often another gateway was seen to own the volume
	activator atomic.Pointer[scsi.Nexus]  // the nexus that is activating the volume here, or nil
	geometry  atomic.Pointer[block.Geometry]
	stop      context.CancelFunc
	over      chan struct{} // closed when keep has ended

	mu      sync.Mutex
	changed chan struct{} // closed at the next change of state
	resize  func(block.Geometry)
}

var _ interface {
	block.Device
	scsi.Paths
} = (*sharedUnit)(nil)

func (v *Server) newUnit(ctx context.Context, g block.Geometry) (*sharedUnit, error) {
	u := &sharedUnit{v: v, id: g.ID, name: g.Name, snapshot: isSnapshot(g), over: make(chan struct{}),
		changed: make(chan struct{})}
	u.geometry.Store(&g)
	device, timed := v.gate.Wrap(u, Protocol)
	unit, err := scsi.NewUnit(ctx, scsi.Config{Device: device, Paths: u, Revision: "1",
		Store: reservationStore{v.store, g.ID, u.snapshot}})
	if err != nil {
		timed()
		return nil, err
	}
	u.shut = func() { unit.Close(); timed() }
	unit.Abort = func(by *scsi.Nexus, match func(*scsi.Nexus) bool) { v.server.AbortTasks(unit, by, match) }
	u.unit = unit
	return u, nil
}

// start starts the goroutine keep, which switches the unit between active and standby until close is called.
func (u *sharedUnit) start() {
	life, stop := context.WithCancel(context.Background())
	u.stop = stop
	go u.keep(life)
}

// close ends the unit after its last session.
func (u *sharedUnit) close() {
	u.stop()
	<-u.over
	u.shut()
}

// settle prepares the unit for a new session. It makes the unit active if no gateway has the volume.
func (u *sharedUnit) settle(ctx context.Context) error {
	if u.now.Load() != nil {
		return nil
	}
	u.v.gate.MakeWay(ctx, u.id)
	standby, err := u.standsBy(ctx)
	if standby || err != nil {
		return err
	}
	if err = u.attach(ctx, gateway.Release{}); !errors.Is(err, block.Busy) {
		return err
	}
	// Another gateway was faster, or the volume was just taken from here.
	if standby, _ := u.standsBy(ctx); standby || u.v.gateway.Yields(u.id) > 0 && len(u.v.view.others()) > 0 {
		return nil
	}
	return err
}

// standsBy reports whether another gateway has the volume and serves it over iSCSI. If that gateway has the
// volume but serves no iSCSI, standsBy returns an error: the new session is refused rather than kept waiting.
// standsBy asks the metadata store, because gateway.Owner may lag. With a stale answer, a login would wait for
// a volume that another gateway has just attached.
func (u *sharedUnit) standsBy(ctx context.Context) (bool, error) {
	owner, err := u.v.view.owner(ctx, u.id)
	if err != nil || owner == "" || owner == u.v.view.self {
		return false, nil // the attach will report the reason
	}
	if g, live := u.v.view.gateway(owner); live && g.Tag == 0 {
		return false, block.Errorf(block.Busy,
			"volume %q is attached to gateway %q, which serves no iSCSI: disconnect its clients there, or run `firn detach %s`",
			u.name, owner, u.name)
	}
	return true, nil
}

// keep serves the volume whenever this gateway has it, until the unit's last session has left.
func (u *sharedUnit) keep(ctx context.Context) {
	defer close(u.over)
	for u.silent(ctx) == nil {
		lost := make(chan error, 1)
		h, err := u.v.gateway.Enter(ctx, u.id, gateway.Use{Volume: u.name, Movable: true, Patient: true,
			Lost: func(err error) { lost <- err }})
		if err != nil {
			return // the last session has left, or the gateway stops
		}
		u.serve(ctx, h, lost)
		h.Release()
	}
}

// serve makes the unit active until the volume is lost.
func (u *sharedUnit) serve(ctx context.Context, h *gateway.Handle, lost <-chan error) {
	by := u.activator.Load()
	if err := u.unit.ReloadReservations(ctx, by); err != nil {
		u.v.log.Warn("cannot read the reservations of a volume that was attached here; trying again",
			"volume", u.name, "err", err)
		select {
		case <-time.After(reloadRetry):
		case <-ctx.Done():
		}
		return
	}
	if h.Ended() != nil {
		return
	}
	defer h.NotifyResize(u.resized)()
	a := newAttachedUse(h)
	u.install(a, by)
	select {
	case why := <-lost:
		u.lost(a, why)
	case <-ctx.Done():
	}
}

// silent waits for the commands that were still running when the volume was lost.
func (u *sharedUnit) silent(ctx context.Context) error {
	last := u.last.Load()
	if last == nil {
		return nil
	}
	select {
	case <-last.quiet:
		return nil
	case <-ctx.Done():
		return block.Wrap(block.Unavailable, ctx.Err(),
			"volume %q: commands from before it was lost here have not ended", u.name)
	}
}

// attach attaches the volume here and waits until the unit is active. The error is Busy if another
// gateway has the volume and does not give it up.
func (u *sharedUnit) attach(ctx context.Context, want gateway.Release) error {
	if err := u.silent(ctx); err != nil {
		return err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	h, err := u.v.gateway.Enter(ctx, u.id, gateway.Use{Volume: u.name, Movable: true, Want: want, Lost: cancel})
	if err != nil {
		return err
	}
	defer h.Release()
	for {
		changed := u.change()
		if u.now.Load() != nil {
			return nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return block.Wrap(block.Unavailable, context.Cause(ctx), "volume %q does not become active here", u.name)
		}
	}
}

func (u *sharedUnit) install(a *attachedUse, by *scsi.Nexus) {
	before := u.Geometry()
	u.now.Store(a)
	if after := a.Geometry(); after.SizeBytes != before.SizeBytes {
		u.resized(after)
	}
	stale := u.unit.Gained(by)
	u.v.server.EndSessions(u.unit, stale,
		"the volume was attached here again: commands from before it left must not take effect now")
	log := u.v.log.With("volume", u.name)
	if by != nil {
		log = log.With("initiator", by.Initiator) // the initiator that ordered the activation
		u.v.explicit.Add(1)
	} else {
		u.v.implicit.Add(1)
	}
	log.Info("the volume's iSCSI sessions are active here")
	u.signal()
}

// lost makes the unit standby after its attachment has ended.
func (u *sharedUnit) lost(a *attachedUse, why error) {
	if !u.part(a) {
		return
	}
	if g := u.Geometry(); g.SizeBytes != a.Geometry().SizeBytes { // the new owner has changed the size
		u.resized(g)
	}
	u.v.log.Warn("the volume is no longer attached here; its iSCSI sessions are standby", "volume", u.name, "err", why)
	u.signal()
}

// retire makes the unit standby and waits for the requests in flight.
func (u *sharedUnit) retire(ctx context.Context) {
	a := u.now.Load()
	if a == nil {
		return
	}
	g := a.Geometry()
	u.geometry.Store(&g)
	if !u.part(a) {
		return
	}
	if !a.drain(ctx) {
		u.v.log.Warn("handing over a volume with requests in flight, which fail", "volume", u.name)
	}
	u.signal()
}

// part takes an attachment out of use and reports whether it was in use. The next attachment waits
// until this one's commands have ended.
func (u *sharedUnit) part(a *attachedUse) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.now.Load() != a {
		return false
	}
	u.last.Store(a)
	u.now.Store(nil)
	u.unit.Lost()
	a.finish()
	return true
}

// change returns a channel that is closed at the next change of state.
func (u *sharedUnit) change() <-chan struct{} {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.changed
}

// signal wakes everyone who waits for a change of state.
func (u *sharedUnit) signal() {
	u.mu.Lock()
	defer u.mu.Unlock()
	close(u.changed)
	u.changed = make(chan struct{})
}

// ownerChanged is called when another gateway may have attached the volume or given it up.
func (u *sharedUnit) ownerChanged() {
	if u.v.gateway.Owner(u.id) != "" {
		u.moves.Add(1)
	}
	if u.now.Load() == nil {
		u.unit.AccessChanged()
		u.signal()
	}
}

// State implements scsi.Paths.
func (u *sharedUnit) State() scsi.AccessState {
	switch {
	case u.now.Load() != nil:
		return scsi.AccessOptimized
	case u.v.gateway.Owner(u.id) == "" && u.v.gateway.Yields(u.id) == 0:
		return scsi.AccessTransition
	}
	return scsi.AccessStandby
}

// Groups implements scsi.Paths.
func (u *sharedUnit) Groups() []scsi.PortGroup {
	mine, owner := u.State(), u.v.gateway.Owner(u.id)
	return u.v.view.groups(mine, func(gateway string) bool {
		return u.snapshot || gateway == owner && mine != scsi.AccessOptimized
	})
}

// Enter implements scsi.Paths. If another gateway has the volume while a command waits here,
// however briefly, the command fails: the initiator may have repeated it there.
func (u *sharedUnit) Enter(ctx context.Context) (leave func(), err error) {
	if a := u.now.Load(); a != nil && a.beginCommand() {
		return a.leave, nil
	}
	moves := u.moves.Load()
	timer := time.NewTimer(enterTime)
	defer timer.Stop()
	for {
		changed := u.change()
		if u.moves.Load() != moves || u.v.gateway.Owner(u.id) != "" || u.v.gateway.Yields(u.id) > 0 {
			return nil, u.standbyError()
		}
		if a := u.now.Load(); a != nil && a.beginCommand() {
			return a.leave, nil
		}
		select {
		case <-changed:
		case <-timer.C:
			return nil, block.Errorf(block.Unavailable, "volume %q is not attached yet", u.name)
		case <-ctx.Done():
			return nil, block.Wrap(block.Canceled, ctx.Err(), "volume %q is not attached yet", u.name)
		}
	}
}

// Activate implements scsi.Paths.
func (u *sharedUnit) Activate(ctx context.Context, by *scsi.Nexus) error {
	ctx, cancel := context.WithTimeout(ctx, activateTime)
	defer cancel()
	u.activator.Store(by)
	defer u.activator.CompareAndSwap(by, nil)
	err := u.attach(ctx, gateway.Release{Cause: gateway.Ordered, By: by.Initiator})
	if err != nil {
		u.v.log.Warn("cannot make the volume active here, as an initiator has ordered",
			"volume", u.name, "initiator", by.Initiator, "err", err)
	}
	return err
}

// ReservationsChanged implements scsi.Paths. It asks the metadata store for the owner even if this
// gateway believes that it owns the volume. The gateway may have lost the volume without knowing it
// yet.
func (u *sharedUnit) ReservationsChanged(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, obeyTime)
	defer cancel()
	for {
		changed := u.change()
		err := u.haveObeyed(ctx)
		if err == nil {
			return nil
		}
		select {
		case <-changed:
		case <-time.After(reloadRetry):
		case <-ctx.Done():
			return block.Wrap(block.Unavailable, err,
				"the reservations of volume %q have changed, but its gateway does not obey them yet", u.name)
		}
	}
}

// haveObeyed makes the volume's owner reload the reservations. If the volume has no owner, its last owner may
// still be running, cut off from the metadata store, and enforcing the old reservations. haveObeyed then
// attaches the volume here, which fences that gateway and makes this gateway read the new reservations.
//
// gateway.Owner may lag, and so must not be used here: a former owner would answer, while the new
// one goes on accepting writes from an initiator that was preempted.
func (u *sharedUnit) haveObeyed(ctx context.Context) error {
	owner, err := u.v.view.owner(ctx, u.id)
	if err != nil {
		return err
	}
	if owner != "" && owner != u.v.view.self {
		if err = u.v.others.ReservationsChanged(ctx, owner, u.id); errors.Is(err, block.NotFound) {
			return nil
		}
		return err
	}
	if u.now.Load() != nil {
		return nil
	}
	h, err := u.v.gateway.Enter(ctx, u.id, gateway.Use{Volume: u.name, Movable: true})
	if err == nil {
		h.Release()
	}
	return err
}

func (u *sharedUnit) standbyError() error {
	return block.Errorf(block.Fenced, "volume %q is standby here", u.name)
}
