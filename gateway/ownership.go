package gateway

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync/atomic"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

const (
	// DetachAfter is how long a volume stays attached after its last client has left (F6).
	DetachAfter = 5 * time.Second
	// yieldTime is how long a gateway refuses to reattach a volume after a Forced or Ordered release.
	// The clients that were cut off reconnect at once. Without the pause, they would take the volume back
	// before the clients that it was released for could get it.
	yieldTime = 5 * time.Second
	// callTimeout is how long this gateway waits for the owner to answer a release request with cause
	// Moved. Then it tries to attach the volume anyway. The wait is short because the client that has
	// moved here has other gateways to try.
	callTimeout = 500 * time.Millisecond
	// deferTime is how long a patient use (Use.Patient) waits before it attaches a volume that has become free,
	// so that the gateway that asked for the release gets the volume first.
	deferTime = 200 * time.Millisecond
	// GiveWayTime is how long background uses leave a volume to whoever has asked for its release.
	GiveWayTime = 3 * time.Second
	// attachRetry is the pause after a failed attach for a patient use.
	attachRetry = time.Second
)

// State is where a volume is, as seen from one gateway.
type State uint8

const (
	// Away: this gateway does not have the volume, and does not want it.
	Away State = iota
	// Requesting: another gateway has the volume, and was asked to release it.
	Requesting
	// Attaching: the volume is being fenced for this gateway (F1).
	Attaching
	// Here: clients can use the volume.
	Here
	// Leaving: the volume takes no new operations, and is about to be free.
	Leaving
)

// Cause is why a volume should be released. It decides which clients are disconnected.
type Cause uint8

const (
	// Idle releases the volume if it has no clients.
	Idle Cause = iota
	// Moved releases it because the client of Release.Session is at another gateway now. That client's
	// connections end. If there is any other client, the volume is not released.
	Moved
	// Ordered releases it because a host wants to use it at another gateway. If all clients can continue there
	// (Use.Movable), they are disconnected. Otherwise the volume is not released.
	Ordered
	// Forced releases it and disconnects all clients.
	Forced
)

// Session identifies a client across its connections to all gateways.
type Session struct {
	ID          [16]byte
	Incarnation uint64
}

// Release is a request to give up a volume.
type Release struct {
	Cause   Cause
	Session Session // for Moved
	// By is the host that gave an order, for the log.
	By string
}

// ReleaseResponse is the answer to a Release.
type ReleaseResponse uint8

const (
	// NotHere: the gateway does not have the volume.
	NotHere ReleaseResponse = iota
	// Free: other gateways can attach the volume now.
	Free
	// Busy: the volume was not released, because clients still use it.
	Busy
)

// Surroundings is an Ownership's interface to the rest of the system. All methods are called on the
// volume's loop. Each done callback is called there exactly once, after the method has returned.
type Surroundings interface {
	// Owner returns the other gateway that has the volume, or "". It may be out of date.
	Owner() string
	// Call asks another gateway to release the volume, as Release does. An error of kind Denied means that the
	// client on whose behalf it asked must be refused. Any other error means that the gateway did not answer.
	Call(ctx context.Context, gateway string, r Release, done func(a ReleaseResponse, clients int, err error))
	// Attach fences the volume for this gateway (F1). The Cache may be nil.
	Attach(done func(Backend, Cache, error))
	// End disconnects the clients that r applies to. The callback done is called when their operations in flight
	// have ended, or after a time limit. For Moved, an error of kind Denied means that the client has a
	// newer connection here.
	End(r Release, done func(error))
}

