package meta_test

import (
	"strings"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

var hostA, hostB = meta.Host{ID: "a", Name: "host-a"}, meta.Host{ID: "b", Name: "host-b"}

func (f *fixture) admission(id block.VolumeID) meta.Admission {
	f.Helper()
	v, err := meta.GetVolume(ctx, f.s, id)
	f.ok(err)
	return v.Admission
}

// TestHostsAreReplaced: only one of two hosts that want a volume gets it, and a gateway that served
// the earlier one cannot continue.
func TestHostsAreReplaced(t *testing.T) {
	f := newFixture(t, 1)
	v := f.ready("v")
	owner := meta.OwnerMeta{Gateway: "gw1", Nonce: 1}
	old, err := meta.AcquireOwner(ctx, f.s, v.ID, owner, f.lease(time.Hour))
	f.ok(err)
	_, err = meta.ReplaceHosts(ctx, f.s, v.ID, meta.Admission{}, hostA)
	f.want(err, block.Busy, "gw1") // it may have clients

	f.ok(meta.ReleaseOwner(ctx, f.s, v.ID, 1))
	v, err = meta.ReplaceHosts(ctx, f.s, v.ID, meta.Admission{}, hostA)
	f.ok(err)
	if !v.Admission.Has("a") || v.Admission.Admits(hostB) || v.Admission.Since <= old.Owner.Epoch {
		t.Errorf("after host a took it: %+v, epoch %d before", v.Admission, old.Owner.Epoch)
	}
	_, err = meta.ReplaceHosts(ctx, f.s, v.ID, meta.Admission{}, hostB)
	f.want(err, block.Busy, "another host")
	f.want(meta.ReattachOwner(ctx, f.s, v.ID, old.Owner, f.lease(time.Hour)), block.Fenced, "attached elsewhere")
}

// TestOlderBuildsRefuseExclusiveVolumes: they would let every host in.
func TestOlderBuildsRefuseExclusiveVolumes(t *testing.T) {
	f := newFixture(t, 1)
	v := f.ready("v")
	format := func() string {
		kv, err := f.s.Get(ctx, meta.VolumeKey(v.ID))
		f.ok(err)
		return strings.SplitN(string(kv.Value), ",", 2)[0]
	}
	_, err := meta.ReplaceHosts(ctx, f.s, v.ID, meta.Admission{}, hostA)
	f.ok(err)
	if format() != `{"v":2` {
		t.Errorf("an exclusive volume begins with %s", format())
	}
	_, err = meta.ReleaseHosts(ctx, f.s, v.ID, "")
	f.ok(err)
	if format() != `{"v":1` || f.admission(v.ID).Since == 0 {
		t.Errorf("a released volume begins with %s, and has %+v", format(), f.admission(v.ID))
	}
}

// TestALateReleaseSparesTheNextHost: Kubernetes repeats the release of a lost node.
func TestALateReleaseSparesTheNextHost(t *testing.T) {
	f := newFixture(t, 1)
	v, err := meta.ReplaceHosts(ctx, f.s, f.ready("v").ID, meta.Admission{}, hostA)
	f.ok(err)
	v, err = meta.ReleaseHosts(ctx, f.s, v.ID, hostA.Name)
	f.ok(err)
	if f.admission(v.ID).Has(hostA.ID) {
		t.Fatalf("the first host stays: %+v", f.admission(v.ID))
	}
	next, err := meta.ReplaceHosts(ctx, f.s, v.ID, v.Admission, hostB)
	f.ok(err)
	v, err = meta.ReleaseHosts(ctx, f.s, v.ID, hostA.Name)
	f.ok(err)
	if a := f.admission(v.ID); !a.Has(hostB.ID) || a.Since != next.Admission.Since || v.Epoch != next.Epoch {
		t.Errorf("after the late release: %+v at epoch %d", a, v.Epoch)
	}
}

func TestASecondHostJoinsForAMigration(t *testing.T) {
	f := newFixture(t, 1)
	v := f.ready("v")
	_, err := meta.InviteHost(ctx, f.s, v.ID, "host-b")
	f.want(err, block.Invalid, "not used exclusively")
	v, err = meta.ReplaceHosts(ctx, f.s, v.ID, meta.Admission{}, hostA)
	f.ok(err)
	_, err = meta.JoinHost(ctx, f.s, v.ID, hostB)
	f.want(err, block.Denied, "not invited")
	_, err = meta.InviteHost(ctx, f.s, v.ID, "HOST-B")
	f.ok(err)
	_, err = meta.JoinHost(ctx, f.s, v.ID, hostB)
	f.ok(err)
	_, err = meta.InviteHost(ctx, f.s, v.ID, "host-c")
	f.want(err, block.Busy, "host-a and host-b")

	f.ok(meta.LeaveHost(ctx, f.s, v.ID, "a", v.Epoch-1)) // late: it may have come back since
	if !f.admission(v.ID).Has("a") {
		t.Error("host a was struck off for an earlier absence")
	}
	f.ok(meta.LeaveHost(ctx, f.s, v.ID, "a", v.Epoch))
	if a := f.admission(v.ID); a.Has("a") || !a.Has("b") || a.Lapsed {
		t.Errorf("after host a has left: %+v", a)
	}
	f.ok(meta.LeaveHost(ctx, f.s, v.ID, "b", v.Epoch))
	if a := f.admission(v.ID); !a.Has("b") || !a.Lapsed {
		t.Errorf("after host b has left, too: %+v", a)
	}
	for _, back := range []string{"a", "b"} {
		f.ok(meta.KeepHosts(ctx, f.s, v.ID, back))
		if a := f.admission(v.ID); a.Lapsed != (back == "a") || a.Left != a.Lapsed {
			t.Errorf("after host %s is back: %+v", back, a)
		}
	}
	f.ok(meta.LapseHosts(ctx, f.s, v.ID, v.Epoch))
	if a := f.admission(v.ID); !a.Lapsed || a.Left {
		t.Errorf("after host b has vanished: %+v", a)
	}
}

// TestARestoredCatalogKnowsTheHosts: a host that was replaced after the backup stays out.
func TestARestoredCatalogKnowsTheHosts(t *testing.T) {
	f := newFixture(t, 1)
	v := f.ready("v")
	v, err := meta.ReplaceHosts(ctx, f.s, v.ID, meta.Admission{}, hostA)
	f.ok(err)
	backup := f.mem.Backup()
	_, err = meta.ReplaceHosts(ctx, f.s, v.ID, v.Admission, hostB)
	f.ok(err)
	got, err := meta.AcquireOwner(ctx, f.s, v.ID, meta.OwnerMeta{Gateway: "gw1", Nonce: 5}, f.lease(time.Hour))
	f.ok(err)
	f.mem.Restore(backup)
	f.ok(f.reconcile(v.ID, meta.VolumeRecord{Epoch: got.Owner.Epoch, Nonce: 5,
		SizeBytes: v.SizeBytes, Settings: v.Settings, Generation: v.Generation, Layout: v.Layout,
		Value: meta.EncodeVolume(got.Volume)}))
	if a := f.admission(v.ID); a.Has("a") || !a.Has("b") {
		t.Errorf("the restored volume admits %+v", a)
	}
}
