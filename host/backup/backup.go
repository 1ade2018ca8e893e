// Package backup makes, checks, restores and removes backups of a cluster's volumes. It runs on the caller's machine,
// with the caller's keys, and reads and writes volumes over NBD. Package tier/backup has the format.
//
// Verify, Remove and a Restore to an image need no cluster: the client of their image.Remote may be nil.
package backup

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
	store "firn.io/firn/tier/backup"
)

// Options say how backups are made.
type Options struct {
	Location
	// Full stores everything again, also in a store that has lost its backups.
	Full bool
	// Every is how often the volume is backed up, or 0. The cluster warns when the next backup is late.
	Every time.Duration
	Reach image.Reach
}

// Create backs up the volume with that name or UUID.
func Create(ctx context.Context, r image.Remote, volume string, o Options) (*store.Manifest, error) {
	j, err := newSession(ctx, r, o, volume)
	if err != nil {
		return nil, err
	}
	defer r.Progress("")
	m, err := j.run(ctx, volume, "")
	if err != nil {
		return nil, err
	}
	return m, nil
}

// CreateAll backs up all finished volumes, and passes each backup to each. If one fails, it continues with the
// others. It returns the backups that it has made, or nil if it has not tried all volumes.
func CreateAll(ctx context.Context, r image.Remote, o Options, each func(*store.Manifest)) ([]*store.Manifest, error) {
	j, err := newSession(ctx, r, o)
	if err != nil {
		return nil, err
	}
	return j.all(ctx, each)
}

// backupSession makes backups to one store.
type backupSession struct {
	image.Remote
	Options
	store *store.Store
	known *knownBackups
	// set is nil unless a gateway makes the backups.
	set *backupSet
}

// newSession opens the store for backups of these volumes, or of all if none is named.
func newSession(ctx context.Context, r image.Remote, o Options, volumes ...string) (j *backupSession, err error) {
	j = &backupSession{Remote: r, Options: o}
	if j.store, err = openStore(r, o.Location, ""); err != nil {
		j.reportURL(ctx, volumes, err)
		return nil, err
	}
	j.known, err = queryCluster(ctx, r, j.store)
	return j, err
}

func listVolumes(ctx context.Context, r image.Remote) ([]*api.Volume, error) {
	there, err := progress.Call(ctx, r, "listing volumes", r.Client.Admin.ListVolumes, &api.ListVolumesRequest{})
	return there.GetVolumes(), err
}

// seesOnlySome reports whether the cluster says that its lists may hide volumes from the caller.
func seesOnlySome(ctx context.Context, r image.Remote) bool {
	ctx, cancel := context.WithTimeout(ctx, optionalTime)
	defer cancel()
	who, err := r.Client.Access.WhoAmI(ctx, &api.WhoAmIRequest{})
	if err != nil {
		return false
	}
	verdict, err := r.Client.Access.CheckAccess(ctx, &api.CheckAccessRequest{Who: who.Name, Right: string(authz.See)})
	return err == nil && !verdict.Allowed
}

func (j *backupSession) all(ctx context.Context, each func(*store.Manifest)) ([]*store.Manifest, error) {
	volumes, err := listVolumes(ctx, j.Remote)
	if err != nil {
		return nil, err
	}
	partial := seesOnlySome(ctx, j.Remote)
	if partial {
		j.Warn("any volumes outside your roles are left out: to back up the whole cluster, ask an admin for the role backup for '*'")
	}
	var ready []*api.Volume
	for _, v := range volumes {
		switch {
		case v.State != "ready":
			j.Warnf("%s is left out: it is still being created", v.Name)
		case v.Standby != nil:
			j.Warnf("%s is left out: it is a standby", v.Name)
		case v.Unfinished:
			j.Warnf("%s is left out: its import or restore is not finished", v.Name)
		default:
			ready = append(ready, v)
			j.announce(ctx, v.Id)
		}
	}
	parentsFirst(ready)
	made, failed, kind := []*store.Manifest{}, 0, block.Internal
	for _, v := range ready {
		m, err := j.run(ctx, v.Name, v.Id)
		j.Progress("")
		switch {
		case ctx.Err() != nil:
			return nil, cmp.Or(err, block.Errorf(block.Canceled, "interrupted after %s: repeat the command", v.Name))
		case m == nil && errors.Is(err, block.NotFound):
			j.Warnf("%s is left out: it was removed meanwhile", v.Name)
		case err != nil:
			failed++
			kind = block.KindOf(err)
			j.Warnf("%s is not backed up: %v", v.Name, err)
		default:
			made = append(made, m)
			each(m)
		}
	}
	if len(made) > 0 && !partial {
		err = j.describeCluster(ctx, made[0].Cluster)
	}
	switch {
	case failed > 0:
		err = block.Errorf(kind, "%d of %d volumes are not backed up: repair that, and repeat the command", failed,
			failed+len(made))
	case len(made) == 0:
		err = block.Errorf(block.NotFound, "nothing was backed up: the cluster at %s has no finished volume",
			j.Client.Gateway())
	}
	return made, err
}

