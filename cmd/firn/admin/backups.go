package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"firn.io/firn/cluster/clusterpb"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/cmd/firn/role"
	"firn.io/firn/internal/block"
)

// backupAPI implements the API through which `firn backup` reports its status.
type backupAPI struct {
	clusterpb.UnimplementedBackupsServer
	*Server
}

// ReportBackup implements clusterpb.BackupsServer.
func (a backupAPI) ReportBackup(ctx context.Context,
	r *clusterpb.ReportBackupRequest) (*clusterpb.ReportBackupResponse, error) {
	id, err := block.ParseUUID(r.VolumeId)
	if err != nil {
		return nil, err
	}
	defer a.scraped.expire()
	return &clusterpb.ReportBackupResponse{}, meta.ChangeBackups(ctx, a.store, id, func(m *meta.BackupsMeta) {
		m.Report(meta.Backup{Store: r.Store, Every: r.EverySeconds, Taken: r.Taken, Error: r.Error}, time.Now())
	})
}

// DismissBackups implements clusterpb.BackupsServer.
func (a backupAPI) DismissBackups(ctx context.Context,
	r *clusterpb.DismissBackupsRequest) (*clusterpb.DismissBackupsResponse, error) {
	v, err := meta.FindVolume(ctx, a.store, r.Volume)
	if err != nil {
		return nil, err
	}
	defer a.scraped.expire()
	out, now := &clusterpb.DismissBackupsResponse{}, time.Now()
	err = meta.ChangeBackups(ctx, a.store, v.ID, func(m *meta.BackupsMeta) {
		out.Stores = nil
		m.Stores = slices.DeleteFunc(m.Stores, func(b meta.Backup) bool {
			warns := presentBackup(b, now).State != clusterpb.BackupOK
			if warns {
				out.Stores = append(out.Stores, b.Store)
			}
			return warns
		})
	})
	return out, err
}

func presentBackup(b meta.Backup, now time.Time) *clusterpb.VolumeBackup {
	b = b.At(now)
	out := &clusterpb.VolumeBackup{Store: b.Store, State: clusterpb.BackupOK, Taken: b.Taken, Running: b.Heard != 0,
		Failed: b.Failed, Error: b.Error}
	switch {
	case b.Failed != 0:
		out.State = clusterpb.BackupFailed
	case b.Overdue(now):
		out.State = clusterpb.BackupOverdue
	}
	return out
}

// presentBackups returns the status of a volume's backups, newest first. Older builds of `firn backup` do
// not report. For those, the newest backup snapshot says when the next backup is due.
func presentBackups(notes meta.BackupsMeta, snapshots []meta.Snapshot, now time.Time) (out []*clusterpb.VolumeBackup) {
	for _, b := range notes.Stores {
		out = append(out, presentBackup(b, now))
	}
	slices.SortStableFunc(out, func(a, b *clusterpb.VolumeBackup) int { return cmp.Compare(b.Taken, a.Taken) })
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
	snapshots []meta.SnapshotsMeta) (map[block.VolumeID][]*clusterpb.VolumeBackup, error) {
	notes, err := meta.ListBackups(ctx, s.store)
	out, now := map[block.VolumeID][]*clusterpb.VolumeBackup{}, time.Now()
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

// maxBackupProblems bounds the backups that get a separate warning, because a single unreachable object store fails
// the backups of all volumes.
const maxBackupProblems = 5

// backupProblems reports backups that have failed or are overdue.
func backupProblems(volumes []*clusterpb.Volume) (out []*clusterpb.Problem) {
	more := 0
	for _, v := range volumes {
		for _, b := range v.Backups {
			switch {
			case b.State == clusterpb.BackupOK:
			case len(out) == maxBackupProblems:
				more++
			default:
				out = append(out, backupProblem(v.Name, b))
			}
		}
	}
	if more > 0 {
		out = append(out, &clusterpb.Problem{Severity: clusterpb.SeverityWarning,
			What:   fmt.Sprintf("%d more %s overdue or failing", more, pluralIs(more, "backup")),
			Remedy: "`firn volume ls` marks their volumes"})
	}
	return out
}

func backupProblem(volume string, b *clusterpb.VolumeBackup) *clusterpb.Problem {
	at := func(seconds int64) string { return time.Unix(seconds, 0).UTC().Format("2006-01-02 15:04 UTC") }
	what := fmt.Sprintf("volume %s has no backup since %s", volume, at(b.Taken))
	if b.State == clusterpb.BackupFailed {
		what = fmt.Sprintf("the backup of volume %s failed at %s: %s", volume, at(b.Failed), b.Error)
	}
	next := fmt.Sprintf("run `firn backup %s %s`", volume, console.Quote(cmp.Or(b.Store, "URL")))
	if b.Running {
		next = "wait for the one that is running"
	}
	return &clusterpb.Problem{Severity: clusterpb.SeverityWarning, What: what,
		Remedy: fmt.Sprintf("%s; if there will be no more backups to that store, `firn backup dismiss %s`", next,
			volume)}
}

var (
	backupVolumes = role.Describe("backup_volumes",
		"Volumes of the cluster that are backed up, by the worst state among their stores: ok, overdue, failed.", "state")
	backupTaken = role.Describe("backup_last_timestamp_seconds",
		"The time of the snapshot in a volume's newest complete backup.", "volume")
)

// scrapeEvery is how long the metrics of backups are reused, since they need a list of all volumes.
const scrapeEvery = time.Minute

// scrapedBackups holds the volumes with backups, as last read for metrics.
type scrapedBackups struct {
	mu      sync.Mutex
	at      time.Time
	volumes []*clusterpb.Volume
	err     error
}

func (c *scrapedBackups) expire() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.at = time.Time{}
}

// backedUp returns the volumes that have backups. Only Name and Backups are set.
func (s *Server) backedUp(ctx context.Context) (out []*clusterpb.Volume, err error) {
	if err := s.catalog.StoreProblem(); err != nil {
		return nil, err
	}
	snapshots, err := meta.ListSnapshots(ctx, s.store)
	if err != nil {
		return nil, err
	}
	backups, err := s.backupsOfAll(ctx, snapshots)
	if err != nil || len(backups) == 0 {
		return nil, err
	}
	all, err := meta.ListVolumes(ctx, s.store)
	for _, v := range all {
		if v.State == meta.Ready && v.Trash == nil && len(backups[v.ID]) > 0 {
			out = append(out, &clusterpb.Volume{Name: v.Name, Backups: backups[v.ID]})
		}
	}
	return out, err
}

// scrapeTime bounds the requests to etcd for metrics. It is half of Prometheus' default scrape timeout.
const scrapeTime = 5 * time.Second

// BackupMetrics returns the metrics of the cluster's backups. There are none while etcd does not answer.
func (s *Server) BackupMetrics() role.Collector {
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
		count := map[string]int{clusterpb.BackupOK: 0, clusterpb.BackupOverdue: 0, clusterpb.BackupFailed: 0}
		for _, v := range c.volumes {
			count[v.BackupState()]++
			if taken := v.Backups[0].Taken; taken != 0 {
				emit(backupTaken, prometheus.GaugeValue, float64(taken), v.Name)
			}
		}
		for state, n := range count {
			emit(backupVolumes, prometheus.GaugeValue, float64(n), state)
		}
	}
}
