package meta

import (
	"context"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
)

// MaxAdmitted is the largest number of hosts that an exclusively used volume admits: two, during a
// live migration.
const MaxAdmitted = 2

// Host is a client machine.
type Host struct {
	// ID identifies the host: the session id of its `firn attach` in hexadecimal, or the name of an
	// iSCSI initiator.
	ID string `json:"id"`
	// Name is shown to users, and is matched against Admission.Invited.
	Name string `json:"name"`
}

// Admission says which hosts may use a volume (F9).
type Admission struct {
	// Hosts are the admitted hosts. If it is empty, any host may use the volume.
	Hosts []Host `json:"hosts,omitempty"`
	// Since is the epoch at which the hosts were last replaced. A device that last saw a lower epoch is
	// never admitted again.
	Since block.Epoch `json:"since,omitempty"`
	// Lapsed is true if another host may replace the admitted hosts. If an admitted host reconnects before
	// that happens, they all stay admitted.
	Lapsed bool `json:"lapsed,omitempty"`
	// Left is true if the admission has lapsed because its host detached cleanly. It serves only the log, so
	// older builds may drop it.
	Left bool `json:"left,omitempty"`
	// Invited is the name of one more host that may join, for a live migration.
	Invited string `json:"invited,omitempty"`
}

// Has reports whether the host is one of Hosts.
func (a Admission) Has(id string) bool {
	return slices.ContainsFunc(a.Hosts, func(h Host) bool { return h.ID == id })
}

// HasName reports whether one of Hosts has that name.
func (a Admission) HasName(name string) bool {
	return slices.ContainsFunc(a.Hosts, func(h Host) bool { return h.Name == name })
}

// Admits reports whether a host may use the volume now. It also returns true for an invited host. The
// caller must still add such a host to Hosts, unless it is an iSCSI initiator, whose name never changes.
func (a Admission) Admits(h Host) bool {
	return len(a.Hosts) == 0 || a.Has(h.ID) || a.Invites(h)
}

// Invites reports whether the host may join Hosts.
func (a Admission) Invites(h Host) bool {
	return a.Invited != "" && (strings.EqualFold(a.Invited, h.Name) || a.Invited == h.ID)
}

// Names returns the names of Hosts, for messages.
func (a Admission) Names() string {
	var names []string
	for _, h := range a.Hosts {
		names = append(names, h.Name)
	}
	return strings.Join(names, " and ")
}

func (a Admission) equal(b Admission) bool {
	return slices.Equal(a.Hosts, b.Hosts) && a.Since == b.Since && a.Lapsed == b.Lapsed && a.Invited == b.Invited
}

// ReplaceHosts admits only the given hosts to the volume, or any host if none are given. The parameter was is
// the admission on which the caller based its decision. If the admission has changed in the meantime, or if a
// gateway owns the volume, the error is Busy.
//
// No request that the earlier hosts have in flight takes effect after the next attachment. Raising the
// epoch keeps a gateway that lost its lease from continuing to serve those hosts.
func ReplaceHosts(ctx context.Context, s Store, id block.VolumeID, was Admission, hosts ...Host) (VolumeMeta, error) {
	return changeAdmission(ctx, s, id, func(v *VolumeMeta, owner KV) error {
		if err := checkOwner(*v, owner, 0); err != nil {
			return err
		}
		if !v.Admission.equal(was) {
			return block.Errorf(block.Busy, "another host has just attached volume %q", v.Name)
		}
		v.replaceHosts(hosts...)
		return nil
	})
}

func (v *VolumeMeta) replaceHosts(hosts ...Host) {
	v.hold(OwnerMeta{})
	v.Epoch++
	v.Admission = Admission{Hosts: hosts, Since: v.Epoch}
}

// JustReleased reports whether the volume's hosts were replaced or released, and no gateway has attached it since.
func (v VolumeMeta) JustReleased() bool { return v.Epoch != 0 && v.Admission.Since == v.Epoch }

// ReleaseHosts opens the volume to any host, but the devices of the current hosts are never admitted
// again. The caller should have detached the volume. If a gateway owns it anyway, that owner is removed by
// force, as with ForceOwner. If host is not "", nothing changes unless an admitted host has that name.
func ReleaseHosts(ctx context.Context, s Store, id block.VolumeID, host string) (VolumeMeta, error) {
	var out VolumeMeta
	err := attempt(ctx, "release the volume", func() (bool, error) {
		v, kv, err := readVolume(ctx, s, id)
		if err != nil {
			return false, err
		}
		if out = v; host != "" && !v.Admission.HasName(host) {
			return true, nil
		}
		owner, err := s.Get(ctx, OwnerKey(id))
		if err != nil {
			return false, err
		}
		v.Forced = v.Forced || owner.Exists()
		v.replaceHosts()
		out = v
		r, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(kv), Unchanged(owner)},
			Then: []Op{Delete(owner.Key), Put(kv.Key, EncodeVolume(v), 0)}})
		return r.Succeeded, err
	})
	return out, err
}

