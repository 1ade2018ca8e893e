package control

import (
	"cmp"
	"errors"
	"fmt"
	"testing"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// atEachMoment runs a test for the moments 1, 2 and so on, until its gateway survives. There must be least of them.
func atEachMoment(t *testing.T, least int64, test func(l *lab, moment int64) (died bool)) {
	const most = 100
	for moment, died := int64(1), true; died && !t.Failed() && moment <= most; moment++ {
		t.Run(fmt.Sprint(moment), func(t *testing.T) {
			inLab(t, func(l *lab) { died = test(l, moment) })
			if !died && moment <= least || moment == most {
				t.Error("the work has too few steps to test a takeover, or no end")
			}
		})
	}
}

// killedJob is a kind of job for a populated lab. check gets the job when it has ended.
type killedJob struct {
	name    string
	prepare func(*labGateway)
	check   func(*labGateway, *api.Job) bool
}

var killedJobs = map[string]killedJob{
	api.JobRevert: {"v@s", func(g *labGateway) { g.lab.latency.Store(int64(25 * labLatency)) },
		func(g *labGateway, j *api.Job) bool {
			g.wantData("v", 1)
			g.wantData(j.Result.Kept, 2)
			return g.show("v").Snapshots == 2
		}},
	api.JobFlatten: {"c", nil, func(g *labGateway, _ *api.Job) bool {
		g.wantData("c", 1)
		return g.show("c").Parent == ""
	}},
	api.JobOffload: {"v", nil, func(g *labGateway, _ *api.Job) bool {
		v := g.show("v")
		g.wantData("v", 2)
		return v.GetUsedBytes() == 0 && v.GetColdBytes() > 0
	}},
	api.JobRecall: {"v", func(g *labGateway) { g.lab.ok(g.startJob(api.JobOffload, "v")); g.awaitJobs() },
		func(g *labGateway, _ *api.Job) bool {
			v := g.show("v")
			g.wantData("v", 2)
			return v.GetUsedBytes() == 2*labBlocks*block.Size // with its snapshot
		}},
	api.JobWarm: {"v", func(g *labGateway) { g.lab.latency.Store(int64(3 * labLatency)) },
		func(g *labGateway, j *api.Job) bool {
			return j.Result.Complete && j.Done == labBlocks*block.Size && g.memory.Stats().Blocks >= labBlocks
		}},
}

func TestJobsFinishAfterAKillAtEveryStep(t *testing.T) {
	for kind, c := range killedJobs {
		t.Run(kind, func(t *testing.T) {
			atEachMoment(t, 4, func(l *lab, moment int64) bool {
				first := l.startGateway("gw1").populate()
				if c.prepare != nil {
					c.prepare(first)
				}
				first.stepFuse.Store(moment)
				if _, err := first.startJob(kind, c.name); !first.died() {
					l.ok(nil, err)
				}
				g, j := first, first.awaitJobs()
				if first.died() { // a cache belongs to one gateway, which has to come back
					g = l.startGateway(cmp.Or(map[string]string{api.JobWarm: "gw1"}[kind], "gw2"))
					j = g.awaitJobs()
				}
				if kind == api.JobRevert && moment == 1 { // only its caller may begin a revert
					if g.wantData("v", 2); j.State != api.JobFailed {
						l.Errorf("a revert that has not begun: %v", j)
					}
				} else if j.State != api.JobDone || j.Kind != kind || !c.check(g, j) {
					l.Errorf("%v\nleaves %v", j, g.show(j.Volume))
				}
				return first.died()
			})
		})
	}
}

// A schedule's job has one step, so the gateway dies around each of its transactions.
func TestScheduleIsKeptAfterAKill(t *testing.T) {
	atEachMoment(t, 8, func(l *lab, moment int64) bool {
		first := l.startGateway("gw1").populate()
		ctx, store := l.Context(), l.mem.Client()
		v, err := meta.SetPolicy(ctx, store, "v",
			meta.Policy{Schedule: &meta.ScheduleChange{To: meta.Schedule{{Every: "yearly", Keep: 1}}}})
		l.ok(v, err)
		l.ok(first.takeSnapshot(ctx,
			namedSnapshot{v, meta.Snapshot{ID: block.NewUUID(), Name: "yearly-1999", Plan: "yearly"}}))
		first.write("v", 3)
		first.txnFuse.Store(moment)
		_ = first.keepSchedules(first.life, time.Now()) // fails if the gateway dies
		died := first.died()
		first.kill()
		jobs, err := meta.ListJobs(ctx, store)
		l.ok(jobs, err)
		g := l.startGateway("gw2")
		if moment == 1 && len(jobs) == 0 { // nothing was recorded, so it is left to the next round
			l.ok(nil, g.keepSchedules(ctx, time.Now()))
		}
		if j := g.awaitJobs(); j != nil {
			l.Errorf("a job is left: %v", j)
		}
		g.wantData("v@yearly-2000", 3)
		if all, err := meta.GetSnapshots(ctx, store, v.ID); err != nil || len(all.Readable()) != 2 {
			l.Errorf("%+v, %v", all, err)
		}
		return died
	})
}

// F8: the settings of one call take effect together, and undo none that was made after the call had failed.
func TestSettingsAreWholeAfterAKill(t *testing.T) {
	atEachMoment(t, 4, func(l *lab, moment int64) bool {
		first := l.startGateway("gw1").populate()
		first.txnFuse.Store(moment)
		_, err := first.admin.SetVolume(first.life, &api.SetVolumeRequest{Name: "v", ReadOnly: new(true),
			QuotaBytes: new(int64(1 << 30)), TierAfterSeconds: new(int64(3600)), Schedule: "7d"})
		died := first.died()
		first.kill()
		l.ok(meta.SetPolicy(l.Context(), l.mem.Client(), "v", meta.Policy{TierAfter: new(int64(7200))}))
		g := l.startGateway("gw2")
		g.wantData("v", 2)
		set := g.show("v").ReadOnly
		if err == nil && !set {
			l.Error("the call has succeeded, and has no effect")
		}
		l.ok(g.admin.SetVolume(g.life, &api.SetVolumeRequest{Name: "v", ReadOnly: new(!set)}))
		if v := g.show("v"); (v.QuotaBytes > 0) != set || (v.Schedule == "daily:7") != set ||
			v.TierAfterSeconds != 7200 {
			l.Errorf("read-only was %v, with %v", set, v)
		}
		return died
	})
}

func TestRestoredRevertJobTellsItsOutcome(t *testing.T) {
	for _, outcome := range []string{"finished", "undone", "abandoned"} {
		inLab(t, func(l *lab) {
			g := l.startGateway("gw1").populate()
			locked := func() bool {
				all, err := g.lockedByReverts(g.life, []*api.Volume{{Id: g.show("v").Id, RevertingTo: "v@s"}})
				l.ok(all, err)
				return len(all) > 0
			}
			l.latency.Store(int64(25 * labLatency))
			j, err := g.startJob(api.JobRevert, "v@s")
			l.ok(j, err)
			backup := l.mem.Backup()
			if locked() {
				l.Error("a running revert is a problem")
			}
			if l.ok(g.jobs.Cancel(g.life, j.Id)); !locked() {
				l.Error("a canceled revert is no problem")
			}
			want := api.JobFailed
			switch outcome {
			case "finished":
				want = api.JobDone
				l.ok(g.startJob(api.JobRevert, "v@s"))
			case "undone":
				l.ok(g.startJob(api.JobRevert, j.Result.Kept))
			default:
				l.ok(g.snapshots.RevertVolume(g.life, &api.RevertVolumeRequest{Name: "v", Abandon: true}))
			}
			g.awaitJobs()
			g.write("v", 3)
			g.kill()
			l.mem.Restore(backup)
			g = l.startGateway("gw2")
			if j := g.awaitJobs(); j.State != want {
				l.Errorf("the revert was %s: %v", outcome, j)
			}
			g.wantData("v", 3)
		})
	}
}

func TestFlattenRefusesSnapshotsAndWaitsForBackups(t *testing.T) {
	inLab(t, func(l *lab) {
		g := l.startGateway("gw1").populate()
		j, err := g.startJob(api.JobFlatten, "c")
		l.ok(j, err)
		backups, report := backupAPI{Server: g.Server}, &api.ReportBackupRequest{VolumeId: j.VolumeId, Store: "file:///b"}
		backup := &api.Job{Id: block.FormatUUID(block.NewUUID()), Kind: "backup", VolumeId: j.VolumeId}
		l.ok(g.jobs.Report(g.life, backup))
		l.ok(backups.ReportBackup(g.life, report))
		l.ok(g.snapshots.CreateSnapshot(g.life,
			&api.CreateSnapshotRequest{Name: "c@" + meta.BackupSnapshotPrefix + backup.Id}))
		_, snapshot := g.snapshots.CreateSnapshot(g.life, &api.CreateSnapshotRequest{Name: "c@mine"})
		_, schedule := g.snapshots.SetSchedule(g.life, &api.SetScheduleRequest{Volume: "c", Schedule: "7d"})
		if !errors.Is(snapshot, block.Busy) || !errors.Is(schedule, block.Busy) {
			l.Errorf("a snapshot: %v; a schedule: %v", snapshot, schedule)
		}
		if j, err = g.jobs.Get(g.life, j.Id, 10*time.Second); err != nil || j.Waiting == "" {
			l.Fatalf("during the backup: %v, %v", j, err)
		}
		report.Taken = time.Now().Unix()
		l.ok(backups.ReportBackup(g.life, report))
		if j, err = g.jobs.Get(g.life, j.Id, time.Minute); j.GetState() != api.JobDone {
			l.Errorf("after the backup: %v, %v", j, err)
		}
		g.wantData("c", 1)
	})
}
