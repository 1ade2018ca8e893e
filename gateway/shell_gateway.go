package gateway

import (
	"context"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

// Storage is what a Gateway needs from the cluster. All functions may block, and may be called
// concurrently.
type Storage struct {
	// Attach fences the volume for this gateway (F1). The Cache may be nil.
	Attach func(ctx context.Context, id block.VolumeID) (Backend, Cache, error)
	// Find returns the geometry of the volume with that name or, if there is none, with that UUID.
	// The volume need not be attached.
	Find func(ctx context.Context, name string) (block.Geometry, error)
	// List returns the geometries of all volumes that can be attached, sorted by name.
	List func(ctx context.Context) ([]block.Geometry, error)
	// Loop returns the loop that a volume's Backend is used on. It is always the same for the same volume. If
	// Loop is nil, all volumes use Options.Loop.
	Loop func(id block.VolumeID) loop.Loop
}

// Others connects a Gateway with the other gateways, and with the frontends that it serves itself.
// Its methods may be called concurrently. Release and End may block.
type Others interface {
	// Owner returns the other gateway that has a volume, or "". The result may be out of date; if so, a
	// call of Gateway.OwnerChanged must follow.
	Owner(id block.VolumeID) string
	// Release asks another gateway to release a volume, as Surroundings.Call does.
	Release(ctx context.Context, gateway string, id block.VolumeID, r Release) (a ReleaseResponse, clients int,
		err error)
	// End disconnects the clients that r applies to, as Surroundings.End does.
	End(ctx context.Context, id block.VolumeID, r Release) error
}

// Options configures a Gateway.
type Options struct {
	Loop    loop.Loop
	Storage Storage
	// Others may be nil. Then there are no other gateways, and clients are not told to leave.
	Others Others
	// DetachAfter defaults to the constant of that name.
	DetachAfter time.Duration
	Log         *slog.Logger
}

// Gateway holds the volumes that are open here. An Ownership for each volume decides whether and when
// it is attached. A volume stays attached for a while after its last client has left. So if that client
// reconnects, its earlier changes in flight still hold their claims (F6, W4).
type Gateway struct {
	opt Options

	mu     sync.Mutex
	known  map[block.VolumeID]*Ownership // every volume that was ever used here
	closed bool
	// follower is the function passed to FollowOwners, or nil.
	follower func(block.VolumeID)
}

// New returns a Gateway without open volumes.
func New(opt Options) *Gateway {
	if opt.Log == nil {
		opt.Log = slog.New(slog.DiscardHandler)
	}
	if opt.Storage.Loop == nil {
		opt.Storage.Loop = func(block.VolumeID) loop.Loop { return opt.Loop }
	}
	return &Gateway{opt: opt, known: map[block.VolumeID]*Ownership{}}
}

// ownership returns the Ownership of a volume, or nil if the gateway is closed.
func (g *Gateway) ownership(id block.VolumeID) *Ownership {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.closed {
		return nil
	}
	o := g.known[id]
	if o == nil {
		l := g.opt.Storage.Loop(id)
		o = NewOwnership(OwnershipOptions{Loop: l, Around: ownershipEnv{g, id, l},
			DetachAfter: g.opt.DetachAfter, Log: g.opt.Log})
		g.known[id] = o
	}
	return o
}

// ownershipEnv connects the Ownership of a volume with the blocking functions of the Gateway's options. Each
// call runs on its own goroutine, which ends by itself because the call has a timeout.
type ownershipEnv struct {
	g    *Gateway
	id   block.VolumeID
	loop loop.Loop
}

// Owner implements Surroundings.
func (s ownershipEnv) Owner() string { return s.g.Owner(s.id) }

// Call implements Surroundings.
func (s ownershipEnv) Call(ctx context.Context, gateway string, r Release, done func(ReleaseResponse, int, error)) {
	go func() {
		a, clients, err := s.g.opt.Others.Release(ctx, gateway, s.id, r)
		s.loop.Post(func() { done(a, clients, err) })
	}()
}

// attachTime bounds an attempt to attach. The attempt goes on if its caller gives up, since others
// may be waiting for it too.
const attachTime = 30 * time.Second

// Attach implements Surroundings.
func (s ownershipEnv) Attach(done func(Backend, Cache, error)) {
	go func() {
		ctx, cancel := context.WithTimeout(context.Background(), attachTime)
		defer cancel()
		b, c, err := s.g.opt.Storage.Attach(ctx, s.id)
		s.loop.Post(func() { done(b, c, err) })
	}()
}

// endTime is how long clients may take to leave.
const endTime = 5 * time.Second

// End implements Surroundings.
func (s ownershipEnv) End(r Release, done func(error)) {
	if s.g.opt.Others == nil {
		s.loop.Post(func() { done(nil) })
		return
	}
	go func() {
		ctx, cancel := context.WithTimeout(context.Background(), endTime)
		defer cancel()
		err := s.g.opt.Others.End(ctx, s.id, r)
		s.loop.Post(func() { done(err) })
	}()
}

// Owner returns the other gateway that has a volume, or "" if this one or none has it. It may be
// out of date.
func (g *Gateway) Owner(id block.VolumeID) string {
	if g.opt.Others == nil {
		return ""
	}
	return g.opt.Others.Owner(id)
}

// FollowOwners makes the gateway call changed on a volume's loop when Owner may have changed. It
// supports one caller.
func (g *Gateway) FollowOwners(changed func(block.VolumeID)) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.follower = changed
}

