package policy

import (
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

func TestEachMinuteOnceAndCheaply(t *testing.T) {
	inWorld(t, func(w *world) {
		w.gateway("b")
		w.behave(7*time.Second, nil)
		w.must(w.gateway("a").set("backup=far every=1min", w.volume("db")))
		w.begins(41, 40*time.Minute+30*time.Second)
		if n := w.bucket.manifests.Load(); n > 41*5 {
			w.Errorf("41 backups have read %d manifests", n)
		}
	})
}

func TestGroupIsTakenTogether(t *testing.T) {
	inWorld(t, func(w *world) {
		g, db, log, old := w.gateway("a"), w.volume("db"), w.volume("log"), w.volume("old")
		w.must(g.set("backup=far every=10min", db))
		w.begins(1, 4*time.Minute)
		old.Trash = &meta.TrashMeta{}
		w.put(old)
		w.must(g.set("backup=far group=shop", db, log, old))
		for _, o := range w.begins(4, 30*time.Minute) {
			if len(o.Volumes) != 2 {
				w.Errorf("a backup has %v", o.Volumes)
			}
		}
	})
}

func TestDeathAtEachCall(t *testing.T) {
	for at, died := int64(1), true; died; at++ {
		inWorld(t, func(w *world) {
			g, db := w.gateway("a"), w.volume("db")
			var calls atomic.Int64
			g.client.Inject(func(meta.Call) meta.Fault {
				if calls.Add(1) >= at {
					return meta.Refuse
				}
				return meta.NoFault
			})
			_ = g.set("backup=far keep=7d", db)
			w.pass(6 * time.Second)
			died = calls.Load() >= at
			g.stop()
			w.gateway("b")
			w.pass(2 * time.Minute)
			if p := w.policy(db); p.Store != "" && (w.listed(db) == 0 || p.Checks.Pruned == 0 || p.Backup.Running ||
				p.Backup.Error != "" || len(w.running()) > 0) {
				w.Errorf("after a death at call %d: %+v", at, p)
			}
		})
	}
}

func TestFailuresBackOff(t *testing.T) {
	inWorld(t, func(w *world) {
		g, db := w.gateway("a"), w.volume("db")
		w.behave(0, block.Errorf(block.Unavailable, "away"))
		w.must(g.set("backup=far", db))
		if w.begins(9, time.Hour); w.state(db) != api.BackupFailed {
			w.Errorf("the state is %s", w.state(db))
		}
		w.behave(0, nil)
		w.must(g.set("backup=far", db))
		if w.begins(1, time.Second); w.state(db) != api.BackupOK {
			w.Errorf("the state is %s", w.state(db))
		}
	})
}

func TestFirstBackupsLeaveRoom(t *testing.T) {
	inWorld(t, func(w *world) {
		g := w.gateway("a")
		for i := range 5 {
			w.must(g.set("backup=far every=1min", w.volume(fmt.Sprint("old", i))))
		}
		w.begins(5, 30*time.Second)
		w.behave(time.Hour, nil)
		w.must(g.set("backup=far", w.volume("a"), w.volume("b"), w.volume("c")))
		w.begins(maxFirstBackups, 10*time.Second)
		w.begins(MaxBackups-maxFirstBackups, 3*time.Minute)
	})
}

func TestQueueCancelAndNone(t *testing.T) {
	inWorld(t, func(w *world) {
		g, db := w.gateway("a"), w.volume("db")
		w.behave(time.Hour, nil)
		w.must(g.set("backup=far", db))
		w.begins(1, time.Minute)
		_, err := g.jobs.Cancel(w.Context(), w.running()[0].ID)
		w.must(err)
		w.begins(0, 59*time.Minute)
		w.begins(1, 2*time.Minute)

		j, err := g.Plan(w.Context(), db)
		w.must(err)
		j.ID, j.Kind = "extra", api.JobBackup
		_, err = g.jobs.Start(w.Context(), j)
		w.must(err)
		if w.begins(0, time.Minute); len(w.running()) != 2 {
			w.Errorf("the jobs are %+v", w.running())
		}
		w.must(g.set("backup=none", db))
		if w.begins(0, time.Hour); len(w.running()) > 0 || w.policy(db).Store != "" {
			w.Errorf("%+v and %+v are left", w.running(), w.policy(db))
		}
	})
}

func TestVolumesThatWait(t *testing.T) {
	inWorld(t, func(w *world) {
		g, part, reverted := w.gateway("a"), w.volume("a.part"), w.volume("b")
		part.Unfinished, reverted.Revert = true, &meta.RevertMeta{To: 1, ToName: "x"}
		w.put(part)
		w.put(reverted)
		w.must(g.set("backup=far every=1min", part, reverted))
		if w.begins(0, 7*time.Minute); w.state(reverted) != api.BackupOverdue || w.state(part) != api.BackupOK {
			w.Errorf("the states are %s and %s", w.state(reverted), w.state(part))
		}
		template, clone := w.volume("template"), w.volume("clone")
		clone.Parent = &meta.ParentMeta{Volume: template.ID, Generation: 1, SizeBytes: template.SizeBytes}
		w.put(clone)
		w.behave(time.Minute, nil)
		w.must(g.set("backup=far", clone, template))
		if first := w.begins(1, 50*time.Second)[0].Volumes[0].Name; first != "template" {
			w.Errorf("%s comes first", first)
		}
		w.begins(1, time.Minute)
	})
}

func TestWrongClock(t *testing.T) {
	const now, ahead = 1000 * day, 1365 * day
	for _, runs := range []meta.PolicyRuns{{Began: ahead}, {Tries: 1, Tried: ahead}} {
		p := meta.BackupPolicy{Volume: block.NewUUID(), Store: "far", Every: day, Backup: runs}
		if !isDue(p, api.JobBackup, now) || (unit{{BackupPolicy: p}}).period(now) != now {
			t.Errorf("%+v holds up the next backup", runs)
		}
	}
}

func TestPrunesOnlyWhereAsked(t *testing.T) {
	inWorld(t, func(w *world) {
		g, db, all, locked := w.gateway("a"), w.volume("db"), w.volume("all"), w.volume("locked")
		w.must(g.set("backup=far every=25min keep=2h", db))
		w.must(g.set("backup=far every=25min", all))
		w.must(g.set("backup=locked every=25min keep=2h", locked))
		w.pass(190 * time.Minute)
		if w.listed(db) != 2 || w.listed(all) != 8 || w.listed(locked) != 8 || !w.policy(locked).Checks.AddOnly {
			w.Errorf("%d, %d and %d backups are listed", w.listed(db), w.listed(all), w.listed(locked))
		}
		w.must(g.set("keep=2h keep=3h", db))
		if w.pass(time.Minute); w.listed(db) != 3 {
			w.Errorf("wider rules list %d backups", w.listed(db))
		}
	})
}

func TestVerifyFindsRotAndRepairs(t *testing.T) {
	inWorld(t, func(w *world) {
		g, db := w.gateway("a"), w.volume("db")
		w.must(g.set("backup=far every=7d", db))
		w.begins(1, time.Second)
		for _, name := range w.bucket.Names() {
			if strings.Contains(name, "/0/1-") {
				p, err := w.bucket.Get(w.Context(), name, 0, 1<<20)
				w.must(errors.Join(err, w.bucket.Put(w.Context(), name, make([]byte, len(p)))))
			}
		}
		w.begins(0, 23*time.Hour) // the first slice does not have the second chunk
		if o := w.begins(1, 2*time.Hour)[0]; !o.Repair {
			w.Error("the backup after the damage repairs nothing")
		}
		w.must(g.set("keep=1y", db)) // checks again, and then removes the damaged backup
		if w.begins(0, time.Minute); !strings.HasPrefix(w.policy(db).Checks.Damage, "1 of 2") {
			w.Errorf("the damage is forgotten: %+v", w.policy(db))
		}
		w.must(g.set("backup=far", db))
		if w.begins(0, time.Minute); w.policy(db).Checks.Damage != "" {
			w.Errorf("the damage outlasts its backup: %+v", w.policy(db))
		}
	})
}

func TestRottenBackupCountsForNoRule(t *testing.T) {
	inWorld(t, func(w *world) {
		g, db := w.gateway("a"), w.volume("db")
		w.must(g.set("backup=far every=1h", db))
		w.begins(4, 190*time.Minute)
		all, err := w.store().Backups(w.Context(), db.ID)
		w.must(err)
		for _, name := range w.bucket.Names() {
			if strings.Contains(name, "/0/1-"+all[2].ID.Short()) {
				p, err := w.bucket.Get(w.Context(), name, 0, 1<<20)
				w.must(errors.Join(err, w.bucket.Put(w.Context(), name, make([]byte, len(p)))))
			}
		}
		w.must(meta.ChangeBackupPolicies(w.Context(), w.catalog, []block.VolumeID{db.ID},
			func(p *meta.BackupPolicy) error { p.Checks.Verified = 0; return nil }))
		w.must(g.set("keep=3h", db))
		for _, d := range []time.Duration{time.Second, 2 * time.Hour} {
			w.pass(d)
			left, err := w.store().Backups(w.Context(), db.ID)
			w.must(err)
			if p := w.policy(db); left[0].ID != all[0].ID || p.Checks.Damage == "" || p.Upkeep.Error != "" {
				w.Errorf("after %v, %v are left of %v: %+v", d, left, all, p)
			}
		}
	})
}

func TestRefusals(t *testing.T) {
	inWorld(t, func(w *world) {
		g, db := w.gateway("a"), w.volume("db")
		g.stop()
		for i := range meta.MaxSnapshotSet {
			w.must(g.set("backup=far group=full", w.volume(fmt.Sprint("v", i))))
		}
		for words, says := range map[string]string{
			"every=1h": "add backup=STORE", "backup=none keep=7d": "add backup=STORE", "backup=x": "no store",
			"backup=far every=59s": "1min", "backup=far every=0": "1min", "backup=far every=-1h": "1min",
			"backup=far every=soon": "not a time", "backup=far keep=0d": "what to keep", "backup=": "no value",
			"backup=far keep=none": "what to keep", "backup=far group=a/b": "group name",
			"backup=far group=FULL": "split it", "backup=locked group=full": "one store", "backup=s3://b": "store add",
		} {
			if err := g.set(words, db); !strings.Contains(fmt.Sprint(err), says) || w.policy(db).Store != "" {
				w.Errorf("%s: %v, want %q", words, err, says)
			}
		}
		w.must(g.set("backup=locked"))
		for _, name := range []string{"far", "locked"} {
			if _, err := meta.RemoveBackupStore(w.Context(), w.catalog, name, 0, nil); !errors.Is(err, block.Busy) {
				w.Errorf("removing %s: %v", name, err)
			}
		}
	})
}
