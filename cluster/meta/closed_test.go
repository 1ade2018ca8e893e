package meta_test

import (
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

const guarded = "iqn.2026-11.io.firn:guarded"

func (f *fixture) closed(want bool, what string, id block.VolumeID) {
	f.Helper()
	got, err := meta.IsClosed(ctx, f.s, id)
	if f.ok(err); got != want {
		f.Errorf("%s: closed is %v", what, got)
	}
}

// guard puts a volume into a target that admits everybody, or nobody.
func (f *fixture) guard(id block.VolumeID, rules ...meta.ISCSIRule) {
	f.Helper()
	_, err := meta.CreateISCSITarget(ctx, f.s, guarded, rules...)
	f.ok(err)
	_, _, err = meta.AddISCSILUN(ctx, f.s, guarded, id, 0)
	f.ok(err)
}

func TestClonesOfClosedVolumes(t *testing.T) {
	f, v, _ := cloneable(t)
	early, err := f.clone("vm1@monday", "early", 0)
	f.ok(err)
	f.closed(false, "the clone of an open volume", early.ID)
	f.guard(v.ID, meta.ISCSIRule{})
	f.closed(false, "the clone of a volume that was opened to everybody", early.ID)
	f.ok(meta.SetISCSIChap(ctx, f.s, guarded, true))
	f.closed(true, "a clone that is older than the rules", early.ID)

	late, err := f.clone("vm1@monday", "late", 0)
	f.ok(err)
	c, err := meta.LoadISCSI(ctx, f.s)
	f.ok(err)
	if _, said := c.Uses[late.ID]; !said || !late.Closed {
		t.Errorf("a new clone has the mark: %v, and the key that older builds obey: %v", late.Closed, said)
	}
	f.ok(meta.KeepClosed(ctx, f.s, early.ID))
	f.ok(meta.SetISCSIChap(ctx, f.s, guarded, false))
	f.closed(false, "a volume that was opened on purpose", v.ID)
	f.closed(true, "its clone", late.ID)
	f.closed(true, "a clone that was about to be flattened", early.ID)
}

func TestWhichRulesClose(t *testing.T) {
	for name, c := range map[string]struct {
		rule   meta.ISCSIRule
		closed bool
	}{
		"anybody":       {meta.ISCSIRule{}, false},
		"one initiator": {meta.ISCSIRule{Initiator: "iqn.2026-11.test:a"}, true},
		"one network":   {meta.ISCSIRule{CIDR: "192.0.2.0/24"}, true},
		"another LUN":   {meta.ISCSIRule{LUNs: []uint16{1}}, true},
	} {
		f, v, _ := cloneable(t)
		f.guard(v.ID, c.rule)
		f.closed(c.closed, name, v.ID)
	}
}

func TestCloneOfAGuardedSnapshot(t *testing.T) {
	f, v, s := cloneable(t)
	_, err := meta.CreateISCSITarget(ctx, f.s, guarded)
	f.ok(err)
	_, _, err = meta.AddSnapshotLUN(ctx, f.s, guarded, v.ID, s.ID, 0)
	f.ok(err)
	c, err := f.clone("vm1@monday", "copy", 0)
	f.ok(err)
	f.closed(true, "the clone", c.ID)
	f.closed(false, "the snapshot's volume", v.ID)
}

// TestClosedInTheTrash covers a volume that an older build took out of its target: it has no mark.
func TestClosedInTheTrash(t *testing.T) {
	f, v, _ := cloneable(t)
	_, err := f.s.Txn(ctx, meta.Txn{Then: []meta.Op{meta.Put(meta.ISCSIUsesKey(v.ID), []byte(`{"v":1}`), 0)}})
	f.ok(err)
	_, err = meta.TrashVolume(ctx, f.s, "vm1", v.ID)
	f.ok(err)
	f.closed(true, "in the trash", v.ID)
}

func TestNBDRulesAreShared(t *testing.T) {
	f := newFixture(t, 0)
	for _, has := range []bool{false, true, true, false} {
		f.ok(meta.SetNBDRules(ctx, f.s, "g1", has))
		c, err := meta.LoadISCSI(ctx, f.s)
		if f.ok(err); (len(c.NBDRules) == 1 && c.NBDRules[0] == "g1") != has {
			t.Errorf("set to %v: %v", has, c.NBDRules)
		}
	}
}
