package meta_test

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

func useOf(who string, id block.VolumeID) meta.AccessEntry {
	return meta.GrantEntry(authz.Grant{Who: who, Role: authz.User, Pattern: authz.Pattern(id.String())})
}

// changeAccess stores entries, and returns what a new reader finds.
func (f *fixture) changeAccess(entries ...meta.AccessEntry) (read meta.StoredAccess) {
	f.Helper()
	var a meta.StoredAccess
	f.ok(a.Change(ctx, f.s, func() (meta.Access, error) { return a.With(time.Unix(1e9, 0), entries...) }))
	f.ok(read.Refresh(ctx, f.s))
	return read
}

// TestOlderAccessChangesNothing has a clock that jumps, and more removals in one part than that remembers.
func TestOlderAccessChangesNothing(t *testing.T) {
	f, r := newFixture(t, 0), rand.New(rand.NewPCG(1, 2))
	history, want := []meta.Access{{}}, map[string]bool{}
	for i := range 1000 {
		e := useOf(fmt.Sprint(r.IntN(150)), block.VolumeID{1})
		if i%10 == 0 {
			e = meta.RevokedEntry(fmt.Sprint("revoked", r.IntN(5)))
		}
		if want[e.Who] = true; r.IntN(2) == 0 {
			e = e.Removal()
			delete(want, e.Who)
		}
		now, err := history[i].With(time.UnixMilli(r.Int64N(2000)), e)
		f.ok(err)
		got := map[string]bool{}
		for _, g := range now.Rules().Grants {
			got[g.Who] = true
		}
		for _, who := range now.Rules().Revoked {
			got[who] = true
		}
		old := history[r.IntN(len(history))]
		if !maps.Equal(got, want) || !now.Merge(old).Equal(now) || !old.Merge(now).Equal(now) {
			t.Fatalf("step %d: %v, want %v", i, got, want)
		}
		// A restored store may be changed before it meets a newer copy.
		fork, err := old.With(time.Unix(1e9, 0), useOf("late", block.VolumeID{1}))
		f.ok(err)
		both := fork.Merge(now)
		if rules := both.Rules(); !both.Equal(now.Merge(fork)) || len(rules.Grants)+len(rules.Revoked) != len(want)+1 {
			t.Fatalf("step %d, after a fork: %+v", i, rules)
		}
		history = append(history, now)
	}
}

func TestModesOfTwoCopies(t *testing.T) {
	of := func(at int64, e meta.AccessEntry) meta.Access {
		a, _ := meta.Access{}.With(time.Unix(at, 0), e)
		return a
	}
	closed := of(5, meta.ModeEntry(authz.Enforce))
	for i, other := range []meta.Access{{}, of(9, meta.InvitedEntry()), of(5, meta.ModeEntry(authz.Open)),
		of(5, meta.ModeEntry(authz.Report))} {
		if other.Merge(closed).Rules().Mode != authz.Enforce || closed.Merge(other).Rules().Mode != authz.Enforce {
			t.Errorf("copy %d opens the cluster", i)
		}
	}
}

func TestMostGrants(t *testing.T) {
	f := newFixture(t, 0)
	var entries []meta.AccessEntry
	for i := range meta.MaxGrants {
		entries = append(entries, useOf(strings.Repeat("n", 40), block.VolumeID{byte(i), byte(i >> 8)}))
	}
	full := f.changeAccess(entries...)
	if n := len(full.Rules().Grants); n != meta.MaxGrants {
		t.Fatal(n)
	}
	_, err := full.With(time.Time{}, useOf("one more", block.VolumeID{1}))
	f.want(err, block.NoSpace, "firn access revoke")
	_, err = full.With(time.Time{}, entries[0], meta.RevokedEntry("a"))
	f.ok(err)
}

func TestClosedClusterRefusesOlderBuilds(t *testing.T) {
	f := newFixture(t, 0)
	_, err := meta.InitCluster(ctx, f.s, f.id())
	f.ok(err)
	for i, e := range []meta.AccessEntry{meta.InvitedEntry(), meta.ModeEntry(authz.Enforce),
		meta.ModeEntry(authz.Report), meta.RevokedEntry("a"), meta.RevokedEntry("a").Removal()} {
		if v := f.changeAccess(e).Cluster.V; v != 1+i%2 {
			t.Errorf("version %d after %+v", v, e)
		}
	}
}

func TestGrantsGoWithTheirVolume(t *testing.T) {
	f := newFixture(t, 1)
	gone, kept := f.ready("gone"), f.ready("kept")
	before := f.changeAccess(useOf("a", gone.ID), useOf("b", gone.ID), useOf("c", kept.ID))
	guard, _, err := meta.Campaign(ctx, f.s, 1, 7, f.lease(time.Hour))
	f.ok(err)
	_, err = meta.TrashVolume(ctx, f.s, "gone", gone.ID)
	f.ok(err)
	f.aged(meta.AgeTrash(ctx, f.s, guard, gone.ID, meta.TrashHours))
	f.ok(meta.RemoveVolume(ctx, f.s, guard, gone.ID))
	if left := f.changeAccess().Merge(before.Access).Rules().Grants; len(left) != 1 || left[0].Who != "c" {
		t.Error(left)
	}
}

func FuzzAccessRecords(f *testing.F) {
	some, _ := meta.Access{}.With(time.Time{}, meta.RevokedEntry("a"))
	f.Add(meta.EncodeAccessCopy(some))
	f.Add([]byte(`{"v":1,"horizon":2,"entries":[{"kind":"grant","who":"a","pattern":"*","stamp":1}]}`))
	f.Fuzz(func(t *testing.T, text []byte) {
		s := newFixture(t, 0).s
		_, _ = s.Txn(ctx, meta.Txn{Then: []meta.Op{meta.Put(meta.Root+"access/part/0", text, 0),
			meta.Put(meta.AccessKey, []byte(`{"v":1,"digests":["x"]}`), 0)}})
		var stored meta.StoredAccess
		_ = stored.Refresh(ctx, s)
		copied, _ := meta.DecodeAccessCopy(text)
		all := some.Merge(stored.Access).Merge(copied)
		authz.NewPolicy(all.Rules())
		if again, err := meta.DecodeAccessCopy(meta.EncodeAccessCopy(all)); !again.Equal(all) {
			t.Fatal("the copy differs: ", err)
		}
	})
}
