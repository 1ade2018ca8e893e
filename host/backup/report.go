package backup

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
)

// reportEvery is how often a running backup reports to the cluster. After three such intervals without a
// report, `firn health` considers the backup dead.
const reportEvery = 5 * time.Minute

// send reports to the cluster how a backup fares.
func (j *backupSession) send(ctx context.Context, volume, url string, r *api.ReportBackupRequest) error {
	r.VolumeId, r.Store, r.Encrypted = volume, url, j.KeyFile != "" || j.store != nil && j.store.Encrypted()
	r.EverySeconds = int64(j.Every.Seconds())
	ctx, cancel := context.WithTimeout(ctx, abandonTime)
	defer cancel()
	_, err := progress.Call(ctx, j, "reporting the backup", j.Client.Backups.ReportBackup, r)
	return err
}

// announce tells the cluster that a volume is to get regular backups. The first one is then overdue even if the
// command never gets to it.
func (j *backupSession) announce(ctx context.Context, volume string) {
	if k := j.known; j.Every != 0 && !k.older && !k.expects(volume) {
		_ = j.send(ctx, volume, k.urlFor(volume), &api.ReportBackupRequest{Expected: true})
	}
}

// reportURL reports that regular backups have failed because their URL or key file is unusable. Nobody watches such a
// command, and nothing else would tell. names has the volume, or is empty for all.
func (j *backupSession) reportURL(ctx context.Context, names []string, why error) {
	if j.Every == 0 {
		return
	}
	volumes, _ := listVolumes(ctx, j.Remote)
	for _, v := range volumes {
		if len(names) == 0 && !v.Unfinished || slices.ContainsFunc(names, func(name string) bool {
			return strings.EqualFold(name, v.Name) || strings.EqualFold(name, v.Id)
		}) {
			_ = j.send(ctx, v.Id, "", &api.ReportBackupRequest{Error: strings.ToValidUTF8(why.Error(), "?")})
		}
	}
}

// reported calls run, which makes the backup, and reports its status to the cluster. A report that
// fails does not fail the backup.
func (b *volumeBackup) reported(ctx context.Context, run func() error) error {
	ctx, m := context.WithoutCancel(ctx), b.m
	send := func(r *api.ReportBackupRequest) error {
		if b.set != nil && r.Taken == 0 { // the policy records the rest, so that its warnings end with it
			r = &api.ReportBackupRequest{Expected: true}
		}
		return b.send(ctx, m.Volume.String(), b.url, r)
	}
	_ = send(&api.ReportBackupRequest{}) // if this report is lost, the final one makes up for it
	ended := make(chan struct{})
	var beating sync.WaitGroup
	beating.Go(func() {
		tick := time.NewTicker(reportEvery)
		defer tick.Stop()
		for {
			select {
			case <-tick.C:
				_ = send(&api.ReportBackupRequest{})
			case <-ended:
				return
			}
		}
	})
	err := run()
	close(ended)
	beating.Wait()
	if err != nil {
		// If this report is lost too, the backup counts as failed once it has been silent long enough.
		_ = send(&api.ReportBackupRequest{Error: strings.ToValidUTF8(err.Error(), "?")})
		return err
	}
	err = send(&api.ReportBackupRequest{Taken: m.Taken.Unix(), Id: m.ID.String(), Sequence: m.Sequence})
	if err != nil && !errors.Is(err, block.Unsupported) { // older gateways take no reports
		b.Warnf("the backup is complete, but `firn health` does not know, and may warn until the next one: %v",
			err)
	}
	return nil
}