// Ownership decides who has one volume, as far as this gateway is concerned. It is a
// single-threaded core on the volume's loop:
//
//	Away -> Asking -> Attaching -> Here -> Leaving -> Away
//
// A volume is attached when a client enters, and only once if several enter together. It is released
// some time after the last client has left, or when another gateway asks for it. Safety does not depend
// on such requests: after the next attachment's Fence, the groups refuse anything that an earlier
// attachment still sends (F1).
type Ownership struct {
	loop   loop.Loop
	around Surroundings
	linger time.Duration
	log    *slog.Logger

	state    State
	uses     []*Use // in order of arrival
	volume   *Volume
	idle     loop.Timer // runs while the volume is here without clients
	retry    loop.Timer // next attempt to attach the volume for patient uses
	shut     int        // releases in progress; new uses wait until there are none
	waiting  []func()   // releases to be answered when the volume has left
	deferred []func()   // releases that wait for the end of an attach
	closed   bool
	refused  string        // why the last attach failed, as it was logged
	yields   clock.Instant // the volume is not attached here again before this time
	givesWay clock.Instant // background uses do not attach the volume before this time
	name     string        // the volume's name, if known

	// shown is a copy of the state, for other goroutines to read.
	shown atomic.Pointer[ownershipView]
}

// ownershipView is what other goroutines see of an Ownership. volume is nil unless the volume is attached.
type ownershipView struct {
	volume  *Volume
	clients int
	yields  clock.Instant
}

// yieldsFor returns how much longer this gateway refuses to attach the volume. Any goroutine may call it.
func (o *Ownership) yieldsFor(now clock.Instant) time.Duration {
	if s := o.shown.Load(); s.yields != 0 {
		return max(0, s.yields.Sub(now))
	}
	return 0
}

// EndYield ends the pause after a forced release, when the clients that were cut off are kept out by other means.
func (o *Ownership) EndYield() {
	if o.yields != 0 {
		o.yields = 0
		o.show()
		o.OwnerChanged() // patient uses need not wait any longer
	}
}

// Use is one client's use of a volume, from Enter to Leave.
type Use struct {
	// Volume is the volume's name, for the log.
	Volume string
	// Want is the request to send to the gateway that has the volume. If its cause is Idle, none is sent.
	Want Release
	// Movable means that the client can go on at another gateway.
	Movable bool
	// Patient makes the use wait while another gateway has the volume, or while the volume cannot be
	// attached. That gateway is not asked to release it, so Want has no effect. A waiting use does not
	// count as a client, and fails only if this gateway stops.
	Patient bool
	// Background marks work of the gateway itself. It keeps the volume attached, but is no client: any release
	// ends it.
	Background bool
	// Ready is called once, unless the use leaves before that.
	Ready func(*Volume, error)
	// Lost, if set, is called when the volume is gone before the use has left. That ends the use.
	Lost func(error)

	granted   bool
	requested string             // the gateway that Want was sent to
	giveUp    context.CancelFunc // cancels that request
}

// OwnershipOptions configures an Ownership.
type OwnershipOptions struct {
	Loop   loop.Loop
	Around Surroundings
	// DetachAfter defaults to the constant of that name.
	DetachAfter time.Duration
	Log         *slog.Logger
}

// NewOwnership returns the Ownership of a volume that is not attached here.
func NewOwnership(opt OwnershipOptions) *Ownership {
	if opt.DetachAfter == 0 {
		opt.DetachAfter = DetachAfter
	}
	if opt.Log == nil {
		opt.Log = slog.New(slog.DiscardHandler)
	}
	o := &Ownership{loop: opt.Loop, around: opt.Around, linger: opt.DetachAfter, log: opt.Log}
	o.show()
	return o
}

// State returns where the volume is.
func (o *Ownership) State() State { return o.state }

// show publishes the state to other goroutines. Call it before answering a caller: a caller that is told that
// it has the volume, or that the volume is free, may read the published state at once.
func (o *Ownership) show() {
	s := &ownershipView{clients: o.clients(), yields: o.yields}
	if o.state == Here || o.state == Leaving {
		s.volume = o.volume
	}
	o.shown.Store(s)
}

// clients counts the uses that have the volume, or that wait for it and are not patient.
func (o *Ownership) clients() (n int) {
	for _, u := range o.uses {
		if !u.Background && (u.granted || !u.Patient) {
			n++
		}
	}
	return n
}

// Enter begins a use. Kinds of errors that Ready gets: Busy (the text names the gateway that has
// the volume), Denied, Unavailable, and those of Surroundings.Attach.
func (o *Ownership) Enter(u *Use) {
	o.name = u.Volume
	if u.Want.Cause == Ordered {
		o.yields = 0
		o.show()
	}
	o.uses = append(o.uses, u)
	o.admit(u)
	o.show()
}

