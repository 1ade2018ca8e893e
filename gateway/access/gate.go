// Package access is the one door to a gateway's volumes. It admits the hosts of all protocols (F9), wraps the
// devices that they get, and knows who uses a volume and how to cut them off.
//
// A protocol's server calls Gate.Open for each client, and is registered as a Frontend. If its sessions outlive
// attachments, as those of iSCSI do, it calls the two halves of Open itself: Gate.Admit for each session, and
// Gate.Wrap for the device that they share.
//
// Before either, it gets a Permit from Gate.Find or Gate.Permit, and afterwards it gives that to Gate.Hold.
package access

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"strings"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/gateway/activity"
	"firn.io/firn/gateway/peers"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/peercred"
)

const (
	// recordTime is the timeout for reading a volume's record while the volume is attached here.
	recordTime = time.Second
	// admitAttempts limits the attempts to admit a client while the volume's hosts keep changing.
	admitAttempts = 4
)

// Config describes the gateway that a Gate belongs to.
type Config struct {
	// Log: nil discards the messages.
	Log     *slog.Logger
	ID      string
	Store   meta.Store
	Gateway *gateway.Gateway
	Others  *peers.Others
	// Guard decides who may do what. Nil allows everything.
	Guard *authz.Guard
	// Users are the local users that need no grant.
	Users peercred.Users
	// Known returns a volume's record as last seen, without asking etcd. It may be nil.
	Known func(block.VolumeID) (meta.VolumeMeta, bool)
	// CutOffFrom is cluster.Client.CutOffFrom. It may be nil.
	CutOffFrom func(block.VolumeID) bool
	// Epoch returns the epoch of a volume's attachment to this gateway, or 0.
	Epoch func(context.Context, block.VolumeID) (block.Epoch, error)
	// Activity records how long requests take.
	Activity *activity.Recorder
}

// Gate admits hosts to the volumes of one gateway.
type Gate struct {
	log       *slog.Logger
	id        string
	store     meta.Store
	gateway   *gateway.Gateway
	others    *peers.Others
	epoch     func(context.Context, block.VolumeID) (block.Epoch, error)
	activity  *activity.Recorder
	guard     *authz.Guard
	users     peercred.Users
	subjects  subjects
	held      heldPermits
	hosts     *hostTracker
	frontends []Frontend
	cutOff    func(block.VolumeID) bool
}

// New returns a Gate without frontends. It must be closed.
func New(cfg Config) *Gate {
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	if cfg.Known == nil {
		cfg.Known = func(block.VolumeID) (meta.VolumeMeta, bool) { return meta.VolumeMeta{}, false }
	}
	return &Gate{log: cfg.Log, id: cfg.ID, store: cfg.Store, gateway: cfg.Gateway, others: cfg.Others,
		epoch: cfg.Epoch, activity: cfg.Activity, guard: cmp.Or(cfg.Guard, authz.Unguarded()), hosts: newHosts(),
		users: cfg.Users, subjects: subjects{store: cfg.Store, known: cfg.Known}, cutOff: cfg.CutOffFrom,
		held: heldPermits{cuts: map[*Permit]func(){}}}
}

// ID returns the gateway's id.
func (g *Gate) ID() string { return g.id }

// CutOffFrom reports whether a volume's clients should use another gateway (F11).
func (g *Gate) CutOffFrom(id block.VolumeID) bool { return g.cutOff != nil && g.cutOff(id) }

// Close ends the countdowns of absent hosts and the reviews of permits, and waits for them.
func (g *Gate) Close() {
	g.held.reviewing.Do(func() {})
	g.hosts.stop()
}

// Use is a client's use of a volume.
type Use struct {
	// Device is what the client reads and writes.
	Device block.Device
	// AttachEpoch is the volume's epoch when the client was admitted. The client sends it back when it
	// reconnects.
	AttachEpoch uint64
	// Others names the other hosts that use the volume.
	Others string

	gate     *Gate
	handle   *gateway.Handle
	protocol string
	unwrap   func()
	// exclusive is set if the volume's record lists the host.
	exclusive *absentHost
}

