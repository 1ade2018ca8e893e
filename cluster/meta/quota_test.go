package meta_test

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

const gib = 1 << 30

func (f *fixture) setQuota(pattern string, gibs int64) meta.Quota {
	f.Helper()
	q, err := meta.SetQuota(ctx, f.s, pattern, gibs*gib, nil)
	f.ok(err)
	return q
}

func (f *fixture) wantTaken(q meta.Quota, gibs int64) {
	f.Helper()
	uses, err := meta.MeasureQuotas(ctx, f.s, q)
	if f.ok(err); uses[0].TakenBytes != gibs*gib {
		f.Fatalf("%+v, want %d GiB", uses[0], gibs)
	}
}

func errorOf[T any](_ T, err error) error { return err }

// owned returns a volume with one replica, whose owner has the nonce 7.
func (f *fixture) owned(name string, gibs int64) meta.VolumeMeta {
	f.Helper()
	v, err := meta.CreateVolume(ctx, f.s, meta.NewVolume{ID: f.id(), Name: name, SizeBytes: gibs * gib, Replicas: 1})
	f.ok(err)
	f.ok(errorOf(meta.AcquireOwner(ctx, f.s, f.lay(v).ID, owner("g1", 7), f.lease(time.Hour))))
	return v
}

// takers are all ways to take more of a quota. Each prepares a change that takes 2 GiB under that name.
var takers = map[string]func(f *fixture, name string) func(meta.Store) error{
	"create": func(f *fixture, name string) func(meta.Store) error {
		n := meta.NewVolume{ID: f.id(), Name: name, SizeBytes: 2 * gib, Replicas: 1}
		return func(s meta.Store) error { return errorOf(meta.CreateVolume(ctx, s, n)) }
	},
	"clone": func(f *fixture, name string) func(meta.Store) error {
		n := meta.NewVolume{ID: f.id(), Name: name, SizeBytes: 2 * gib, Replicas: 1, CloneOf: "vm1@monday"}
		return func(s meta.Store) error { return errorOf(meta.CreateVolume(ctx, s, n)) }
	},
	"grow": func(f *fixture, name string) func(meta.Store) error {
		v := f.owned(name, 1)
		return func(s meta.Store) error { return errorOf(meta.WantSize(ctx, s, v.ID, 3*gib)) }
	},
	"rename": func(f *fixture, name string) func(meta.Store) error {
		v := f.owned("not-"+name, 2)
		return func(s meta.Store) error { return errorOf(meta.RenameVolume(ctx, s, v.Name, name)) }
	},
	"restore": func(f *fixture, name string) func(meta.Store) error {
		v := f.owned("not-"+name, 2)
		f.ok(meta.ReleaseOwner(ctx, f.s, v.ID, 7))
		f.ok(errorOf(meta.TrashVolume(ctx, f.s, v.Name, v.ID)))
		return func(s meta.Store) error { return errorOf(meta.RestoreVolume(ctx, s, v.Name, name)) }
	},
	"replicas": func(f *fixture, name string) func(meta.Store) error {
		f.owned(name, 1)
		return func(s meta.Store) error { return errorOf(meta.SetPolicy(ctx, s, name, meta.Policy{Replicas: new(3)})) }
	},
	"replicas by the owner": func(f *fixture, name string) func(meta.Store) error {
		v := f.owned(name, 1)
		return func(s meta.Store) error {
			return errorOf(meta.SetPolicyAsOwner(ctx, s, v.ID, 7, meta.Policy{Replicas: new(3)}))
		}
	},
	"pending replicas": func(f *fixture, name string) func(meta.Store) error {
		v := f.owned(name, 1)
		return func(s meta.Store) error {
			return errorOf(meta.UpdateVolume(ctx, s, v.ID, 7, func(v *meta.VolumeMeta) error {
				v.Pending = &meta.PendingPolicy{Settings: v.Settings + 1, Policy: meta.Policy{Replicas: new(3)}}
				return nil
			}))
		}
	},
	"snapshot": func(f *fixture, name string) func(meta.Store) error {
		b := meta.Begin{Volume: f.owned(name, 2).ID, By: 7, Now: 1, Want: meta.Snapshot{ID: f.id(), Name: "s"}}
		return func(s meta.Store) error { return errorOf(meta.BeginSnapshots(ctx, s, []meta.Begin{b})) }
	},
}

