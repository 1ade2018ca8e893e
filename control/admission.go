package control

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"net"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/nbd"
)

// Use is a client's use of a volume over NBD.
type Use struct {
	*gateway.Handle
	// Tenure is the volume's epoch when the client was admitted. The client sends it back when it reconnects.
	Tenure uint64
	// Others names the other hosts that use the volume.
	Others string
	// Leave records that the client has disconnected cleanly. It is called before Release.
	Leave func()
	end   func()
}

// Release ends the use.
func (u *Use) Release() { u.end(); u.Handle.Release() }

// visitor is a client that wants to use a volume.
type visitor struct {
	meta.Visitor // without an ID if the client sent no session
	session      nbd.Session
}

func visitorOf(c nbd.Client) visitor {
	v := visitor{meta.Visitor{Exclusive: c.Host.Exclusive, Tenure: block.Epoch(c.Host.Tenure)}, c.Session}
	if v.Name = c.Host.Name; v.Name == "" && c.Addr != nil {
		v.Name = c.Addr.String()
		if host, _, err := net.SplitHostPort(v.Name); err == nil {
			v.Name = host
		}
	}
	v.Name = textfmt.Printable(v.Name)
	if c.Session != (nbd.Session{}) {
		v.ID = hex.EncodeToString(c.Session.ID[:])
	}
	return v
}

const (
	// recordTime is the timeout for reading a volume's record while the volume is attached here.
	recordTime = time.Second
	// admitAttempts limits the attempts to admit a client while the volume's hosts keep changing.
	admitAttempts = 4
)

// Admit opens a volume for an NBD client, if its host may use the volume (F9).
//
// The volume's record lists the admitted hosts. Admit reads the record again once the volume is attached here.
// From then on, removing a host takes a new attachment, which fences this gateway's attachment. So if etcd does
// not answer, Admit can safely use the list that it read for the previous client.
func (s *Server) Admit(ctx context.Context, name string) (*Use, error) {
	client, _ := nbd.ClientOf(ctx)
	who := visitorOf(client)
	use := gateway.Use{}
	if who.ID != "" {
		// Another gateway may still have the volume, and consider the client connected (F7).
		use.Want = who.moved()
	}
	for range admitAttempts {
		v, err := s.record(ctx, name)
		if errors.Is(err, block.NotFound) { // the name may be that of a snapshot, which any host may read
			h, err := s.gateway.OpenFor(ctx, name, use)
			if err != nil {
				return nil, err
			}
			return &Use{Handle: h, Leave: func() {}, end: func() {}}, nil
		}
		if err == nil {
			since := v.Admission.Since
			if err = s.makeRoom(ctx, name, &v, who); v.Admission.Since > since {
				// This host has just replaced the previous hosts, so order any gateway that still has the
				// volume to release it.
				use.Want = gateway.Release{Cause: gateway.Ordered, By: who.Name}
			}
			if err == nil && v.JustReleased() {
				s.gateway.EndYield(v.ID)
			}
		} else if s.hosts.known(name) && block.KindOf(err) == block.Unavailable {
			err = nil
		}
		if err != nil {
			return nil, err
		}
		var h *gateway.Handle
		if v.ID.IsZero() {
			h, err = s.gateway.OpenFor(ctx, name, use)
		} else { // the host was admitted to this volume, whichever has the name by now (O4)
			h, err = s.open(ctx, v.ID, use)
		}
		if err != nil {
			return nil, s.naming(ctx, &v, err)
		}
		u, err := s.enter(ctx, h, who)
		if u != nil || err != nil {
			return u, err
		}
	}
	return nil, block.Errorf(block.Busy, "other hosts keep attaching volume %q: try again", name)
}

// moved returns a request to release the volume because its client has moved to this gateway.
func (w *visitor) moved() gateway.Release {
	return gateway.Release{Cause: gateway.Moved,
		Session: gateway.Session{ID: w.session.ID, Incarnation: w.session.Incarnation}}
}

// record reads the record of a volume. It does not wait long for etcd if the volume is known here.
func (s *Server) record(ctx context.Context, name string) (meta.VolumeMeta, error) {
	if s.hosts.known(name) {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, recordTime)
		defer cancel()
	}
	v, err := s.catalog.find(ctx, name)
	if err != nil && ctx.Err() != nil {
		err = block.Wrap(block.Unavailable, err, "etcd does not answer")
	}
	return v, err
}