// volumeBackup is the backup of one volume.
type volumeBackup struct {
	*backupSession
	m *store.Manifest
	// prepared tells the set that this backup is ready for its snapshot.
	prepared func()
	// url is what the cluster calls the store.
	url string
	// shadowed is set if the volume's UUID is the name of another volume, and so leads to that one.
	shadowed bool
	// lineage is set by chooseBase.
	lineage *api.Lineage
}

// run backs up the volume with that UUID or, if id is empty, with that name. It returns no manifest if it has not
// found the volume.
func (j *backupSession) run(ctx context.Context, name, id string) (*store.Manifest, error) {
	b, err := j.describe(ctx, name, id)
	if err != nil {
		return nil, err
	}
	j.store.Remember()
	return b.m, b.complete(ctx)
}

// complete makes the backup, reports it, and removes the snapshots that it has superseded.
func (b *volumeBackup) complete(ctx context.Context) error {
	if err := b.reported(ctx, func() error { return b.tracked(ctx) }); err != nil {
		return err
	}
	if err := b.tidy(ctx); err != nil {
		b.Warnf("the backup is complete, but a snapshot of an older one is left, until the next backup: %v",
			err)
	}
	return nil
}

// tracked makes the backup as a job. Each volume has its own, so that canceling one leaves the others their backups.
func (b *volumeBackup) tracked(ctx context.Context) error {
	job := &api.Job{Kind: "backup", Volume: b.m.Name, VolumeId: b.m.Volume.String(), Target: b.url}
	return b.Track(ctx, job, func(ctx context.Context, r image.Remote) error {
		return b.attempt(ctx, r.Meter(b.m.Name))
	})
}

// attempt makes the backup. If that fails, it tidies up.
func (b *volumeBackup) attempt(ctx context.Context, meter func(done, all int64)) error {
	m := b.m
	damaged, err := b.checkStore(ctx)
	if err != nil {
		return err
	}
	there, err := b.list(ctx)
	if err != nil {
		return err
	}
	base, older, err := b.chooseBase(ctx, there, damaged)
	if err != nil {
		return err
	}
	if err := b.store.Begin(ctx, m.Volume, m.ID, base); err != nil {
		return err
	}
	err = b.write(ctx, base, older, meter)
	for _, warning := range m.Warnings {
		b.Warn(warning)
	}
	if err == nil {
		return nil
	}
	if ctx.Err() != nil {
		err = block.Errorf(block.Canceled, "interrupted, and no backup was made: repeat the command to resume")
	}
	// The snapshot is useless without the backup, and nobody else reads it.
	if left := b.remove(context.WithoutCancel(ctx), m.ID, true); left != nil {
		err = block.Errorf(block.KindOf(err), "%v. Its snapshot is left, so remove that, too: `firn snapshot rm %s@%s`",
			err, m.Name, snapshotOf(m.ID))
	}
	b.abandon(ctx)
	return err
}

