package control

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/health"
)

// TestBackupStates follows the reports of backups to several stores through a week.
func TestBackupStates(t *testing.T) {
	t.Parallel()
	const day = 24 * 60 * 60
	now, notes := time.Unix(100*day, 0), meta.BackupsMeta{V: 1}
	step := func(what string, later time.Duration, r meta.Backup, want string) {
		t.Helper()
		if now = now.Add(later); r.Store != "" {
			notes.Report(r, now)
		}
		var got []string
		for _, b := range presentBackups(notes, nil, now) {
			got = append(got, b.Store+" "+b.State+map[bool]string{true: " running"}[b.Running])
		}
		if strings.Join(got, ", ") != want {
			t.Errorf("%s: %q, want %s", what, got, want)
		}
	}
	step("a typing error", 0, meta.Backup{Store: "typo", Error: "no bucket"}, "typo failed")
	step("the first one begins", 0, meta.Backup{Store: "far", Every: day}, "typo failed, far ok running")
	step("and is done", time.Minute, meta.Backup{Store: "far", Taken: now.Unix()}, "far ok, typo failed")
	notes.Stores = notes.Stores[1:] // dismissed
	step("the next one begins", 24*time.Hour, meta.Backup{Store: "far"}, "far ok running")
	step("and is killed", meta.BackupSilence+time.Second, meta.Backup{}, "far failed")
	step("another store works", 0, meta.Backup{Store: "near", Taken: now.Unix()}, "near ok, far failed")
	step("a new attempt", time.Hour, meta.Backup{Store: "far"}, "near ok, far failed running")
	step("succeeds", time.Minute, meta.Backup{Store: "far", Taken: now.Unix()}, "far ok, near ok")
	step("a little late", 35*time.Hour, meta.Backup{}, "far ok, near ok")
	step("too late", 2*time.Hour, meta.Backup{}, "far overdue, near ok")

	for i := range 3 * meta.MaxBackupStores {
		notes.Report(meta.Backup{Store: fmt.Sprint(i), Error: strings.Repeat("€", 1<<20)}, now)
	}
	if len(notes.Stores) != meta.MaxBackupStores || notes.Stores[0].Store != "far" ||
		len(notes.Stores[1].Error) != 1023 {
		t.Errorf("%d stores, of which the first is %s", len(notes.Stores), notes.Stores[0].Store)
	}
	v := &api.Volume{Name: "vm1", Backups: presentBackups(notes, nil, now)}
	all := problemsOf(health.Cluster{Now: now, Volumes: []*api.Volume{v}})
	if len(all) != 6 || !strings.Contains(all[0].What, "vm1 has no backup since 1970-04-12") ||
		!strings.Contains(all[0].Remedy, "`firn backup vm1 far`") || !strings.HasPrefix(all[5].What, "3 more backups are") ||
		v.BackupState() != api.BackupFailed {
		t.Errorf("%s: %.200v", v.BackupState(), all)
	}
}

// TestBackupsOfOlderBuilds: without reports, the snapshot of the newest backup says when the next one is
// overdue.
func TestBackupsOfOlderBuilds(t *testing.T) {
	t.Parallel()
	all := []meta.Snapshot{
		{Name: "old", State: meta.SnapshotReady, Created: 100, Due: 250},
		{Name: "backup-2", State: meta.SnapshotReady, Created: 200, Due: 350},
		{Name: "failed", State: meta.SnapshotTaking, Created: 300, Due: 450},
		{Name: "monday", State: meta.SnapshotReady, Created: 400},
	}
	for at, want := range map[int64]string{350: api.BackupOK, 351: api.BackupOverdue} {
		got := presentBackups(meta.BackupsMeta{}, all, time.Unix(at, 0))
		if len(got) != 1 || got[0].Taken != 200 || got[0].State != want {
			t.Errorf("at %d: %v", at, got)
		}
	}
	if got := presentBackups(meta.BackupsMeta{}, all[3:], time.Unix(999, 0)); got != nil {
		t.Errorf("a snapshot of a user counts as a backup: %v", got)
	}
	if got := presentBackups(meta.BackupsMeta{V: 1}, all, time.Unix(999, 0)); got != nil {
		t.Errorf("after the warning was dismissed: %v", got)
	}
}

// TestBackupAdviceNamesTheKey: an attempt that fails does not overrule what a complete backup has shown.
func TestBackupAdviceNamesTheKey(t *testing.T) {
	t.Parallel()
	const plain, keyed = "`firn backup vm1 far`", "`firn backup vm1 far --store-key FILE`"
	now, notes := time.Unix(1000, 0), meta.BackupsMeta{V: 1}
	fail := func(withKey bool, want string) {
		t.Helper()
		notes.Report(meta.Backup{Store: "far", Error: "refused", Encrypted: withKey}, now)
		v := &api.Volume{Name: "vm1", Backups: presentBackups(notes, nil, now)}
		all := problemsOf(health.Cluster{Now: now, Volumes: []*api.Volume{v}})
		if len(all) != 1 || !strings.Contains(all[0].Remedy, want) {
			t.Errorf("%v, want %s", all, want)
		}
	}
	fail(true, keyed)
	notes.Report(meta.Backup{Store: "far", Taken: 1}, now)
	fail(true, plain)
	notes.Report(meta.Backup{Store: "far", Taken: 2, Encrypted: true}, now)
	fail(false, keyed)
}
