package access

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/gateway/peers"
	"firn.io/firn/internal/block"
)

// admitAttempt is one attempt to admit a client. It implements Surroundings by blocking, so each done is called
// before the method returns.
type admitAttempt struct {
	gate   *Gate
	ctx    context.Context
	name   string
	volume *meta.VolumeMeta // nil while etcd does not answer
	handle *gateway.Handle  // set by Attach
}

// enter runs the attempt. The handle is kept only if it succeeds.
func (a *admitAttempt) enter(c Client) (state Attached, err error) {
	Enter(a, a.volume, c, func(s Attached, e error) { state, err = s, e })
	if err == nil && c.Exclusive && c.AttachEpoch == 0 {
		// Standby sessions from the time when another gateway had the volume must not become active now.
		for _, f := range a.gate.frontends {
			err = cmp.Or(err, f.Review(a.ctx))
		}
	}
	if err != nil && a.handle != nil {
		a.handle.Release()
	}
	v := a.volume
	if err == nil && v != nil && len(v.Admission.Hosts) > 0 && state.Admission.Since > v.Admission.Since {
		a.gate.log.Info("another host takes the place of those that had the volume", "volume", v.Name,
			"hosts", v.Admission.Names())
	}
	return state, err
}

// Catalog implements Surroundings.
func (a *admitAttempt) Catalog(work func(context.Context, meta.Store) error, done func(error)) {
	done(work(a.ctx, a.gate.store))
}

// EndYield implements Surroundings.
func (a *admitAttempt) EndYield() { a.gate.gateway.EndYield(a.volume.ID) }

// Vacate implements Surroundings.
func (a *admitAttempt) Vacate(v meta.VolumeMeta, r gateway.Release, done func(error)) {
	done(a.gate.vacate(a.ctx, v, r))
}

func (g *Gate) vacate(ctx context.Context, v meta.VolumeMeta, r gateway.Release) error {
	owners, err := meta.ListOwners(ctx, g.store)
	if err != nil {
		return err
	}
	if owner := owners[v.ID].Gateway; owner != "" && owner != g.id {
		answer, clients, err := g.others.Release(ctx, owner, v.ID, r)
		if err != nil && !errors.Is(err, block.Unavailable) { // the catalog knows whether that owner is dead
			return err
		}
		if answer == gateway.Busy {
			return g.naming(ctx, &v, block.Errorf(block.Busy,
				"volume %q has %s at gateway %q: disconnect them, or cut them off with `firn volume release %s`, which loses what they have not yet written",
				v.Name, peers.Clients(clients), owner, v.Name))
		}
	}
	switch err := g.gateway.Detach(ctx, v.ID, false); {
	case errors.Is(err, block.Busy):
		return block.Errorf(block.Busy, "volume %q is in use by host %s: detach it there, or cut it off with `firn volume release %s`, which loses what it has not yet written",
			v.Name, cmp.Or(strings.Join(g.Users(v.ID), ", "), "(unknown)"), v.Name)
	case !errors.Is(err, block.NotFound):
		return err
	}
	return nil
}

// makeWayTime is how long a client waits for the gateway that copies a live restore, which may be dead.
const makeWayTime = 2 * time.Second

// MakeWay frees a volume that another gateway has only for the copy of a live restore.
func (g *Gate) MakeWay(ctx context.Context, id block.VolumeID) {
	if v, known := g.subjects.known(id); known {
		g.makeWay(ctx, &v)
	}
}

// makeWay is MakeWay, and reports whether it has freed the volume. If not, the attach says why.
func (g *Gate) makeWay(ctx context.Context, v *meta.VolumeMeta) bool {
	if !v.Restoring() {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, makeWayTime)
	defer cancel()
	owners, _ := meta.ListOwners(ctx, g.store)
	owner := owners[v.ID].Gateway
	if owner == "" || owner == g.id {
		return false
	}
	answer, _, err := g.others.Release(ctx, owner, v.ID, gateway.Release{})
	return err == nil && answer == gateway.Free
}

// Attach implements Surroundings.
func (a *admitAttempt) Attach(want gateway.Release, done func(error)) {
	g, use := a.gate, gateway.Use{Want: want}
	var err error
	if a.volume == nil {
		a.handle, err = g.gateway.OpenFor(a.ctx, a.name, use)
	} else { // the host was admitted to this volume, whichever has the name by now (O4)
		g.makeWay(a.ctx, a.volume)
		a.handle, err = OpenByID(a.ctx, g.gateway, g.store, a.volume.ID, use)
		if errors.Is(err, block.Busy) && g.makeWay(a.ctx, a.volume) { // the copy has begun just then
			a.handle, err = OpenByID(a.ctx, g.gateway, g.store, a.volume.ID, use)
		}
		err = g.naming(a.ctx, a.volume, err)
	}
	done(err)
}

// Reread implements Surroundings. If etcd does not answer, it uses what was read for the previous client of the
// same attachment, under which hosts are only added, or struck off after they have left.
func (a *admitAttempt) Reread(done func(Attached, error)) {
	g, id := a.gate, a.handle.Geometry().ID
	v, err := g.record(a.ctx, id.String())
	if err == nil && v.ID != id { // another volume has that UUID as its name
		v, err = meta.GetVolume(a.ctx, g.store, id)
	}
	state := Attached{Admission: v.Admission, AttachEpoch: v.Epoch}
	if err != nil {
		known := false
		if state.Admission, state.AttachEpoch, known = g.hosts.of(a.handle.Volume); !known {
			done(Attached{}, err)
			return
		}
	}
	state.Epoch, err = g.epoch(a.ctx, id)
	done(state, err)
}