// checkStore compares the store with what the cluster knows of it (O3). damaged reports that something in the
// volume's last backup was found damaged.
func (b *volumeBackup) checkStore(ctx context.Context) (damaged bool, err error) {
	k, recognized := b.known, false
	damaged = b.set != nil && b.set.Repair
	var lost error
	for _, last := range k.of(func(last *api.LastBackup) bool { return last.VolumeId == b.m.Volume.String() }) {
		fate, err := k.check(ctx, last, nil)
		if err != nil {
			return false, err
		}
		b.m.Sequence = max(b.m.Sequence, last.Sequence) // the store may show that backup again later
		recognized = recognized || fate != store.Bare
		damaged = damaged || fate == store.Kept && last.Lost == api.BackupDamaged
		lost = cmp.Or(lost, k.lost(last, fate))
	}
	if b.Full {
		return false, nil
	}
	if !recognized {
		if err := k.recognize(ctx); err != nil {
			return false, err
		}
	}
	if lost != nil {
		b.Warnf("%v. This backup does without it", lost)
	}
	return damaged, nil
}

// abandonTime limits the cleanup after a failed backup.
const abandonTime = 10 * time.Second

// abandon records in the object store that a backup has failed. It then removes the snapshot of the backup that the
// failed one built on, if newer backups have superseded it meanwhile. If abandon fails, later backups remove that
// snapshot, but they wait for a day if the failure was not recorded.
func (b *volumeBackup) abandon(ctx context.Context) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), abandonTime)
	defer cancel()
	if b.store.Abandon(ctx, b.m.Volume, b.m.ID) == nil {
		_ = b.tidy(ctx)
	}
}