// admit grants or refuses a waiting use, or starts to get the volume for it.
func (o *Ownership) admit(u *Use) {
	switch {
	case o.closed:
		o.refuse(u, block.Errorf(block.Unavailable, "this gateway is stopping"))
	case o.state == Here && o.shut == 0:
		o.grant(u)
	case o.state == Here || o.state == Leaving: // o.left or o.open will admit it
	default:
		o.seek(u)
	}
}

func (o *Ownership) grant(u *Use) {
	if o.idle != nil {
		o.idle.Stop()
		o.idle = nil
	}
	o.quit(u)
	u.granted = true
	o.show()
	u.Ready(o.volume, nil)
}

func (o *Ownership) refuse(u *Use, err error) {
	if u.Patient && !o.closed {
		o.tend(attachRetry)
		return
	}
	o.drop(u)
	if o.state == Requesting && o.clients() == 0 {
		o.state = Away
	}
	o.show()
	u.Ready(nil, err)
}

// drop removes a use and reports whether it was there.
func (o *Ownership) drop(u *Use) bool {
	at := slices.Index(o.uses, u)
	if at < 0 {
		return false
	}
	o.uses = slices.Delete(o.uses, at, at+1)
	o.quit(u)
	return true
}

// quit cancels the release request that was sent on behalf of a use.
func (o *Ownership) quit(u *Use) {
	if u.giveUp != nil {
		u.giveUp()
		u.giveUp = nil
	}
}

// Leave ends a use. Further calls do nothing.
func (o *Ownership) Leave(u *Use) {
	if !o.drop(u) {
		return
	}
	switch {
	case o.clients() > 0:
	case o.state == Requesting:
		o.state = Away
	case o.state == Here:
		o.rest()
	}
	o.show()
}

// rest releases the volume after a while, unless a client enters before that.
func (o *Ownership) rest() {
	if o.idle == nil {
		o.idle = o.loop.After(o.linger, func() {
			o.idle = nil
			working := slices.ContainsFunc(o.uses, func(u *Use) bool { return u.Background })
			if o.state == Here && o.clients() == 0 && !working {
				o.leave()
			}
		})
	}
}

// tend sets a timer that attaches the volume for the waiting uses that have Use.Patient set, if no gateway has the
// volume by then.
func (o *Ownership) tend(after time.Duration) {
	if o.retry != nil {
		o.retry.Stop()
	}
	o.retry = o.loop.After(after, func() {
		o.retry = nil
		left := o.yieldsFor(o.loop.Now())
		switch {
		case o.state != Away && o.state != Requesting || o.clients() == len(o.uses):
		case left > 0:
			o.tend(left)
		case o.around.Owner() == "": // otherwise wait for the call of OwnerChanged
			o.attach()
			o.show()
		}
	})
}

// seek gets the volume for a use: from the gateway that has it, or else by attaching it at once.
func (o *Ownership) seek(u *Use) {
	if u.Patient {
		o.tend(deferTime)
		return
	}
	if left := o.yieldsFor(o.loop.Now()); left > 0 {
		o.refuse(u, block.Errorf(block.Busy,
			"volume %q was detached from this gateway by force: the gateway can attach it again in %d s, unless another one has it by then",
			o.name, int(left/time.Second)+1))
		return
	}
	if u.Background && o.loop.Now() < o.givesWay {
		o.refuse(u, block.Errorf(block.Busy, "volume %q was just released for another use", o.name))
		return
	}
	// A gateway whose last client has just left keeps the volume for a client that reconnects. So a use
	// with cause Idle does not ask it to release the volume.
	other := o.around.Owner()
	if other == "" || u.Want.Cause == Idle {
		o.attach()
		return
	}
	if u.requested == other {
		return
	}
	o.quit(u)
	ctx, cancel := context.WithCancel(context.Background())
	u.requested, u.giveUp = other, cancel
	if o.state == Away {
		o.state = Requesting
	}
	if u.Want.Cause == Moved {
		o.loop.After(callTimeout, func() {
			if o.state == Requesting && u.requested == other && u.giveUp != nil {
				o.attach()
				o.show()
			}
		})
	}
	o.around.Call(ctx, other, u.Want, func(a ReleaseResponse, clients int, err error) {
		if ctx.Err() == nil {
			cancel()
			u.giveUp = nil
			o.onResponse(u, a, clients, err)
			o.show()
		}
	})
}

