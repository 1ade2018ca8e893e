package control

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/health"
	"firn.io/firn/control/permit"
	"firn.io/firn/control/policy"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/textfmt"
)

// backupAPI implements the API through which `firn backup` reports its status.
type backupAPI struct {
	api.UnimplementedBackupsServer
	*Server
}

// checkBackupID returns an error unless id is empty or a UUID.
func checkBackupID(id string) (err error) {
	if id != "" {
		_, err = block.ParseUUID(id)
	}
	return err
}

// change changes the notes about a volume's backups, and removes the snapshots of the stores that are forgotten.
// A snapshot that cannot be removed now goes with a later report.
func (a backupAPI) change(ctx context.Context, volume string, change func(*meta.BackupsMeta) []meta.Backup) error {
	id, err := block.ParseUUID(volume)
	if err != nil {
		return err
	}
	defer a.scraped.expire()
	var forgotten []meta.Backup
	if err := meta.ChangeBackups(ctx, a.store, id, func(m *meta.BackupsMeta) { forgotten = change(m) }); err != nil {
		return err
	}
	if snapshots, notes, err := a.backupSnapshots(ctx, id); err == nil {
		for _, one := range strays(snapshots, notes, forgotten, false) {
			_ = a.removeBackupSnapshot(ctx, one)
		}
	}
	return nil
}

// ReportBackup implements clusterpb.BackupsServer.
func (a backupAPI) ReportBackup(ctx context.Context,
	r *api.ReportBackupRequest) (*api.ReportBackupResponse, error) {
	if err := checkBackupID(r.Id); err != nil {
		return nil, err
	}
	b := meta.Backup{Store: textfmt.Printable(r.Store), Every: r.EverySeconds, Taken: r.Taken, ID: r.Id,
		Sequence: r.Sequence, Error: textfmt.Printable(r.Error), Encrypted: r.Encrypted}
	if r.Expected {
		b.Since = time.Now().Unix()
	}
	return &api.ReportBackupResponse{},
		a.change(ctx, r.VolumeId, func(m *meta.BackupsMeta) []meta.Backup { return m.Report(b, time.Now()) })
}

// ListBackups implements clusterpb.BackupsServer.
func (a backupAPI) ListBackups(ctx context.Context,
	r *api.ListBackupsRequest) (*api.ListBackupsResponse, error) {
	notes, err := meta.ListBackups(ctx, a.store)
	if err != nil {
		return nil, err
	}
	of := map[block.VolumeID][]meta.Backup{}
	for _, one := range notes {
		of[one.Volume] = one.Stores
	}
	out := &api.ListBackupsResponse{}
	volumes, err := meta.ListVolumes(ctx, a.store)
	for _, v := range permit.Visible(ctx, volumes) {
		if v.State == meta.Deleting {
			continue
		}
		for _, b := range of[v.ID] {
			out.Backups = append(out.Backups, &api.LastBackup{VolumeId: v.ID.String(), Volume: v.Name,
				Store: b.Store, Taken: b.Taken, Id: b.ID, Sequence: b.Sequence, Lost: b.Lost})
		}
	}
	if err == nil {
		out.Backups, out.NextPageToken, err = pageOf(r, out.Backups, (*api.LastBackup).Key)
	}
	return out, err
}

// CorrectBackup implements clusterpb.BackupsServer.
func (a backupAPI) CorrectBackup(ctx context.Context,
	r *api.CorrectBackupRequest) (*api.CorrectBackupResponse, error) {
	of := func(b *api.LastBackup) meta.Backup {
		return meta.Backup{Store: b.GetStore(), Taken: b.GetTaken(), ID: b.GetId(), Sequence: b.GetSequence(),
			Lost: b.GetLost()}
	}
	was, is := of(r.Was), of(r.Is)
	if err := checkBackupID(is.ID); err != nil {
		return nil, err
	}
	if is.Lost != "" && is.Lost != api.BackupMissing && is.Lost != api.BackupDamaged {
		return nil, block.Errorf(block.Invalid, "a lost backup is missing or damaged, not %.80q", is.Lost)
	}
	return &api.CorrectBackupResponse{}, a.change(ctx, r.Was.GetVolumeId(),
		func(m *meta.BackupsMeta) []meta.Backup { return m.Correct(was, is, time.Now()) })
}