// enter finishes admitting a client whose volume is attached here. It returns nil, nil if the hosts have
// changed in the meantime.
func (s *Server) enter(ctx context.Context, h *gateway.Handle, who visitor) (*Use, error) {
	g := h.Geometry()
	v, err := s.record(ctx, g.ID.String())
	if err == nil && v.ID != g.ID { // another volume has that UUID as its name
		v, err = meta.GetVolume(ctx, s.store, g.ID)
	}
	a, epoch := v.Admission, v.Epoch
	if err != nil {
		known := false
		if a, epoch, known = s.hosts.of(h.Volume); !known {
			h.Release()
			return nil, err
		}
	}
	attached, err := s.catalog.epoch(ctx, g.ID)
	if err != nil || !a.Seats(who.Visitor, attached) {
		h.Release()
		return nil, err
	}
	if who.Exclusive && who.Tenure == 0 {
		// Standby iSCSI sessions from the time when another gateway had the volume must not become
		// active now.
		if err := s.targets.Review(ctx); err != nil {
			h.Release()
			return nil, err
		}
	}
	s.hosts.forget(s.gateway.Volumes())
	u := &Use{Handle: h, Tenure: uint64(epoch)}
	others := s.hosts.add(u, who.Host, a, epoch)
	others = append(others, s.targets.Users(g.ID)...)
	u.Others = strings.Join(others, ", ")
	u.Leave = func() {
		if s.hosts.remove(u) == 0 && a.Has(who.ID) {
			s.hosts.leave(s, absence{g.ID, who.ID}, epoch)
		}
	}
	u.end = func() {
		if s.hosts.remove(u) == 0 && a.Has(who.ID) {
			s.hosts.await(s, absence{g.ID, who.ID}, epoch)
		}
	}
	return u, nil
}

// makeRoom makes sure that the client's host is admitted to the volume, or returns the reason why it cannot
// be. It updates v.
func (s *Server) makeRoom(ctx context.Context, name string, v *meta.VolumeMeta, who visitor) (err error) {
	a := &v.Admission
	if who.Exclusive && who.ID == "" {
		return block.Errorf(block.Invalid, "a client without a session cannot use a volume exclusively")
	}
	switch a.Judge(who.Visitor) {
	case meta.Replaced:
		by := "was released, reverted or used exclusively by another host"
		if len(a.Hosts) > 0 {
			by = "is used exclusively by host " + a.Names()
		}
		return fmt.Errorf("%w: since this device was last connected, volume %q %s", nbd.ErrReplaced, v.Name, by)
	case meta.Admitted:
		if a.Lapsed && a.Has(who.ID) {
			return meta.KeepHosts(ctx, s.store, v.ID, who.ID)
		}
		return nil
	case meta.Invited:
		*v, err = meta.JoinHost(ctx, s.store, v.ID, who.Host)
		return err
	case meta.Succeeds:
		return s.replaceHosts(ctx, v, who)
	}
	return s.refuse(ctx, name, v)
}

// replaceHosts admits a new device in place of all the volume's previous hosts. All other clients
// must have disconnected.
func (s *Server) replaceHosts(ctx context.Context, v *meta.VolumeMeta, who visitor) error {
	var hosts []meta.Host
	if who.Exclusive {
		if err := meta.Require(ctx, s.store, feature.Exclusive); err != nil {
			return err
		}
		hosts = []meta.Host{who.Host}
	}
	owners, err := meta.ListOwners(ctx, s.store)
	if err != nil {
		return err
	}
	if owner := owners[v.ID].Gateway; owner != "" && owner != s.id && who.ID != "" {
		answer, clients, err := s.others.Release(ctx, owner, v.ID, who.moved())
		if err != nil && !errors.Is(err, block.Unavailable) { // ReplaceHosts overrides a dead owner
			return err
		}
		if answer == gateway.Busy {
			return s.naming(ctx, v, block.Errorf(block.Busy,
				"volume %q has %s at gateway %q: disconnect them, or cut them off with `firn volume release %s`, which loses what they have not yet written",
				v.Name, clientsOf(clients), owner, v.Name))
		}
	}
	if err := s.gateway.Detach(ctx, v.ID, false); errors.Is(err, block.Busy) {
		return block.Errorf(block.Busy, "volume %q is in use by host %s: detach it there, or cut it off with `firn volume release %s`, which loses what it has not yet written",
			v.Name, cmp.Or(strings.Join(s.usersHere(v.ID), ", "), "(unknown)"), v.Name)
	} else if err != nil && !errors.Is(err, block.NotFound) {
		return err
	}
	changed, err := meta.ReplaceHosts(ctx, s.store, v.ID, v.Admission, hosts...)
	if err != nil {
		return err
	}
	if old := v.Admission.Names(); old != "" {
		s.log.Info("another host takes the place of those that had the volume", "volume", v.Name, "hosts", old)
	}
	*v = changed
	return nil
}

