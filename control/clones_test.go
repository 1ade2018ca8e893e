package control

import (
	"errors"
	"slices"
	"testing"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
)

const snapshotOfBackup = "c@" + meta.BackupSnapshotPrefix + "7dfa4463-0000-4000-8000-000000000001"

// A new coordinator drops nothing for some seconds, so the groups still keep a snapshot that was just removed.
func TestNoSnapshotComesBackWithoutItsParent(t *testing.T) {
	for name, c := range map[string]struct {
		snapshot string
		listed   bool // by the backup of etcd
	}{
		"removed by the flatten": {snapshotOfBackup, false},
		"removed before":         {"c@monday", false},
		"listed again":           {"c@monday", true},
	} {
		t.Run(name, func(t *testing.T) {
			inLab(t, func(l *lab) {
				l.latency.Store(0)
				g := l.startGateway("gw1").populate()
				etcd := l.mem.Backup()
				l.ok(g.snapshots.CreateSnapshot(g.life, &api.CreateSnapshotRequest{Name: c.snapshot}))
				if c.listed {
					etcd = l.mem.Backup()
				}
				removed := []string{c.snapshot}
				if c.snapshot != snapshotOfBackup {
					l.ok(g.snapshots.RemoveSnapshots(g.life, &api.RemoveSnapshotsRequest{Names: removed}))
					removed = nil
				}
				l.ok(g.startJob(api.JobFlatten, "c"))
				if j := g.awaitJobs(); j.State != api.JobDone || !slices.Equal(j.Result.Removed, removed) {
					l.Fatal(j)
				}
				l.mem.Restore(etcd)
				var v meta.VolumeMeta
				l.until("the groups to correct the catalog", func() bool {
					v, _ = meta.FindVolume(g.life, g.store, "c")
					return v.Parent == nil && v.Generation == 2
				})
				all, err := meta.GetSnapshots(g.life, g.store, v.ID)
				l.ok(all, err)
				for _, one := range all.Readable() {
					if !errors.Is(g.readable(g.life, v, one), errDropped) {
						g.wantData("c@"+one.Name, 1)
					}
				}
				g.wantData("c", 1)
			})
		})
	}
}

func TestFlattenKeepsTheSnapshotOfABackupThatMayRun(t *testing.T) {
	inLab(t, func(l *lab) {
		g := l.startGateway("gw1").populate()
		l.ok(g.snapshots.CreateSnapshot(g.life, &api.CreateSnapshotRequest{Name: snapshotOfBackup}))
		v, err := meta.FindVolume(g.life, g.store, "c")
		l.ok(v, err)
		g.unreadable.Store(meta.BackupPolicyKey(v.ID), true)
		l.ok(g.startJob(api.JobFlatten, "c"))
		time.Sleep(time.Minute)
		g.wantData(snapshotOfBackup, 1)
		g.unreadable.Clear()
		if j := g.awaitJobs(); j.State != api.JobDone {
			l.Fatal(j)
		}
	})
}
