package control

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/health"
	"firn.io/firn/internal/block"
)

// TestLastBackup: the cluster's last backup follows succession, and neither a wrong clock nor a loss looks healthy.
func TestLastBackup(t *testing.T) {
	t.Parallel()
	const day = 24 * 60 * 60
	now, notes := time.Unix(100*day, 0), meta.BackupsMeta{V: 1}
	want := func(when, id, state, says string) {
		t.Helper()
		b, what := presentBackups(notes, nil, now)[0], ""
		volumes := []*api.Volume{{Name: "vm1", Backups: []*api.VolumeBackup{b}}}
		for _, p := range problemsOf(health.Cluster{Now: now, Volumes: volumes}) {
			what += p.What
		}
		if notes.Stores[0].ID != id || b.State != state || !strings.Contains(what, says) || (what == "") != (says == "") {
			t.Errorf("%s: the last backup is %q, and %s: %s", when, notes.Stores[0].ID, b.State, what)
		}
	}
	done := func(id string, sequence uint64, days int64) {
		notes.Report(meta.Backup{Store: "far", ID: id, Sequence: sequence, Taken: now.Unix() + days*day}, now)
	}
	notes.Report(meta.Backup{Store: "far", Every: day, Since: 1}, now)
	want("announced", "", api.BackupOK, "")
	now = now.Add(37 * time.Hour)
	want("never begun", "", api.BackupOverdue, "first backup of volume vm1 is overdue")
	done("a", 1, 365)
	want("from the future", "a", api.BackupOverdue, "ahead of now")
	done("c", 3, 0)
	want("with the clock set right", "c", api.BackupOK, "")
	done("b", 2, 0)
	want("after a slower one", "c", api.BackupOK, "")
	notes.Report(meta.Backup{Store: "far"}, now.Add(1000*time.Hour))
	want("killed while the clock was ahead", "c", api.BackupFailed, "was killed")
	done("d", 4, 0)

	was := notes.Stores[0]
	lost := was
	lost.Lost = api.BackupMissing
	notes.Correct(meta.Backup{Store: "far", ID: "c", Taken: was.Taken}, lost, now)
	want("after a late finding about an older one", "d", api.BackupOK, "")
	notes.Correct(was, lost, now)
	want("lost", "d", api.BackupFailed, "is missing in far")
	done("e", 1, 0)
	want("begun anew", "e", api.BackupOK, "")
	if forgotten := notes.Correct(notes.Stores[0], meta.Backup{}, now); len(forgotten) != 1 || len(notes.Stores) > 0 {
		t.Errorf("after all backups were removed: %v", notes.Stores)
	}

	notes.Report(meta.Backup{Store: "broken", Error: "no bucket"}, now)
	for i := range 2 * meta.MaxBackupStores {
		notes.Report(meta.Backup{Store: fmt.Sprint("day-", i), Taken: now.Unix()}, now)
	}
	if notes.Stores[0].Store != "broken" {
		t.Errorf("good backups to other stores hide a failed one: %v", notes.Stores)
	}
}

// TestSnapshotsOfBackups checks which snapshots go with their store, and in which order they make room.
func TestSnapshotsOfBackups(t *testing.T) {
	t.Parallel()
	id := func(n byte) string { return block.FormatUUID([16]byte{n}) }
	var all []meta.Snapshot
	for n, store := range []string{"kept", "kept", "gone", "", "", ""} {
		all = append(all, meta.Snapshot{Name: meta.BackupSnapshotPrefix + id(byte(n)), State: meta.SnapshotReady,
			Store: store, Created: int64(n)})
	}
	all = append(all, meta.Snapshot{Name: "backup-monday", State: meta.SnapshotReady, Created: 4})
	known := []meta.Backup{{Store: "kept", ID: id(0), Taken: 100}, {Store: "of an older build", Taken: 3}}
	forgotten := []meta.Backup{{Store: "also of an older build", Taken: 4}}
	want := func(what string, got []meta.Snapshot, want ...int) {
		t.Helper()
		if !slices.EqualFunc(got, want, func(one meta.Snapshot, n int) bool { return one == all[n] }) {
			t.Errorf("%s: %v, want numbers %v", what, got, want)
		}
	}
	want("go by themselves", strays(all, known, forgotten, false), 2, 4)
	want("go when dismissed", strays(all, known, nil, true), 2, 4, 5)
	want("make room", dispensable(all, known), 1, 2, 4, 5, 0, 3)
}