// onResponse handles the answer to the release request that was sent for u. Even if the answer is Busy,
// it starts to attach: the attach waits a while for the volume, and the connections of the other
// gateway's clients may be about to close. Only an Ordered request fails at once on Busy.
func (o *Ownership) onResponse(u *Use, a ReleaseResponse, clients int, err error) {
	switch {
	case errors.Is(err, block.Denied):
	case a == Busy && u.Want.Cause == Ordered:
		err = block.Errorf(block.Busy,
			"volume %q has %d clients at gateway %q that cannot move: disconnect them, or cut them off with `firn detach %s --force`, which loses what they have not yet written",
			u.Volume, clients, u.requested, u.Volume)
	default:
		if err != nil {
			o.log.Warn("the gateway that has the volume does not answer; attaching it when its lease has ended",
				"volume", u.Volume, "gateway", u.requested, "err", err)
		}
		o.attach()
		return
	}
	o.refuse(u, err)
}

// OwnerChanged is called when Surroundings.Owner may have changed.
func (o *Ownership) OwnerChanged() {
	if o.state == Here || o.state == Leaving {
		return
	}
	for _, u := range slices.Clone(o.uses) {
		o.seek(u)
	}
	o.show()
}

func (o *Ownership) attach() {
	if o.state == Attaching {
		return
	}
	o.state = Attaching
	o.around.Attach(func(b Backend, c Cache, err error) {
		o.attached(b, c, err)
		o.show()
	})
}

func (o *Ownership) attached(b Backend, c Cache, err error) {
	deferred := o.deferred
	o.deferred = nil
	if err != nil {
		o.state = Away
		if why := err.Error(); o.refused != why {
			o.refused = why
			o.log.Warn("the volume cannot be attached", "volume", o.name, "err", why)
		}
		for _, u := range slices.Clone(o.uses) {
			o.refuse(u, err)
		}
	} else {
		o.refused, o.state = "", Here
		var v *Volume
		v = NewVolume(o.loop, b, c, func(err error) { o.lost(v, err) })
		o.volume = v
	}
	for _, f := range deferred {
		f()
	}
	o.open()
}

// open grants the volume to the waiting uses, if it is attached here.
func (o *Ownership) open() {
	for _, u := range slices.Clone(o.uses) {
		if o.state == Here && o.shut == 0 && !u.granted {
			o.grant(u)
		}
	}
	if o.state == Here && len(o.uses) == 0 {
		o.rest()
	}
}

// lost is called when another gateway has taken the volume, or when it was deleted. Operations of
// its uses fail from now on.
func (o *Ownership) lost(v *Volume, err error) {
	if o.volume != v || o.state != Here && o.state != Leaving {
		return
	}
	o.log.Warn("the volume is no longer attached here", "volume", v.Geometry().Name, "err", err)
	o.left(err)
}

// left is called when the volume is no longer attached here. It ends each granted Use and passes err to its Lost
// callback. Then it answers the waiting releases, and tries again to admit the waiting uses.
func (o *Ownership) left(err error) {
	if o.idle != nil {
		o.idle.Stop()
		o.idle = nil
	}
	o.state, o.volume = Away, nil
	o.show()
	for _, u := range slices.Clone(o.uses) {
		if u.granted && o.drop(u) && u.Lost != nil {
			u.Lost(err)
		}
	}
	waiting := o.waiting
	o.waiting = nil
	for _, f := range waiting {
		f()
	}
	for _, u := range slices.Clone(o.uses) {
		if slices.Contains(o.uses, u) {
			u.requested = ""
			o.admit(u)
		}
	}
	o.show()
}