// DismissBackups implements clusterpb.BackupsServer. It removes the snapshots first: those of older builds are
// recognized only by the notes.
func (a backupAPI) DismissBackups(ctx context.Context,
	r *api.DismissBackupsRequest) (*api.DismissBackupsResponse, error) {
	v, err := a.dismissed(ctx, r)
	if err != nil {
		return nil, err
	}
	snapshots, notes, err := a.backupSnapshots(ctx, v.ID)
	if err != nil {
		return nil, err
	}
	out, now := &api.DismissBackupsResponse{}, time.Now()
	var forgotten []meta.Backup
	notes = slices.DeleteFunc(notes, func(b meta.Backup) bool {
		goes := b.Store == r.Store || r.Store == "" && health.WarnsOf(presentBackup(b, now), now)
		if goes {
			forgotten, out.Stores = append(forgotten, b), append(out.Stores, b.Store)
		}
		return goes
	})
	if v.Trash != nil { // its snapshots go with it
		snapshots = nil
	}
	var left []error
	for _, one := range strays(snapshots, notes, forgotten, r.Store == "") {
		if !r.DryRun {
			if err := a.removeBackupSnapshot(ctx, one); err != nil {
				left = append(left, err)
				continue
			}
		}
		out.Snapshots = append(out.Snapshots, v.Name+"@"+one.Name)
	}
	if r.DryRun {
		return out, nil
	}
	defer a.scraped.expire()
	err = meta.ChangeBackups(ctx, a.store, v.ID, func(m *meta.BackupsMeta) {
		m.Stores = slices.DeleteFunc(m.Stores, func(b meta.Backup) bool { return slices.Contains(out.Stores, b.Store) })
	})
	if err == nil && len(left) > 0 {
		err = block.Errorf(block.KindOf(left[0]),
			"the warnings about %s have ended, but %d of its backups' snapshots cannot be removed now: %v", v.Name,
			len(left), left[0])
	}
	return out, err
}

// dismissed returns the volume that r names.
func (a backupAPI) dismissed(ctx context.Context, r *api.DismissBackupsRequest) (meta.VolumeMeta, error) {
	if r.VolumeId == "" {
		return meta.FindVolume(ctx, a.store, r.Volume)
	}
	id, err := block.ParseUUID(r.VolumeId)
	if err != nil {
		return meta.VolumeMeta{}, err
	}
	return meta.GetVolume(ctx, a.store, id)
}

func presentBackup(b meta.Backup, now time.Time) *api.VolumeBackup {
	b = b.At(now)
	out := &api.VolumeBackup{Store: b.Store, State: api.BackupOK, Taken: b.Taken, Running: b.Heard != 0,
		Failed: b.Failed, Error: b.Error, Lost: b.Lost, Encrypted: b.Encrypted}
	switch {
	case b.Failed != 0 || b.Lost != "":
		out.State = api.BackupFailed
	case b.Overdue(now):
		out.State = api.BackupOverdue
	}
	return out
}

// reliedOn returns the time of the last backup, or 0 if there is none, it is lost, or its time is wrong.
func reliedOn(b *api.VolumeBackup, now time.Time) int64 {
	if b.Lost != "" || (meta.Backup{Taken: b.Taken}).Ahead(now) {
		return 0
	}
	return b.Taken
}

// presentBackups returns the status of a volume's backups, newest first. Older builds of `firn backup` do
// not report. For those, the newest backup snapshot says when the next backup is due.
func presentBackups(notes meta.BackupsMeta, snapshots []meta.Snapshot, now time.Time) (out []*api.VolumeBackup) {
	for _, b := range notes.Stores {
		out = append(out, presentBackup(b, now))
	}
	slices.SortStableFunc(out, func(a, b *api.VolumeBackup) int {
		return cmp.Compare(reliedOn(b, now), reliedOn(a, now))
	})
	for _, one := range slices.Backward(snapshots) {
		if notes.V == 0 && one.State == meta.SnapshotReady && one.Due != 0 {
			b := meta.Backup{Taken: one.Created, Every: (one.Due - one.Created) * 2 / 3}
			return append(out, presentBackup(b, now))
		}
	}
	return out
}

