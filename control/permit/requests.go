package permit

import (
	"slices"
	"strings"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

// on makes a row's ask from a function for its type of request.
func on[R any](ask func(*check, R)) func(*check, any) {
	return func(c *check, request any) {
		if r, ok := request.(R); ok {
			ask(c, r)
		} else {
			c.refuse(block.Errorf(block.Internal, "the rule for %s does not fit its request", c.method))
		}
	}
}

func byName(c *check, r interface{ GetName() string })         { c.volume(r.GetName()) }
func byVolume(c *check, r interface{ GetVolume() string })     { c.volume(r.GetVolume()) }
func byVolumeID(c *check, r interface{ GetVolumeId() string }) { c.meant("", r.GetVolumeId()) }

func askCreate(c *check, r *api.CreateVolumeRequest)    { c.newName(r.Name, r.Unfinished) }
func askDelete(c *check, r *api.RemoveVolumeRequest)    { c.needs(c.right, asWritten(r.Name)) }
func askFlatten(c *check, r *api.FlattenVolumeRequest)  { c.meant(r.Name, r.Id) }
func askCorrect(c *check, r *api.CorrectBackupRequest)  { byVolumeID(c, r.Was) }
func askDismiss(c *check, r *api.DismissBackupsRequest) { c.meant(r.Volume, r.VolumeId) }

// askDiff leaves the older snapshot to the handler, which takes only one of the same volume.
func askDiff(c *check, r *api.DiffSnapshotsRequest) { c.meant(r.Newer, r.NewerId) }

func askRename(c *check, r *api.RenameVolumeRequest) {
	c.volume(r.Name)
	c.newName(r.NewName, false)
}

func askRestore(c *check, r *api.RestoreRequest) {
	if c.trashed(r.Name); r.NewName != "" {
		c.newName(r.NewName, false)
	}
}

func askClone(c *check, r *api.CloneSnapshotRequest) {
	c.newName(r.Volume, false)
	c.right = authz.Read
	c.volume(r.Name)
}

func askDetach(c *check, r *api.DetachVolumeRequest) {
	if r.Force {
		c.right = authz.Manage
	}
	c.volume(r.Name)
}

func askListSnapshots(c *check, r *api.ListSnapshotsRequest) {
	if r.Volume == "" {
		c.cluster(anyGrant)
	} else {
		c.volume(r.Volume)
	}
}

// notOfBackup reports whether VOLUME@NAME may stand for any snapshot but that of a backup.
func notOfBackup(full string) bool {
	_, name, _ := meta.CutSnapshotName(full)
	_, ok := meta.BackupOf(name)
	return !ok
}

func askSnapshot(c *check, r *api.CreateSnapshotRequest) {
	askSnapshots(c, &api.CreateSnapshotsRequest{Names: []string{r.Name}})
}

func askSnapshots(c *check, r *api.CreateSnapshotsRequest) {
	if len(r.Names) == 0 {
		c.cluster(anyGrant)
	} else if !slices.ContainsFunc(r.Names, notOfBackup) {
		c.right = authz.BackUp
	}
	for i, name := range r.Names {
		if i < len(r.VolumeIds) {
			c.meant(name, r.VolumeIds[i])
		} else {
			c.volume(name)
		}
	}
}

func askRemoveSnapshots(c *check, r *api.RemoveSnapshotsRequest) {
	other := func(name string) bool {
		if id, err := block.ParseUUID(name); err == nil && !c.free {
			one, _ := c.snapshot(id) // one that is unknown needs the stronger right
			name = "@" + one.name
		}
		return notOfBackup(name)
	}
	if len(r.Names) == 0 {
		c.cluster(anyGrant)
	} else if !slices.ContainsFunc(r.Names, other) {
		c.right = authz.BackUp
	}
	for _, name := range r.Names {
		c.volume(name)
	}
}

// StoreOf returns the store that a grant opens for policies, if it is of that kind.
func StoreOf(g authz.Grant) (name string, ok bool) {
	name, ok = strings.CutSuffix(string(g.Pattern), ".store")
	return name, ok && g.Role == authz.Backup
}

// askPolicy lets owners use a store for which they have the role backup, as STORE.store. No wildcard gives that,
// since a policy can delete backups. A group would affect the volumes of others.
func askPolicy(c *check, r *api.SetBackupPolicyRequest) {
	opensStore := func(g authz.Grant) bool {
		store, ok := StoreOf(g)
		return ok && strings.EqualFold(store, r.GetStoreName()) && slices.Contains(c.who.Names, g.Who)
	}
	if r.GetStoreName() == "" || r.GetGroup() != "" || r.ForNewVolumes && !r.DryRun ||
		!slices.ContainsFunc(c.guard.Policy().Rules().Grants, opensStore) {
		c.cluster(c.right)
		return
	}
	c.right = authz.Manage
	for _, id := range r.VolumeIds {
		c.meant("", id)
	}
}

func askTier(c *check, r *api.TierRequest) {
	switch {
	case r.Volume != "":
		c.meant(r.Volume, r.VolumeId)
	case r.Check:
		c.cluster(authz.Administer)
	default:
		c.cluster(authz.Monitor)
	}
}

func askRecall(c *check, r *api.TierRequest) {
	if r.VolumeId != "" {
		byVolumeID(c, r)
		return
	}
	name, _, _ := meta.CutSnapshotName(r.Volume)
	c.existing(name, func() (meta.VolumeMeta, error) {
		if v, err := c.byName(name); !absent(err) {
			return v, err
		}
		return c.inTrash(name)
	})
}

func askDropCache(c *check, r *api.DropCacheRequest) {
	if r.Volume == "" {
		c.cluster(authz.Administer)
	} else {
		c.volume(r.Volume)
	}
}

// askActivity turns the name in a request for a history into a UUID, since gateways remember former names.
func askActivity(c *check, r *api.ActivityRequest) {
	if c.cluster(anyGrant); r.History == nil || c.refusal != nil || c.seesAll() {
		return
	}
	c.right = authz.See
	c.volume(*r.History)
	v, err := c.byName(*r.History)
	if r.History = nil; err == nil {
		r.History = new(v.ID.String())
	}
}

// askListServers lets each command ask where the server's profile is. The folder's permissions protect it.
func askListServers(c *check, r *api.ListServersRequest) {
	if !r.ProfileOnly {
		c.cluster(c.right)
	}
}

// rightToJob returns what it takes to start, report or cancel a job.
func rightToJob(j meta.JobMeta) authz.Right {
	switch {
	case j.Kind == api.JobWarm:
		return authz.Write
	case j.Kind == "backup", j.Kind == "restore" && j.Volume.IsZero(): // the latter writes a file
		return authz.BackUp
	}
	return authz.Manage
}

// jobs asks for a right to the volume of each job whose id begins with *id. It completes an id that fits only one.
// It reports false if there is none.
func (c *check) jobs(id *string, right func(meta.JobMeta) authz.Right) bool {
	if c.free || c.refusal != nil {
		return true
	}
	prefix := strings.ToLower(*id)
	if uuid, err := block.ParseUUID(prefix); err == nil {
		prefix = block.FormatUUID(uuid)
	}
	all, err := meta.ListJobs(c.ctx, c.store)
	c.unknown(err)
	all = slices.DeleteFunc(all, func(j meta.JobMeta) bool { return prefix == "" || !strings.HasPrefix(j.ID, prefix) })
	for _, j := range all {
		v := c.ofJob(j.Name, j.Volume.String())
		if c.unknown(c.failure); c.refusal != nil {
			break
		}
		c.right = right(j)
		if c.needs(c.right, v); c.refusal != nil {
			c.refusal = c.lacks("job " + prefix)
		}
	}
	if len(all) == 1 {
		*id = all[0].ID
	}
	return len(all) > 0
}

// job asks for a right to a job that must exist. A drain needs ofDrain.
func (c *check) job(id *string, ofDrain authz.Right, right func(meta.JobMeta) authz.Right) {
	if strings.HasPrefix(*id, api.JobDrain) {
		c.cluster(ofDrain)
	} else if !c.jobs(id, right) { // the handler must not find one that begins just now
		c.unknown(block.Errorf(block.NotFound, "there is no job %.80q; `firn job ls --all` lists them", *id))
	}
}

func askGetJob(c *check, r *api.GetJobRequest) {
	c.job(&r.Id, authz.Monitor, func(meta.JobMeta) authz.Right { return authz.See })
}

func askCancelJob(c *check, r *api.CancelJobRequest) { c.job(&r.Id, authz.Administer, rightToJob) }

func askStartJob(c *check, r *api.StartJobRequest) {
	if isUUID(r.Id) { // a repeated request returns the job that has the id
		c.jobs(&r.Id, rightToJob)
	}
	if c.right = rightToJob(meta.JobMeta{Kind: r.Kind}); r.Kind == api.JobRecall {
		askRecall(c, &api.TierRequest{Volume: r.Name})
	} else {
		c.volume(r.Name)
	}
}

func askReportJob(c *check, r *api.Job) {
	if c.free {
		return
	}
	if isUUID(r.Id) {
		c.jobs(&r.Id, rightToJob)
	}
	v := c.ofJob(r.Volume, r.VolumeId)
	if c.unknown(c.failure); c.refusal != nil {
		return
	}
	c.right = rightToJob(meta.JobMeta{Kind: r.Kind, Volume: asWritten(r.VolumeId).ID})
	if c.needs(c.right, v); c.refusal != nil {
		c.refusal = c.lacks("job " + r.Id)
	}
}
