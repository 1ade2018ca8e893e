package rebuild

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

// Cluster is the cluster that is rebuilt.
type Cluster struct {
	ID    block.ClusterID
	Store meta.Store
	// ChangeAccess stores what plan returns for the current rules, unless that locks the caller out.
	ChangeAccess func(ctx context.Context, plan func(authz.Rules) ([]meta.AccessEntry, error)) error
	MakeTemplate func(context.Context, block.VolumeID) error
	// SetPolicy sets the default if the volume is zero.
	SetPolicy func(context.Context, block.VolumeID, Policy) error
}

// rebuilding is one call of Run.
type rebuilding struct {
	Cluster
	d   *Description
	out *api.RebuildClusterResponse
	// here has the volumes that are back, by their UUIDs in the description. others are those that it does not know.
	here   map[block.VolumeID]meta.VolumeMeta
	others []meta.VolumeMeta
	// names has those of the described volumes.
	names map[block.VolumeID]string
	// rules tell what was taken back here, and must not return when the command is repeated.
	rules meta.StoredAccess
}

// Run adds what a description has and the cluster lacks. After an error or a crash, it can be repeated.
func (c Cluster) Run(ctx context.Context, req *api.RebuildClusterRequest) (*api.RebuildClusterResponse, error) {
	d, err := Unpack(req.Packed)
	if err != nil {
		return nil, err
	}
	for _, v := range req.Volumes {
		id, err := block.ParseUUID(v.Id)
		if err != nil {
			return nil, err
		}
		if !slices.ContainsFunc(d.Volumes, func(o Volume) bool { return o.ID == id }) {
			d.Volumes = append(d.Volumes, Volume{ID: id, Name: v.Name})
		}
	}
	r := &rebuilding{Cluster: c, d: d, out: &api.RebuildClusterResponse{}, here: map[block.VolumeID]meta.VolumeMeta{}}
	if err := r.matchVolumes(ctx); err != nil {
		return nil, err
	}
	if err := r.access(ctx, req); err != nil || req.BeforeVolumes {
		return r.out, err
	}
	if req.DryRun {
		return r.out, r.listLUNs(ctx)
	}
	if err := r.iscsi(ctx); err != nil || req.MoreToCome {
		return r.out, err
	}
	// Quotas come last, since they may refuse the snapshot of a template.
	for _, step := range []func(context.Context) error{r.templates, r.policies, r.quotas} {
		if err := step(ctx); err != nil {
			return nil, err
		}
	}
	return r.out, nil
}

func (r *rebuilding) restored(format string, args ...any) {
	r.out.Restored = append(r.out.Restored, fmt.Sprintf(format, args...))
}

func (r *rebuilding) missing(format string, args ...any) {
	r.out.Missing = append(r.out.Missing, fmt.Sprintf(format, args...))
}

// note records the outcome for one thing. It returns only errors that would hit all others, too.
func (r *rebuilding) note(what string, err error) error {
	if err == nil {
		r.restored("%s", what)
		return nil
	}
	switch block.KindOf(err) {
	case block.Invalid, block.Exists, block.NotFound, block.NoSpace, block.Unsupported, block.Busy:
		r.missing("%s: %v", what, err)
		return nil
	}
	return err
}