// LapseHosts lets another host replace the admitted ones. It changes nothing if the volume has been attached
// again since the given epoch, because the admitted hosts may have returned.
func LapseHosts(ctx context.Context, s Store, id block.VolumeID, epoch block.Epoch) error {
	_, err := changeAdmission(ctx, s, id, func(v *VolumeMeta, _ KV) error {
		if v.Epoch == epoch {
			v.Admission.Lapsed = len(v.Admission.Hosts) > 0
		}
		return nil
	})
	return err
}

// KeepHosts undoes LapseHosts when an admitted host returns before another has replaced it. The argument
// back is the id of the returning host. If the admission stayed lapsed, another host could take over
// without delay during any later reconnect.
func KeepHosts(ctx context.Context, s Store, id block.VolumeID, back string) error {
	_, err := changeAdmission(ctx, s, id, func(v *VolumeMeta, _ KV) error {
		v.Admission.Lapsed = v.Admission.Lapsed && !v.Admission.Has(back)
		return nil
	})
	return err
}

// InviteHost lets one more host join the one that uses the volume exclusively. host is the name of the
// invited host or iSCSI initiator.
func InviteHost(ctx context.Context, s Store, id block.VolumeID, host string) (VolumeMeta, error) {
	return changeAdmission(ctx, s, id, func(v *VolumeMeta, _ KV) error {
		switch {
		case len(v.Admission.Hosts) == 0:
			return block.Errorf(block.Invalid,
				"volume %q is not used exclusively, so every host may attach it: use `firn attach %s --exclusive` on the first one",
				v.Name, v.Name)
		case len(v.Admission.Hosts) >= MaxAdmitted:
			return block.Errorf(block.Busy, "volume %q already has %d hosts: %s", v.Name, len(v.Admission.Hosts),
				v.Admission.Names())
		}
		v.Admission.Invited = host
		return nil
	})
}

// JoinHost adds an invited host to those that use the volume. It fails with Denied if the host is not invited.
func JoinHost(ctx context.Context, s Store, id block.VolumeID, h Host) (VolumeMeta, error) {
	return changeAdmission(ctx, s, id, func(v *VolumeMeta, _ KV) error {
		switch {
		case v.Admission.Has(h.ID):
			return nil
		case !v.Admission.Invites(h) || len(v.Admission.Hosts) >= MaxAdmitted:
			return block.Errorf(block.Denied, "host %q is not invited to volume %q", h.Name, v.Name)
		}
		v.Admission.Invited, v.Admission.Lapsed = "", false
		v.Admission.Hosts = append(slices.Clip(v.Admission.Hosts), h)
		return nil
	})
}

// LeaveHost records that a host does not need the volume any more. If it was the only one, another
// host may take its place. LeaveHost changes nothing if the volume has been attached again since the given epoch.
func LeaveHost(ctx context.Context, s Store, id block.VolumeID, host string, epoch block.Epoch) error {
	_, err := changeAdmission(ctx, s, id, func(v *VolumeMeta, _ KV) error {
		switch a := &v.Admission; {
		case v.Epoch != epoch || !a.Has(host):
		case len(a.Hosts) == 1:
			a.Lapsed, a.Left = true, true
		default:
			a.Hosts = slices.DeleteFunc(slices.Clone(a.Hosts), func(h Host) bool { return h.ID == host })
		}
		return nil
	})
	return err
}

// changeAdmission applies change to a volume's record. It retries if the record or the owner key changes
// concurrently.
func changeAdmission(ctx context.Context, s Store, id block.VolumeID,
	change func(v *VolumeMeta, owner KV) error) (VolumeMeta, error) {
	var out VolumeMeta
	err := attempt(ctx, "change who may use the volume", func() (bool, error) {
		v, kv, err := readVolume(ctx, s, id)
		if err != nil {
			return false, err
		}
		if err := attachable(v); err != nil {
			return false, err
		}
		owner, err := s.Get(ctx, OwnerKey(id))
		if err != nil {
			return false, err
		}
		was := v
		if err := change(&v, owner); err != nil {
			return false, err
		}
		v.Admission.Left = v.Admission.Left && v.Admission.Lapsed
		if out = v; v.Epoch == was.Epoch && v.Admission.equal(was.Admission) {
			return true, nil
		}
		r, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(kv), Unchanged(owner)},
			Then: []Op{Put(kv.Key, EncodeVolume(v), 0)}})
		return r.Succeeded, err
	})
	return out, err
}