// There is room for one of two changes. The second overtakes the first, which has counted already.
func TestQuotaHoldsInEveryRace(t *testing.T) {
	for slow := range takers {
		for fast := range takers {
			t.Run(slow+" and "+fast, func(t *testing.T) {
				f, _, _ := cloneable(t)
				first, second := takers[slow](f, "team-1"), takers[fast](f, "TEAM-2")
				uses, err := meta.MeasureQuotas(ctx, f.s, meta.Quota{Pattern: "team-*"})
				f.ok(err)
				limit := uses[0].TakenBytes/gib + 2
				q := f.setQuota("team-*", limit)
				f.setQuota("*", 100)
				f.want(first(&racingStore{f.s, func() { f.ok(second(f.s)) }}), block.NoSpace, `quota for "team-*"`)
				f.wantTaken(q, limit)
				f.ok(meta.RemoveQuota(ctx, f.s, "Team-*"))
				f.want(first(&racingStore{f.s, func() { f.setQuota("t*", 0) }}), block.NoSpace, `quota for "t*"`)
				f.setQuota("t*", limit+2)
				f.ok(first(f.s))
			})
		}
	}
}

func TestBeyondAQuota(t *testing.T) {
	f := newFixture(t, 1)
	v := f.ready("db.part")
	q := f.setQuota("db", 0)
	f.wantTaken(q, 1)
	f.ok(errorOf(meta.RenameVolume(ctx, f.s, "db.part", "db")))
	again := meta.NewVolume{ID: v.ID, Name: "db", SizeBytes: gib}
	f.ok(errorOf(meta.CreateVolume(ctx, f.s, again)))
	again.ID = f.id()
	f.want(errorOf(meta.CreateVolume(ctx, f.s, again)), block.Exists, "already")
	f.create("db2")

	f.ok(errorOf(meta.TrashVolume(ctx, f.s, "db", v.ID)))
	f.want(errorOf(meta.CreateVolume(ctx, f.s, again)), block.NoSpace, "1G by the trash")
	f.ok(errorOf(meta.RestoreVolume(ctx, f.s, "db", "")))

	// S8: what the groups have is never refused.
	f.ok(errorOf(meta.AdoptSettings(ctx, f.s, v.ID, 0, meta.VolumeRecord{Settings: 9, SizeBytes: 5 * gib})))
	f.wantTaken(q, 5)
	f.ok(errorOf(meta.DeleteVolume(ctx, f.s, "db")))
	f.wantTaken(q, 0)
}

func TestQuotaAndSnapshots(t *testing.T) {
	f, _, _ := cloneable(t)
	v, q := f.owned("db", 1), f.setQuota("db", 2)
	take := func(name, plan string) error {
		_, s, err := f.begin(v.ID, 7, 1, meta.Snapshot{ID: f.id(), Name: name, Plan: plan})
		if err != nil {
			return err
		}
		return meta.FinishSnapshot(ctx, f.s, v.ID, s.ID)
	}
	backup := func() error { return take(meta.BackupSnapshotPrefix+block.FormatUUID(f.id()), "") }
	f.ok(meta.SetSchedule(ctx, f.s, v.ID, meta.Schedule{{Every: "daily", Keep: 1}}, time.Unix(1, 0)))
	f.ok(take("daily-1", "daily"))
	f.want(take("mine", ""), block.NoSpace, "1G by snapshots")
	f.ok(backup())
	f.ok(take("daily-2", "daily"))
	f.want(backup(), block.NoSpace, "snapshot backup-")
	_, old, err := meta.FindSnapshot(ctx, f.s, "db@daily-1")
	f.ok(errors.Join(err, meta.RemoveSnapshot(ctx, f.s, v.ID, old.ID), backup()))
	f.wantTaken(q, 2)

	f.ok(errorOf(meta.SetQuota(ctx, f.s, "db", gib, new(true))))
	q = f.setQuota("db", 1)
	f.ok(take("mine", ""))
	f.ok(errorOf(meta.UpdateVolume(ctx, f.s, v.ID, 7, func(v *meta.VolumeMeta) error { v.SizeBytes /= 2; return nil })))
	f.wantTaken(q, 1) // a revert grows it without asking
}