// describe finds a volume as run does, and starts its manifest, without the fields that come from the snapshot.
func (j *backupSession) describe(ctx context.Context, name, id string) (*volumeBackup, error) {
	m := &store.Manifest{ID: block.NewUUID()}
	var v *api.Volume
	var status *api.StatusResponse
	shadowed := false
	rpc := j.Client.Admin
	err := j.Waiting(ctx, "asking for "+name, func(ctx context.Context) (err error) {
		v, err = rpc.ShowVolume(ctx, &api.ShowVolumeRequest{Name: cmp.Or(id, name)})
		if err == nil && id != "" && v.Id != id { // another volume has that UUID as its name
			shadowed = true
			v, err = rpc.ShowVolume(ctx, &api.ShowVolumeRequest{Name: name})
		}
		if j.set != nil { // a status takes too long for every volume in every minute
			status = &api.StatusResponse{ClusterId: j.set.cluster.String()}
		} else if err == nil {
			status, err = rpc.Status(ctx, &api.StatusRequest{})
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	if id != "" && v.Id != id {
		return nil, renamed(name)
	}
	m.Name = v.Name
	m.Settings = store.Settings{BlockSize: v.BlockSize, Replicas: v.Replicas, ReadOnly: v.ReadOnly,
		QuotaBytes: v.QuotaBytes, TierAfterSeconds: v.TierAfterSeconds, Snapshots: v.Schedule, Closed: v.Closed,
		IOPSLimit: v.IopsLimit, BandwidthLimit: v.BandwidthLimit}
	if p := v.BackupPolicy; p != nil {
		m.Settings.Policy = store.Policy{Store: p.Store, EverySeconds: p.EverySeconds, Keep: p.Keep, Group: p.Group}
	}
	b := &volumeBackup{backupSession: j, m: m, url: j.known.urlFor(v.Id)}
	b.shadowed = shadowed || slices.ContainsFunc(status.Volumes, func(other *api.Volume) bool {
		return other.Id != v.Id && strings.EqualFold(other.Name, v.Id)
	})
	return b, errors.Join(m.Volume.UnmarshalText([]byte(v.Id)), m.Cluster.UnmarshalText([]byte(status.ClusterId)))
}

// base returns the backup that a new one builds on, and the name of that backup's snapshot. The name is empty if
// all data must be compared: the snapshot is gone, or the argument damaged is set.
func (b *volumeBackup) base(ctx context.Context, there []*api.Snapshot, damaged bool) (newest *store.Manifest,
	older string, err error) {
	all, err := b.store.Backups(ctx, b.m.Volume)
	if err == nil && len(all) > 0 {
		last := all[len(all)-1]
		if warning := last.Warning(); warning != "" {
			b.Warn(warning)
		}
		// Older builds and --at tell backups apart by their time in whole seconds, so wait for the next second.
		err = store.Pause(ctx, min(time.Second, time.Until(last.Taken.Add(time.Second))))
	}
	if err != nil || b.Full {
		return nil, "", err
	}
	for _, e := range slices.Backward(all) {
		i := slices.IndexFunc(there, func(s *api.Snapshot) bool {
			return !damaged && s.State == "ready" && s.Name == snapshotOf(e.ID)
		})
		switch {
		case i < 0 && newest != nil:
		case errors.Is(e.Err, block.Unsupported):
			return nil, "", e.Err
		case e.Err != nil:
			b.Warnf("the backup of %s cannot be read, and this one does without it: %v",
				e.Taken.Local().Format(time.DateTime), e.Err)
		case i >= 0 && there[i].Id == e.Manifest.Snapshot.String():
			return e.Manifest, there[i].Name, nil
		case newest == nil:
			newest = e.Manifest
		}
	}
	switch {
	case newest == nil:
	case damaged:
		b.Warnf("the last backup of %s is damaged, so all data are read and compared with that backup", b.m.Name)
	default:
		b.Warnf("the snapshot of the last backup is gone, so all data are read and compared with that backup")
	}
	return newest, "", nil
}

// due returns when the next backup becomes overdue, in seconds since 1970, or 0 if it never does.
func (j *backupSession) due(now time.Time) int64 {
	if j.Every == 0 {
		return 0
	}
	return now.Add(j.Every / 2 * 3).Unix()
}

// Only one snapshot of a volume can be taken at a time. A backup makes a limited number of attempts (turns)
// to take its snapshot, and waits for turnPause between them.
const (
	turns     = 30
	turnPause = 500 * time.Millisecond
)

// inTurn calls take, and retries while the volume is busy with another snapshot or a change of settings.
func inTurn(ctx context.Context, pause func(context.Context, time.Duration) error, take func() error) error {
	for n := 1; ; n++ {
		err := take()
		if !errors.Is(err, block.Busy) || n == turns || pause(ctx, turnPause) != nil {
			return err
		}
	}
}

// take takes the backup's snapshot.
func (b *volumeBackup) take(ctx context.Context) (taken *api.Snapshot, err error) {
	if b.set != nil {
		return b.set.take(b)
	}
	name := snapshotOf(b.m.ID)
	ask := func() error {
		return b.about(ctx, "taking "+b.m.Name+"@"+name,
			func(ctx context.Context, rpc api.SnapshotsClient, volume string) (err error) {
				taken, err = rpc.CreateSnapshot(ctx,
					&api.CreateSnapshotRequest{Name: volume + "@" + name, Due: b.due(time.Now()), Store: b.url})
				return err
			})
	}
	err = takeInTurn(ctx, ask, b)
	return taken, err
}

// write takes the snapshot, and stores it.
func (b *volumeBackup) write(ctx context.Context, base *store.Manifest, older string,
	meter func(done, all int64)) error {
	m, name := b.m, snapshotOf(b.m.ID)
	taken, err := b.take(ctx)
	if err != nil {
		return err
	}
	m.SizeBytes, m.Taken = taken.SizeBytes, time.Unix(taken.Created, 0).UTC()
	if (meta.Backup{Taken: taken.Created}).Ahead(time.Now()) {
		b.Warnf("the gateway dates this backup %s, ahead of this machine's clock: see that the clocks are right",
			m.Taken.Local().Format(time.DateTime))
	}
	if err := m.Snapshot.UnmarshalText([]byte(taken.Id)); err != nil {
		return err
	}
	conn, err := b.Reach.Dial(ctx, b.Remote, taken.Id)
	if err != nil {
		return err
	}
	defer conn.Abort()
	if b.set != nil {
		b.set.writing.Lock()
		defer b.set.writing.Unlock()
	}
	d := &snapshotSource{Export: image.Export{Conn: conn}, volumeBackup: b, older: older, newer: name}
	disk, done := d.withBase(base)
	defer done()
	m.Narrow = b.lineage.GetOlderBuilds()
	return b.store.Write(ctx, m, base, disk, meter)
}