// Leave records that the client has disconnected cleanly. It is called before Release.
func (u *Use) Leave() {
	if g := u.gate; g.hosts.remove(u) == 0 && u.exclusive != nil {
		g.hosts.leave(g.store, *u.exclusive, block.Epoch(u.AttachEpoch))
	}
}

// Release ends the use.
func (u *Use) Release() {
	u.unwrap()
	if g := u.gate; g.hosts.remove(u) == 0 && u.exclusive != nil {
		g.hosts.await(g.store, *u.exclusive, block.Epoch(u.AttachEpoch))
	}
	u.handle.Release()
}

// Open admits a client to the volume or snapshot with that name or UUID, and attaches it here. It fails with a
// *ReplacedError if the client must never come back. p is the permit that Find has returned for the name.
func (g *Gate) Open(ctx context.Context, name string, p Permit, c Client) (*Use, error) {
	c.Reader = p.Reader
	u, err := g.open(ctx, name, p.ID, c)
	if err == nil && u.Device.Geometry().ID != p.ID {
		u.Release()
		return nil, errRenamed(name)
	}
	return u, err
}

func errRenamed(name string) error {
	return block.Errorf(block.Unavailable, "volume %s was renamed just now: try again", name)
}

func (g *Gate) open(ctx context.Context, name string, id block.VolumeID, c Client) (*Use, error) {
	for range admitAttempts {
		a := &admitAttempt{gate: g, ctx: ctx, name: name}
		switch v, err := g.record(ctx, name); {
		case err == nil && v.ID != id:
			return nil, errRenamed(name)
		case err == nil:
			a.volume = &v
		case errors.Is(err, block.NotFound): // the name may be that of a snapshot, which any host may read
			h, err := g.gateway.OpenFor(ctx, name, gateway.Use{Want: c.release()})
			if err != nil {
				return nil, err
			}
			return g.use(h, c), nil
		case !g.hosts.known(name) || block.KindOf(err) != block.Unavailable:
			return nil, err
		}
		state, err := a.enter(c)
		switch {
		case err == nil:
			return g.takeSlot(a.handle, c, state), nil
		case errors.Is(err, ErrRefused) && c.Reader:
			return nil, block.Errorf(block.Busy, "volume %q is used exclusively by host %s: read a snapshot of it",
				a.volume.Name, a.volume.Admission.Names())
		case errors.Is(err, ErrRefused):
			return nil, g.refuse(ctx, name, a.volume)
		case !errors.Is(err, ErrHostsChanged):
			return nil, err
		}
	}
	return nil, block.Errorf(block.Busy, "other hosts keep attaching volume %q: try again", name)
}

// Admit is the first half of Open: it lets a client in, or fails with Denied, and attaches nothing. While etcd
// does not answer, last applies: the admission that the caller has last seen.
func (g *Gate) Admit(ctx context.Context, id block.VolumeID, c Client, last meta.Admission) error {
	v, err := meta.GetVolume(ctx, g.store, id)
	switch {
	case errors.Is(err, block.NotFound):
		return nil // a snapshot, or else the attach will report that the volume is missing
	case err != nil:
		last.Lapsed = false // nobody can take a host's place without etcd
		v = meta.VolumeMeta{ID: id, Name: id.String(), Admission: last}
	}
	decide(&admitAttempt{gate: g, ctx: ctx, volume: &v}, v, c, func(_ gateway.Release, e error) { err = e })
	if errors.Is(err, ErrRefused) {
		return block.Errorf(block.Denied, "volume %q is used exclusively by host %s", v.Name, v.Admission.Names())
	}
	return err
}

// Wrap is the second half of Open: it adds to a device what all protocols share. The caller calls done after the
// last request.
func (g *Gate) Wrap(d block.Device, protocol string) (wrapped block.Device, done func()) {
	times, done := g.activity.Times(d.Geometry(), protocol)
	return timedDevice{d, times}, done
}

// Opened returns the hosts that have a volume open over a protocol.
func (g *Gate) Opened(id block.VolumeID, protocol string) []meta.Host {
	return g.hosts.using(id, protocol)
}

func (g *Gate) use(h *gateway.Handle, c Client) *Use {
	u := &Use{gate: g, handle: h, protocol: c.Protocol}
	u.Device, u.unwrap = g.Wrap(h, c.Protocol)
	return u
}