// OwnerChanged is called on a volume's loop when Others.Owner may have changed.
func (g *Gateway) OwnerChanged(id block.VolumeID) {
	g.mu.Lock()
	o, follower := g.known[id], g.follower
	g.mu.Unlock()
	if follower != nil {
		follower(id)
	}
	if o != nil {
		o.OwnerChanged()
	}
}

// Yields returns how much longer the gateway refuses to attach a volume that was just taken from it.
func (g *Gateway) Yields(id block.VolumeID) time.Duration {
	g.mu.Lock()
	o := g.known[id]
	g.mu.Unlock()
	if o == nil {
		return 0
	}
	return o.yieldsFor(clock.System{}.Now())
}

// EndYield is Ownership.EndYield. It takes effect before any later Enter.
func (g *Gateway) EndYield(id block.VolumeID) {
	g.mu.Lock()
	o := g.known[id]
	g.mu.Unlock()
	if o != nil {
		o.loop.Post(o.EndYield)
	}
}

// Handle is one client's use of an open volume.
type Handle struct {
	*Volume
	release func()
}

// Release ends the use. Further calls do nothing.
func (h *Handle) Release() { h.release() }

// List returns the volumes that can be opened, sorted by name.
func (g *Gateway) List(ctx context.Context) ([]block.Geometry, error) {
	return g.opt.Storage.List(ctx)
}

// findTime is how long Find waits for the catalog if the volume is already open here. It is well below
// a client's time-out for NBD's INFO option.
const findTime = 300 * time.Millisecond

// Find returns the geometry of the volume that Open would attach. It looks for the name first, then
// for the UUID. A volume that is open here is found quickly even while the catalog does not answer,
// so that its clients can reconnect (F4).
func (g *Gateway) Find(ctx context.Context, name string) (block.Geometry, error) {
	here, open := g.openAs(name)
	if !open {
		return g.opt.Storage.Find(ctx, name)
	}
	asking, cancel := context.WithTimeout(ctx, findTime)
	defer cancel()
	geometry, err := g.opt.Storage.Find(asking, name)
	switch {
	case err == nil || ctx.Err() != nil:
		return geometry, err
	case asking.Err() != nil || block.KindOf(err) == block.Unavailable:
		return here, nil
	}
	return geometry, err
}

// openAs finds a volume that is open here, by its last known name or by its UUID.
func (g *Gateway) openAs(name string) (block.Geometry, bool) {
	for _, v := range g.Volumes() {
		if strings.EqualFold(v.Geometry.Name, name) || v.Geometry.ID.String() == name {
			return v.Geometry, true
		}
	}
	return block.Geometry{}, false
}

// Open returns a use of the volume with that name, and attaches the volume here if necessary. It can fail with
// NotFound, Busy (the text names the gateway that has the volume), Unavailable or Canceled.
func (g *Gateway) Open(ctx context.Context, name string) (*Handle, error) {
	return g.OpenFor(ctx, name, Use{})
}