// usersHere names the hosts that use a volume at this gateway.
func (s *Server) usersHere(id block.VolumeID) []string {
	return append(s.hosts.names(id, meta.Host{}), s.targets.Users(id)...)
}

// naming extends a Busy error with the names of the hosts that use the volume at another gateway.
func (s *Server) naming(ctx context.Context, v *meta.VolumeMeta, err error) error {
	if !errors.Is(err, block.Busy) {
		return err
	}
	kv, lost := s.store.Get(ctx, meta.OwnerKey(v.ID))
	if lost != nil || !kv.Exists() {
		return err
	}
	owner, lost := meta.DecodeOwner(kv)
	if lost != nil || owner.Gateway == s.id {
		return err
	}
	if hosts := s.others.Users(ctx, owner.Gateway, v.ID); len(hosts) > 0 {
		return block.Wrap(block.Busy, err, "in use by %s", strings.Join(hosts, ", "))
	}
	return err
}

// refuse returns the error for a client whose host is not admitted to the volume. If the admitted hosts are
// gone, it starts the countdown after which another host may take their place.
func (s *Server) refuse(ctx context.Context, name string, v *meta.VolumeMeta) error {
	left := s.hosts.left(v)
	if owner, err := s.store.Get(ctx, meta.OwnerKey(v.ID)); left == 0 && err == nil && !owner.Exists() {
		// A gateway that is cut off from etcd may still serve the admitted hosts. Attaching the volume
		// fences that gateway, and proves that the hosts could reconnect here.
		if h, err := s.gateway.Open(ctx, name); err == nil {
			if now, err := meta.GetVolume(ctx, s.store, v.ID); err == nil {
				s.hosts.awaitAll(s, &now)
				left = s.hosts.left(&now)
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

// ReleaseVolume implements clusterpb.AdminServer.
func (a adminAPI) ReleaseVolume(ctx context.Context, r *api.ReleaseVolumeRequest) (*api.Volume, error) {
	if err := meta.Require(ctx, a.store, feature.Release); err != nil {
		return nil, err
	}
	v, err := meta.FindVolume(ctx, a.store, r.Name)
	if err != nil {
		return nil, err
	}
	if r.Host != "" && !v.Admission.HasName(r.Host) {
		return a.one(ctx)(v, nil)
	}
	// Detach first, so that the owner ends its requests in flight. If another host has replaced r.Host since
	// the check above, the detach disconnects that new host. It can simply reconnect: ReleaseHosts checks the
	// host's name again, and so does not cut it off.
	if _, err := a.DetachVolume(ctx, &api.DetachVolumeRequest{Name: r.Name, Force: true}); err != nil {
		return nil, err
	}
	a.log.Info("all hosts of a volume are cut off, as ordered", "volume", v.Name, "hosts", v.Admission.Names())
	return a.one(ctx)(meta.ReleaseHosts(ctx, a.store, v.ID, r.Host))
}

// AdmitHost implements clusterpb.AdminServer.
func (a adminAPI) AdmitHost(ctx context.Context, r *api.AdmitHostRequest) (*api.Volume, error) {
	if r.Host == "" || len(r.Host) > 255 {
		return nil, block.Errorf(block.Invalid, "a host's name has 1 to 255 bytes")
	}
	v, err := meta.FindVolume(ctx, a.store, r.Name)
	if err != nil {
		return nil, err
	}
	return a.one(ctx)(meta.InviteHost(ctx, a.store, v.ID, r.Host))
}