// Release gives up the volume, unless it has clients that r does not disconnect. With an answer of Free,
// nothing here uses the volume any more, not even from the cache, and another gateway can attach it. An error
// of kind Denied means that the client in r.Session has a newer connection here.
func (o *Ownership) Release(r Release, done func(a ReleaseResponse, clients int, err error)) {
	defer o.show()
	o.givesWay = o.loop.Now().Add(GiveWayTime)
	switch r.Cause {
	case Moved:
		// The client's old connections must end even if the volume is not here (F7).
		o.around.End(r, func(err error) {
			if err != nil {
				done(NotHere, 0, err)
				return
			}
			o.Release(Release{Cause: Idle}, done)
		})
		return
	case Ordered, Forced:
		if o.state != Away {
			o.yields = o.loop.Now().Add(yieldTime)
			o.show()
		}
	}
	switch {
	case o.state == Away || o.state == Requesting:
		done(NotHere, 0, nil)
	case o.state == Leaving:
		o.waiting = append(o.waiting, func() { done(Free, 0, nil) })
	case o.state == Attaching && (r.Cause == Forced || o.clients() == 0):
		o.deferred = append(o.deferred, func() { o.Release(r, done) })
	case o.state == Attaching, !o.mayEnd(r):
		if r.Cause == Ordered {
			o.yields = 0
			o.show()
		}
		done(Busy, o.clients(), nil)
	case o.clients() == 0:
		o.waiting = append(o.waiting, func() { done(Free, 0, nil) })
		o.leave()
	default:
		if r.Cause != Forced {
			o.volume.limiter.lift() // the requests in flight must end soon
		}
		o.end(r, done)
	}
}

// mayEnd reports whether r could free the volume.
func (o *Ownership) mayEnd(r Release) bool {
	switch r.Cause {
	case Idle:
		return o.clients() == 0
	case Ordered:
		return !slices.ContainsFunc(o.uses, func(u *Use) bool { return !u.Movable && !u.Background })
	}
	return true
}

// end ends all uses and then releases the volume. A client that reconnects meanwhile has to wait.
func (o *Ownership) end(r Release, done func(ReleaseResponse, int, error)) {
	v := o.volume
	o.shut++
	o.around.End(r, func(err error) {
		defer o.show()
		o.shut--
		if err != nil {
			o.log.Warn("clients were cut off with requests in flight", "volume", v.Geometry().Name, "err", err)
		}
		if o.volume != v {
			done(NotHere, 0, nil)
			o.open() // the volume may have been attached again meanwhile
			return
		}
		o.waiting = append(o.waiting, func() { done(Free, 0, nil) })
		if o.state == Here {
			o.leave()
		}
	})
}

// leave detaches the volume. Operations in flight fail.
func (o *Ownership) leave() {
	v := o.volume
	o.state = Leaving
	v.Detach(func(err error) {
		if err != nil {
			o.log.Warn("cannot give the volume back; other gateways can attach it in a few seconds",
				"volume", v.Geometry().Name, "err", err)
		}
		o.left(*v.over.Load())
	})
}

// Close refuses new uses and releases the volume, even if it is in use. The callback done is called when the volume
// is no longer attached here.
func (o *Ownership) Close(done func()) {
	defer o.show()
	o.closed = true
	for _, u := range slices.Clone(o.uses) {
		if !u.granted && o.state != Attaching {
			o.refuse(u, block.Errorf(block.Unavailable, "this gateway is stopping"))
		}
	}
	switch o.state {
	case Away, Requesting:
		o.state = Away
		done()
	case Attaching:
		o.deferred = append(o.deferred, func() { o.Close(done) })
	case Here:
		o.waiting = append(o.waiting, done)
		o.leave()
	case Leaving:
		o.waiting = append(o.waiting, done)
	}
}

// String is for messages and tests.
func (s State) String() string {
	if int(s) < len(stateNames) {
		return stateNames[s]
	}
	return fmt.Sprint(uint8(s))
}

var stateNames = [...]string{"away", "asking", "attaching", "here", "leaving"}

// String is for the log.
func (c Cause) String() string { return [...]string{"idle", "moved", "ordered", "forced"}[c&3] }