// OpenFor is like Open, but also takes the client's u.Want, u.Movable and u.Lost. An error of kind Denied means
// that the client has a newer connection at another gateway.
func (g *Gateway) OpenFor(ctx context.Context, name string, u Use) (*Handle, error) {
	geometry, err := g.Find(ctx, name)
	if err != nil {
		return nil, err
	}
	u.Volume = geometry.Name
	return g.Enter(ctx, geometry.ID, u)
}

// Enter is like OpenFor, for a volume that the caller has already looked up. u.Volume is its name.
func (g *Gateway) Enter(ctx context.Context, id block.VolumeID, u Use) (*Handle, error) {
	o := g.ownership(id)
	if o == nil {
		return nil, block.Errorf(block.Unavailable, "this gateway is stopping")
	}
	type entered struct {
		volume *Volume
		err    error
	}
	ready := make(chan entered, 1)
	u.Ready = func(v *Volume, err error) { ready <- entered{v, err} }
	leave := sync.OnceFunc(func() { o.loop.Post(func() { o.Leave(&u) }) })
	o.loop.Post(func() { o.Enter(&u) })
	select {
	case e := <-ready:
		if e.err != nil {
			return nil, e.err
		}
		return &Handle{Volume: e.volume, release: leave}, nil
	case <-ctx.Done():
		leave()
		return nil, canceled(ctx)
	}
}

// OpenVolume describes a volume that is attached here.
type OpenVolume struct {
	Geometry block.Geometry
	Clients  int
	Stats    Stats
}

// Volumes returns the volumes that are attached here, in no particular order.
func (g *Gateway) Volumes() []OpenVolume {
	var out []OpenVolume
	for _, o := range g.owned() {
		if s := o.shown.Load(); s.volume != nil {
			out = append(out, OpenVolume{Geometry: s.volume.Geometry(), Clients: s.clients, Stats: s.volume.Stats()})
		}
	}
	return out
}

func (g *Gateway) owned() []*Ownership {
	g.mu.Lock()
	defer g.mu.Unlock()
	return slices.Collect(maps.Values(g.known))
}

// Release gives up a volume, unless it has clients that r does not disconnect (see Ownership.Release).
// If the answer is Busy, clients is the number of clients that keep the volume.
func (g *Gateway) Release(ctx context.Context, id block.VolumeID, r Release) (a ReleaseResponse, clients int,
	err error) {
	g.mu.Lock()
	o := g.known[id]
	g.mu.Unlock()
	if o == nil { // do not create an Ownership: other gateways can ask for any id
		return NotHere, 0, nil
	}
	answered := make(chan func(), 1)
	o.loop.Post(func() {
		o.Release(r, func(b ReleaseResponse, n int, e error) { answered <- func() { a, clients, err = b, n, e } })
	})
	select {
	case take := <-answered:
		take()
		return a, clients, err
	case <-ctx.Done():
		return NotHere, 0, canceled(ctx)
	}
}

// Detach ends the attachment of a volume here. Operations of its clients fail with kind Canceled.
// Kinds of errors: NotFound if it is not attached here, Busy if it has clients and force is not
// set.
func (g *Gateway) Detach(ctx context.Context, id block.VolumeID, force bool) error {
	r := Release{Cause: Idle}
	if force {
		r.Cause = Forced
	}
	a, clients, err := g.Release(ctx, id, r)
	switch {
	case err != nil || a == Free:
		return err
	case a == NotHere:
		return block.Errorf(block.NotFound, "volume %s is not attached here", id)
	}
	return block.Errorf(block.Busy, "volume %s has %d clients here; disconnect them or force it", id, clients)
}

// Close refuses new clients and detaches all volumes. Close the frontends first. If ctx ends early,
// the remaining attachments end with the gateway's lease.
func (g *Gateway) Close(ctx context.Context) error {
	g.mu.Lock()
	g.closed = true
	g.mu.Unlock()
	// Detach all at once, since other gateways may be waiting for any of them.
	all := g.owned()
	left := make(chan struct{}, len(all))
	for _, o := range all {
		o.loop.Post(func() { o.Close(func() { left <- struct{}{} }) })
	}
	for range all {
		select {
		case <-left:
		case <-ctx.Done():
			return canceled(ctx)
		}
	}
	return nil
}