// takeSlot records a client that was admitted to a volume.
func (g *Gate) takeSlot(h *gateway.Handle, c Client, state Attached) *Use {
	id, u := h.Geometry().ID, g.use(h, c)
	u.AttachEpoch, u.Others = uint64(state.AttachEpoch), strings.Join(g.usersExcept(id, c.Host), ", ")
	if state.Admission.Has(c.ID) {
		u.exclusive = &absentHost{id, c.ID}
	}
	g.hosts.forget(g.gateway.Volumes())
	g.hosts.add(u, c.Host, state.Admission, state.AttachEpoch)
	// The other host of a migration may have left before this attachment, and would keep its place forever.
	for _, host := range state.Admission.Hosts {
		g.hosts.await(g.store, absentHost{id, host.ID}, state.AttachEpoch)
	}
	return u
}

// record reads the record of a volume. It does not wait long for etcd if the volume is known here.
func (g *Gate) record(ctx context.Context, name string) (meta.VolumeMeta, error) {
	if g.hosts.known(name) {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, recordTime)
		defer cancel()
	}
	v, err := meta.FindVolume(ctx, g.store, name)
	if err != nil && ctx.Err() != nil {
		err = block.Wrap(block.Unavailable, err, "etcd does not answer")
	}
	return v, err
}

// naming extends a Busy error with the names of the hosts that use the volume at another gateway.
func (g *Gate) naming(ctx context.Context, v *meta.VolumeMeta, err error) error {
	if !errors.Is(err, block.Busy) {
		return err
	}
	kv, lost := g.store.Get(ctx, meta.OwnerKey(v.ID))
	if lost != nil || !kv.Exists() {
		return err
	}
	owner, lost := meta.DecodeOwner(kv)
	if lost != nil || owner.Gateway == g.id {
		return err
	}
	if hosts := g.others.Users(ctx, owner.Gateway, v.ID); len(hosts) > 0 {
		return block.Wrap(block.Busy, err, "in use by %s", strings.Join(hosts, ", "))
	}
	return err
}

// refuse returns the error for a client whose host is not admitted to the volume. If the admitted hosts are
// gone, it starts the countdown after which another host may take their place.
func (g *Gate) refuse(ctx context.Context, name string, v *meta.VolumeMeta) error {
	left := g.hosts.left(v)
	if owner, err := g.store.Get(ctx, meta.OwnerKey(v.ID)); left == 0 && err == nil && !owner.Exists() {
		// A gateway that is cut off from etcd may still serve the admitted hosts. Attaching the volume
		// fences that gateway, and proves that the hosts could reconnect here.
		if h, err := g.gateway.Open(ctx, name); err == nil {
			if now, err := meta.GetVolume(ctx, g.store, v.ID); err == nil {
				g.hosts.awaitAll(g.store, &now)
				left = g.hosts.left(&now)
			}
			h.Release()
		}
	}
	if left > 0 {
		return block.Errorf(block.Busy,
			"volume %q is used exclusively by host %s, which is not connected: in %d s another host can take its place",
			v.Name, v.Admission.Names(), left)
	}
	return block.Errorf(block.Busy,
		"volume %q is used exclusively by host %s: detach it there, or cut that host off with `firn volume release %s`, which loses what it has not yet written",
		v.Name, v.Admission.Names(), v.Name)
}

// OpenByID is gateway.OpenFor by UUID, and admits no host. It never opens another volume, which has that UUID as
// its name (O4).
func OpenByID(ctx context.Context, volumes *gateway.Gateway, store meta.Store, id block.VolumeID,
	use gateway.Use) (*gateway.Handle, error) {
	g, err := volumes.Find(ctx, id.String())
	if g.ID != id && !g.ID.IsZero() {
		var name string
		if name, err = meta.Address(ctx, store, id); err == nil {
			g, err = volumes.Find(ctx, name)
		}
		if err == nil && g.ID != id {
			err = errRenamed(id.String())
		}
	}
	if err != nil {
		return nil, err
	}
	use.Volume = g.Name
	return volumes.Enter(ctx, id, use)
}