func TestQuotaAndASecondStore(t *testing.T) {
	f, _, _ := cloneable(t)
	v, q := f.owned("db", 1), f.setQuota("db", 1)
	last := map[string]block.VolumeID{}
	backup := func(store string) error {
		_, s, err := f.begin(v.ID, 7, 1,
			meta.Snapshot{ID: f.id(), Name: meta.BackupSnapshotPrefix + block.FormatUUID(f.id()), Store: store})
		if err != nil {
			return err
		}
		f.ok(meta.FinishSnapshot(ctx, f.s, v.ID, s.ID))
		if old, ok := last[store]; ok {
			f.ok(meta.RemoveSnapshot(ctx, f.s, v.ID, old))
		}
		last[store] = s.ID
		return nil
	}
	f.ok(backup("a"))
	f.want(backup("b"), block.NoSpace, "1G more")
	f.ok(backup("a"))
	for _, limit := range []int64{2, 0} {
		f.setQuota("db", limit)
		f.ok(errors.Join(backup("b"), backup("a"), backup("b")))
		f.wantTaken(q, 2)
	}
}

func TestQuotaOfAParentInTheTrash(t *testing.T) {
	f, _, _ := cloneable(t)
	v := f.owned("db", 1)
	_, s, err := f.begin(v.ID, 7, 1, meta.Snapshot{ID: f.id(), Name: "s"})
	f.ok(errors.Join(err, meta.FinishSnapshot(ctx, f.s, v.ID, s.ID), meta.ReleaseOwner(ctx, f.s, v.ID, 7),
		errorOf(f.clone("db@s", "copy", 0)), errorOf(meta.TrashParent(ctx, f.s, "db", v.ID))))
	f.setQuota("db", 5)
	f.want(errorOf(meta.SetPolicy(ctx, f.s, "copy", meta.Policy{Replicas: new(3)})), block.NoSpace, "4G more")
}

func TestQuotasThatAreRefused(t *testing.T) {
	f := newFixture(t, 1)
	for _, pattern := range []string{"", "**", "a*b", "-*", "a-", "a b*", "a@s", "a\n"} {
		f.want(errorOf(meta.SetQuota(ctx, f.s, pattern, gib, nil)), block.Invalid, "no volume can match")
	}
	for _, bytes := range []int64{-1, 100} {
		f.want(errorOf(meta.SetQuota(ctx, f.s, "a*", bytes, nil)), block.Invalid, fmt.Sprint(bytes, " bytes"))
	}
	f.want(meta.RemoveQuota(ctx, f.s, "a*"), block.NotFound, "firn quota ls")
	older := meta.Put(meta.GatewayKey("gw2"), []byte(`{"v":1,"id":"gw2","level":9}`), 0)
	f.ok(errorOf(f.s.Txn(ctx, meta.Txn{Then: []meta.Op{older}})))
	f.want(errorOf(meta.SetQuota(ctx, f.s, "a*", gib, nil)), block.Unsupported, `upgrade gateway "gw2"`)
	f.create("a")
	if kvs, _, err := f.s.List(ctx, meta.Root+"quota/"); err != nil || len(kvs) > 0 {
		t.Errorf("without a quota, the catalog has %v, %v", kvs, err)
	}
}

func FuzzQuotas(fuzz *testing.F) {
	fuzz.Add([]byte(`{"v":1,"quotas":[{"pattern":"a*","bytes":-5}]}`), "a.*")
	fuzz.Fuzz(func(t *testing.T, stored []byte, pattern string) {
		f := newFixture(t, 1)
		f.s.Txn(ctx, meta.Txn{Then: []meta.Op{meta.Put(meta.Root+"quota/all", stored, 0)}})
		q, refused := meta.SetQuota(ctx, f.s, pattern, 0, nil)
		_, err := meta.CreateVolume(ctx, f.s, meta.NewVolume{ID: f.id(), Name: "a.b", SizeBytes: gib})
		if refused == nil && q.Covers("a.b") {
			f.want(err, block.NoSpace, "quota")
		}
	})
}