// backupsOfAll returns the backup status of each volume that has backups.
func (s *Server) backupsOfAll(ctx context.Context,
	snapshots []meta.SnapshotsMeta) (map[block.VolumeID][]*api.VolumeBackup, error) {
	notes, err := meta.ListBackups(ctx, s.store)
	out, now := map[block.VolumeID][]*api.VolumeBackup{}, time.Now()
	for _, of := range snapshots {
		if some := presentBackups(meta.BackupsMeta{}, of.Snapshots, now); some != nil {
			out[of.Volume] = some
		}
	}
	for _, of := range notes {
		out[of.Volume] = presentBackups(of, nil, now)
	}
	return out, err
}

var (
	backupVolumes = daemon.Describe("backup_volumes",
		"Volumes of the cluster that are backed up, by the worst state among their stores: ok, overdue, failed.", "state")
	backupUpkeep = daemon.Describe("backup_upkeep_failed_volumes",
		"Volumes whose backups the cluster has found damaged, or has failed to prune or verify.")
	standbyLag = daemon.Describe("standby_lag_seconds",
		"The age of the backup that a standby holds; for a primary, the worst among its standbys.", "volume")
	backupTaken = daemon.Describe("backup_last_timestamp_seconds",
		"The time of the snapshot in a volume's newest complete backup.", "volume")
)

// scrapeEvery is how long the metrics of backups are reused, since they need a list of all volumes.
const scrapeEvery = time.Minute

// scrapedBackups holds the volumes with backups, as last read for metrics.
type scrapedBackups struct {
	mu      sync.Mutex
	at      time.Time
	volumes []*api.Volume
	err     error
}

func (c *scrapedBackups) expire() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.at = time.Time{}
}

// backedUp returns the volumes that have backups or are standbys, with only what the metrics need.
func (s *Server) backedUp(ctx context.Context) (out []*api.Volume, err error) {
	if err := s.catalog.StoreProblem(); err != nil {
		return nil, err
	}
	snapshots, err := meta.ListSnapshots(ctx, s.store)
	if err != nil {
		return nil, err
	}
	backups, err := s.backupsOfAll(ctx, snapshots)
	if err != nil {
		return nil, err
	}
	policies, err := policy.All(ctx, s.store)
	if err != nil || len(snapshots)+len(backups)+len(policies) == 0 {
		return nil, err
	}
	all, err := meta.ListVolumes(ctx, s.store)
	for _, v := range all {
		shown := &api.Volume{Name: v.Name, Id: v.ID.String(), Backups: backups[v.ID]}
		if v.IsStandby() {
			shown.Standby = s.presentStandby(*v.Site)
		}
		policy.Show(shown, v, policies[v.ID], time.Now())
		if v.State == meta.Ready && v.Trash == nil && (len(shown.Backups) > 0 || v.IsStandby()) {
			out = append(out, shown)
		}
	}
	return out, cmp.Or(err, s.addSites(ctx, out...))
}

// scrapeTime bounds the requests to etcd for metrics. It is half of Prometheus' default scrape timeout.
const scrapeTime = 5 * time.Second

// BackupMetrics returns the metrics of the cluster's backups. There are none while etcd does not answer.
func (s *Server) BackupMetrics() daemon.Collector {
	return func(emit func(*prometheus.Desc, prometheus.ValueType, float64, ...string)) {
		c := &s.scraped
		c.mu.Lock()
		defer c.mu.Unlock()
		if time.Since(c.at) >= scrapeEvery {
			ctx, cancel := context.WithTimeout(context.Background(), scrapeTime)
			defer cancel()
			c.volumes, c.err = s.backedUp(ctx)
			c.at = time.Now()
		}
		if c.err != nil {
			return
		}
		count := map[string]int{api.BackupOK: 0, api.BackupOverdue: 0, api.BackupFailed: 0}
		neglected := 0
		for _, v := range c.volumes {
			if lag, known := v.WorstLag(); known {
				emit(standbyLag, prometheus.GaugeValue, float64(lag), v.Name)
			}
			if v.Standby != nil {
				continue
			}
			if v.BackupPolicy.GetDamage()+v.BackupPolicy.GetUpkeepError() != "" {
				neglected++
			}
			count[v.BackupState()]++
			if taken := reliedOn(v.Backups[0], time.Now()); taken != 0 {
				emit(backupTaken, prometheus.GaugeValue, float64(taken), v.Name)
			}
		}
		emit(backupUpkeep, prometheus.GaugeValue, float64(neglected))
		for state, n := range count {
			emit(backupVolumes, prometheus.GaugeValue, float64(n), state)
		}
	}
}