// matchVolumes finds the described volumes. A name alone is no proof: it may be that of somebody else's volume.
func (r *rebuilding) matchVolumes(ctx context.Context) error {
	volumes, err := meta.ListVolumes(ctx, r.Store)
	if err != nil {
		return err
	}
	backups, err := meta.ListBackups(ctx, r.Store)
	if err != nil {
		return err
	}
	origins, names := map[block.VolumeID]block.VolumeID{}, map[block.VolumeID]string{}
	for _, b := range backups {
		if b.Origin != nil {
			origins[b.Volume] = b.Origin.Volume
		}
	}
	for _, v := range r.d.Volumes {
		names[v.ID] = v.Name
	}
	r.names = names
	partial, trashed := map[block.VolumeID]bool{}, map[block.VolumeID]bool{}
	for _, v := range volumes {
		switch origin := origins[v.ID]; {
		case v.State == meta.Deleting:
		case names[v.ID] != "" && v.Trash != nil:
			trashed[v.ID] = true
		case names[v.ID] != "":
			r.here[v.ID] = v
		case names[origin] == "":
			r.others = append(r.others, v)
		case v.Trash != nil:
		case v.Unfinished:
			partial[origin] = true
		case strings.EqualFold(v.Name, names[origin]) && r.here[origin].ID != origin:
			r.here[origin] = v
		}
	}
	for _, v := range r.d.Volumes {
		switch _, present := r.here[v.ID]; {
		case !present && trashed[v.ID]:
			r.missing("volume %s, which is in the trash with its latest data: run `firn trash restore %[1]s`", v.Name)
		case !present && v.Follows != "":
			r.missing("volume %s, which was a standby: run `firn volume follow %s VOLUME`", v.Name, v.Follows)
		default:
			r.out.Volumes = append(r.out.Volumes,
				&api.DescribedVolume{Id: v.ID.String(), Name: v.Name, Closed: v.Closed,
					Group: v.Policy.Group, Present: present, Partial: partial[v.ID]})
		}
	}
	return nil
}

func (r *rebuilding) templates(ctx context.Context) error {
	for _, was := range r.d.Volumes {
		v, present := r.here[was.ID]
		if !present || !was.Template {
			continue
		}
		is, err := isTemplate(ctx, r.Store, v)
		switch {
		case err != nil || is:
		case v.ReadOnly:
			err = r.note("template "+v.Name, r.MakeTemplate(ctx, v.ID))
		default:
			r.missing("template %s: its backup is from a time when it was writable; check its content, and run `firn volume set %[1]s read-only=on`",
				v.Name)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// policies sets those whose store has been added here.
func (r *rebuilding) policies(ctx context.Context) error {
	stores, err := meta.ListBackupStores(ctx, r.Store)
	if err != nil {
		return err
	}
	known := func(name string) bool {
		return slices.ContainsFunc(stores, func(b meta.BackupStore) bool { return b.Name == name })
	}
	for _, name := range slices.Sorted(maps.Keys(r.d.Stores)) {
		if !known(name) {
			r.missing("store %s and its backup policies, since its keys are in no backup: run `firn store add %[1]s '%s'`, and repeat this command",
				name, r.d.Stores[name])
		}
	}
	usual, err := meta.GetBackupPolicy(ctx, r.Store, block.VolumeID{})
	if err != nil {
		return err
	}
	set := func(id block.VolumeID, name string, p Policy) error {
		if !known(p.Store) {
			return nil
		}
		has, err := meta.GetBackupPolicy(ctx, r.Store, id)
		byDefault := !id.IsZero() && policyOf(has) == policyOf(usual)
		if err != nil || policyOf(has) == p || has.Store != "" && !byDefault {
			return err
		}
		return r.note("the backup policy of "+name, r.SetPolicy(ctx, id, p))
	}
	for _, was := range r.d.Volumes {
		if v, present := r.here[was.ID]; present {
			if err := set(v.ID, v.Name, was.Policy); err != nil {
				return err
			}
		}
	}
	return set(block.VolumeID{}, "new volumes", r.d.Default)
}

func (r *rebuilding) quotas(ctx context.Context) error {
	there, err := meta.GetQuotas(ctx, r.Store)
	for _, q := range r.d.Quotas {
		if err == nil && !slices.ContainsFunc(there,
			func(o meta.Quota) bool { return strings.EqualFold(o.Pattern, q.Pattern) }) {
			_, err = meta.SetQuota(ctx, r.Store, q.Pattern, q.Bytes, &q.WithoutSnapshots)
			err = r.note("the quota for "+q.Pattern, err)
		}
	}
	return err
}
