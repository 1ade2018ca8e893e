package policy

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/tier/backup"
)

// maxKeep bounds the text of the rules for keeping backups, in bytes.
const maxKeep = 256

// change is a request whose values are valid.
type change struct {
	*api.SetBackupPolicyRequest
	// volumes has the zero id for the default.
	volumes []block.VolumeID
	names   map[block.VolumeID]string
	store   meta.BackupStore
	now     int64
}

// Set changes policies. Whatever has failed under them is tried again at once.
func (k *Keeper) Set(ctx context.Context, r *api.SetBackupPolicyRequest) (*api.SetBackupPolicyResponse, error) {
	c, err := k.resolve(ctx, r)
	if err != nil {
		return nil, err
	}
	all, err := meta.ListBackupPolicies(ctx, k.cfg.Catalog)
	if err != nil {
		return nil, err
	}
	after, out := byVolume(all), &api.SetBackupPolicyResponse{}
	for _, id := range c.volumes {
		p := after[id]
		p.Volume = id
		if err := c.apply(&p); err != nil {
			return nil, err
		}
		after[id], out.Policies = p, append(out.Policies, Present(p))
	}
	for _, id := range c.volumes {
		if err := k.checkGroup(ctx, after[id], after); err != nil {
			return nil, err
		}
	}
	if r.DryRun {
		return out, nil
	}
	defer k.wake()
	for some := range slices.Chunk(c.volumes, meta.MaxSnapshotSet) {
		if err := meta.ChangeBackupPolicies(ctx, k.cfg.Catalog, some, c.apply); err != nil {
			return nil, err
		}
	}
	return out, k.stopOutdated(ctx, all, after)
}

func byVolume(all []meta.BackupPolicy) map[block.VolumeID]meta.BackupPolicy {
	out := map[block.VolumeID]meta.BackupPolicy{}
	for _, p := range all {
		out[p.Volume] = p
	}
	return out
}

// All returns the policies of a catalog by their volumes.
func All(ctx context.Context, catalog meta.Store) (map[block.VolumeID]meta.BackupPolicy, error) {
	all, err := meta.ListBackupPolicies(ctx, catalog)
	return byVolume(all), err
}

func checkValues(r *api.SetBackupPolicyRequest) (err error) {
	switch every := r.GetEverySeconds(); {
	case r.ForNewVolumes == (len(r.VolumeIds) > 0):
		return block.Errorf(block.Invalid, "a policy is either for some volumes or for new ones: name one of the two")
	case r.EverySeconds != nil && (every < MinEvery || every > MaxEvery):
		return block.Errorf(block.Invalid, "backups cannot be %d seconds apart: give every=1min to every=%dd", every,
			MaxEvery/day)
	case len(r.GetKeep()) > maxKeep:
		return block.Errorf(block.Invalid, "keep= has more than %d bytes: give each unit once", maxKeep)
	case r.ForNewVolumes && r.GetGroup() != "":
		return block.Errorf(block.Invalid, "the default has no group: name its volumes in `firn volume set`")
	case r.GetKeep() != "":
		_, err = backup.ParseKeep(r.GetKeep())
	}
	if err == nil && r.GetGroup() != "" {
		err = meta.CheckBackupGroup(r.GetGroup())
	}
	return err
}

func (k *Keeper) resolve(ctx context.Context, r *api.SetBackupPolicyRequest) (c *change, err error) {
	if err := checkValues(r); err != nil {
		return nil, err
	}
	c = &change{SetBackupPolicyRequest: r, names: map[block.VolumeID]string{}, now: k.cfg.Now().Unix()}
	if r.ForNewVolumes {
		c.volumes = make([]block.VolumeID, 1)
	}
	for _, text := range r.VolumeIds {
		id, err := block.ParseUUID(text)
		if err != nil || c.names[id] != "" {
			return nil, block.Errorf(block.Invalid, "volume %.80q: name each volume once, by its UUID", text)
		}
		v, err := meta.GetVolume(ctx, k.cfg.Catalog, id)
		if err != nil {
			return nil, err
		}
		c.volumes, c.names[id] = append(c.volumes, id), "volume "+v.Name
	}
	if r.GetStoreName() != "" {
		c.store, err = meta.GetBackupStore(ctx, k.cfg.Catalog, r.GetStoreName())
	}
	return c, err
}

func (c *change) apply(p *meta.BackupPolicy) error {
	if c.StoreName != nil && c.store.Name != p.Store {
		*p = meta.BackupPolicy{Volume: p.Volume, Store: c.store.Name, URL: c.store.URL, Since: c.now,
			Every: cmp.Or(p.Every, defaultEvery), Keep: p.Keep, Group: p.Group}
	}
	if p.Store == "" {
		if *p = (meta.BackupPolicy{Volume: p.Volume}); c.EverySeconds == nil && c.GetKeep()+c.GetGroup() == "" {
			return nil
		}
		return block.Errorf(block.Invalid, "%s has no store for its backups: add backup=STORE, from `firn store ls`",
			cmp.Or(c.names[p.Volume], "the default"))
	}
	p.Every = cmp.Or(c.GetEverySeconds(), p.Every)
	if c.Keep != nil {
		p.Keep = strings.Join(strings.Fields(*c.Keep), "")
	}
	if c.Group != nil {
		p.Group = strings.ToLower(*c.Group)
	}
	if p.Backup.Error != "" {
		p.Backup.Tries = 0
	}
	if p.Upkeep = (meta.PolicyRuns{}); p.Checks.Damage != "" {
		p.Checks.Verified = 0
	}
	p.Checks.AddOnly = p.Checks.AddOnly && p.Keep != ""
	return nil
}

// checkGroup refuses a policy whose group could not be taken at one instant.
func (k *Keeper) checkGroup(ctx context.Context, p meta.BackupPolicy, all map[block.VolumeID]meta.BackupPolicy) error {
	if p.Group == "" {
		return nil
	}
	size := 0
	var strays []meta.BackupPolicy
	for _, other := range all {
		if other.Group == p.Group && other.Store == p.Store {
			size++
		} else if other.Group == p.Group {
			strays = append(strays, other)
		}
	}
	if size > meta.MaxSnapshotSet {
		return block.Errorf(block.Invalid,
			"group %s would have %d volumes, with any in the trash, and only %d can be taken at one instant: split it",
			p.Group, size, meta.MaxSnapshotSet)
	}
	others, err := k.inForce(ctx, strays...)
	if len(others) > 0 {
		return block.Errorf(block.Invalid,
			"volume %s of group %s is backed up to %s, and a group has one store: set backup=%s for all its volumes in one command",
			others[0].volume.Name, p.Group, others[0].Store, p.Store)
	}
	return err
}

// stopOutdated ends the jobs that write to a former store, or prune by former rules.
func (k *Keeper) stopOutdated(ctx context.Context, before []meta.BackupPolicy,
	after map[block.VolumeID]meta.BackupPolicy) (err error) {
	for _, was := range before {
		p := after[was.Volume]
		if err == nil && p.Store != was.Store {
			err = k.stop(ctx, api.JobBackup, peers(was, before)...)
		}
		if err == nil && (p.Store != was.Store || p.Keep != was.Keep) {
			err = k.stop(ctx, api.JobUpkeep, was)
		}
	}
	if err != nil {
		return block.Wrap(block.KindOf(err), err, "the policy is set, but `firn job ls` may show jobs of the old one")
	}
	return nil
}
