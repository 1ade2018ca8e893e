package permit

import (
	"cmp"
	"context"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

// lookupTime limits a lookup in the catalog, so that a status arrives while etcd does not answer.
const lookupTime = 5 * time.Second

// view is the catalog as one caller sees it during one call. It is not safe for concurrent use.
type view struct {
	ctx   context.Context
	guard *authz.Guard
	store meta.Store
	who   authz.Principal

	volumes   map[string]lookup
	snapshots map[block.VolumeID]snapshotOf // nil until one is needed
	// failure is why the catalog has not answered. It is not asked again.
	failure error
}

type lookup struct {
	volume meta.VolumeMeta
	err    error
}

type snapshotOf struct {
	volume block.VolumeID
	name   string
}

type viewKey struct{}

func newView(ctx context.Context, guard *authz.Guard, store meta.Store, who authz.Principal) *view {
	v := &view{ctx: ctx, guard: guard, store: store, who: who, volumes: map[string]lookup{}}
	if store == nil {
		v.failure = block.Errorf(block.Unavailable, "the gateway waits for etcd: see `firn health`")
	}
	return v
}

func subjectOf(v *meta.VolumeMeta) authz.Volume { return authz.Volume{Name: v.GrantName(), ID: v.ID} }

// read runs a lookup, unless one has failed.
func (v *view) read(fn func(context.Context) error) error {
	if v.failure != nil {
		return v.failure
	}
	ctx, cancel := context.WithTimeout(v.ctx, lookupTime)
	defer cancel()
	err := fn(ctx)
	if !absent(err) {
		v.failure = err
	}
	return err
}

// once is read for a volume. It remembers the result under key.
func (v *view) once(key string, find func(context.Context) (meta.VolumeMeta, error)) (meta.VolumeMeta, error) {
	l, known := v.volumes[key]
	if !known {
		l.err = v.read(func(ctx context.Context) (err error) {
			l.volume, err = find(ctx)
			return err
		})
		v.volumes[key] = l
	}
	return l.volume, l.err
}

// snapshot finds a snapshot by its UUID.
func (v *view) snapshot(id block.VolumeID) (snapshotOf, error) {
	if v.snapshots == nil {
		v.snapshots = map[block.VolumeID]snapshotOf{}
		_ = v.read(func(ctx context.Context) error { // sets v.failure
			all, err := meta.ListSnapshots(ctx, v.store)
			for _, of := range all {
				for _, one := range of.Snapshots {
					v.snapshots[one.ID] = snapshotOf{of.Volume, one.Name}
				}
			}
			return err
		})
	}
	one, found := v.snapshots[id]
	if !found {
		return one, cmp.Or(v.failure, block.Errorf(block.NotFound, "there is no snapshot %s", id))
	}
	return one, nil
}

// byID finds the volume that has a UUID, or has a snapshot with it.
func (v *view) byID(text string) (meta.VolumeMeta, error) {
	id, err := block.ParseUUID(text)
	if err != nil || block.VolumeID(id).IsZero() {
		return meta.VolumeMeta{}, block.Errorf(block.NotFound, "there is no volume %.80q", text)
	}
	return v.once("id "+text, func(ctx context.Context) (meta.VolumeMeta, error) {
		found, err := meta.GetVolume(ctx, v.store, id)
		if !absent(err) {
			return found, err
		}
		one, err := v.snapshot(id)
		if err != nil {
			return found, err
		}
		return meta.GetVolume(ctx, v.store, one.volume)
	})
}

// byName is like byID, but a volume with that name comes first.
func (v *view) byName(name string) (meta.VolumeMeta, error) {
	found, err := v.once("name "+name,
		func(ctx context.Context) (meta.VolumeMeta, error) { return meta.FindAnyVolume(ctx, v.store, name) })
	if absent(err) {
		return v.byID(name)
	}
	return found, err
}

// ofJob returns the volume of a job. The name in the job counts only if there is no volume with the UUID.
func (v *view) ofJob(name, id string) authz.Volume {
	found, err := v.byID(id)
	switch {
	case err == nil:
		return subjectOf(&found)
	case absent(err):
		name, _, _ = meta.CutSnapshotName(name)
		return authz.Volume{Name: asWritten(name).Name}
	}
	return authz.Volume{}
}

func (v *view) seesAll() bool  { return v.guard.Allows(v.who, authz.See, authz.Volume{}) }
func (v *view) monitors() bool { return v.guard.Allows(v.who, authz.Monitor, authz.Volume{}) }

// sees reports whether the caller may see the volume or snapshot that has this name now. id may be empty. Most
// volumes need no lookup.
func (v *view) sees(full, id string) bool {
	name, _, snapshot := meta.CutSnapshotName(full)
	known := authz.Volume{Name: name, ID: asWritten(id).ID}
	if meta.IsGrantName(name) {
		allowed := v.guard.Allows(v.who, authz.See, known)
		if allowed || id != "" && !snapshot {
			return allowed
		}
	}
	found, err := v.byName(name)
	return err == nil && v.guard.Allows(v.who, authz.See, subjectOf(&found))
}
