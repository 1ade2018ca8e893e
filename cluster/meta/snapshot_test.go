package meta_test

import (
	"cmp"
	"context"
	"fmt"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

func (f *fixture) begin(volume block.VolumeID, by block.Nonce, now block.Generation,
	want meta.Snapshot) (meta.VolumeMeta, meta.Snapshot, error) {
	out, err := meta.BeginSnapshots(ctx, f.s, []meta.Begin{{Volume: volume, By: by, Now: now, Want: want}})
	if err != nil {
		return meta.VolumeMeta{}, want, err
	}
	return out[0].Volume, out[0].Snapshot, nil
}

func TestSnapshots(t *testing.T) {
	f := newFixture(t, 3)
	v := f.ready("vm1")
	_, err := meta.AcquireOwner(ctx, f.s, v.ID, owner("g1", 7), f.lease(time.Hour))
	f.ok(err)
	begin := func(name string, now block.Generation) (meta.VolumeMeta, meta.Snapshot, error) {
		return f.begin(v.ID, 7, now, meta.Snapshot{ID: f.id(), Name: name, Created: 1})
	}

	_, _, err = begin("monday", 1)
	f.want(err, block.Unsupported, "node 1 runs an older build, which does not know snapshots")
	for n := range block.NodeID(3) {
		r := f.registration(n+1, uint64(n+1))
		r.Node.Level = feature.Snapshots.GroupLevel()
		_, err = meta.RegisterNode(ctx, f.s, r, f.lease(time.Hour))
		f.ok(err)
	}
	for _, name := range []string{"", "a b", "a@b", "-a"} {
		_, _, err = begin(name, 1)
		f.want(err, block.Invalid, "snapshot name")
	}
	now, s, err := begin("monday", 1)
	f.ok(err)
	if s.Generation != 1 || now.Generation != 2 || s.State != meta.SnapshotTaking || s.SizeBytes != v.SizeBytes {
		t.Fatalf("%+v of a volume at generation %d", s, now.Generation)
	}
	again, same, err := f.begin(v.ID, 7, 2, s)
	f.ok(err)
	if same != s || again.Generation != 2 {
		t.Fatalf("a repeated call began %+v", same)
	}
	_, _, err = meta.FindSnapshot(ctx, f.s, "vm1@monday")
	f.want(err, block.NotFound, "no snapshot")
	f.ok(meta.FinishSnapshot(ctx, f.s, v.ID, s.ID))
	_, s, err = meta.FindSnapshot(ctx, f.s, "VM1@Monday")
	f.ok(err)
	if g := s.Geometry(v); g.Name != "vm1@monday" || g.ID != s.ID || !g.ReadOnly {
		t.Fatalf("%+v", g)
	}
	_, _, err = begin("Monday", 2)
	f.want(err, block.Exists, "vm1@Monday")

	// The store was restored: the owner writes with a newer generation.
	now, lost, err := begin("tuesday", 9)
	f.ok(err)
	if lost.Generation != 9 || now.Generation != 10 {
		t.Fatalf("%+v of a volume at generation %d", lost, now.Generation)
	}
	_, s, err = meta.FindSnapshot(ctx, f.s, "vm1@recovered-8")
	f.ok(err)
	if s.Generation != 8 || s.SizeBytes != v.SizeBytes {
		t.Fatalf("%+v", s)
	}
	now, err = meta.RaiseGeneration(ctx, f.s, v.ID, 7, 12)
	f.ok(err)
	_, s, err = meta.FindSnapshot(ctx, f.s, "vm1@recovered-11")
	f.ok(err)
	if now.Generation != 12 || s.Generation != 11 {
		t.Fatalf("%+v of a volume at generation %d", s, now.Generation)
	}
	// Its owner got no answer, and takes another one.
	_, _, err = begin("tuesday", 9)
	f.ok(err)
	f.want(meta.FinishSnapshot(ctx, f.s, v.ID, lost.ID), block.NotFound, "removed")

	for i := range meta.MaxSnapshots - 12 {
		_, s, err := begin(fmt.Sprint("s", i), 1)
		f.ok(err)
		f.ok(meta.FinishSnapshot(ctx, f.s, v.ID, s.ID))
	}
	_, _, err = begin("more", 1)
	f.want(err, block.Invalid, "has 128 snapshots, which is the limit")

	_, _, err = f.begin(v.ID, 8, 1, meta.Snapshot{ID: f.id(), Name: "other"})
	f.want(err, block.Fenced, "taken by gateway")
	f.ok(meta.ReleaseOwner(ctx, f.s, v.ID, 7))
	all, err := meta.GetSnapshots(ctx, f.s, v.ID)
	f.ok(err)
	for _, s := range all.Snapshots {
		f.ok(meta.RemoveSnapshot(ctx, f.s, v.ID, s.ID))
	}
	_, _, err = meta.FindSnapshot(ctx, f.s, "vm1@monday")
	f.want(err, block.NotFound, "no snapshot")
}

// canceledInFlight is a store whose caller gives up while a transaction commits.
type canceledInFlight struct {
	meta.Store
	cancel func()
}

func (s canceledInFlight) Txn(ctx context.Context, t meta.Txn) (meta.TxnResult, error) {
	r, err := s.Store.Txn(ctx, t)
	s.cancel()
	return r, cmp.Or(err, ctx.Err())
}

// Only its owner can remove an entry that is being taken, for as long as it has the volume.
func TestCanceledCallerLearnsOfItsSnapshot(t *testing.T) {
	f := newFixture(t, 1)
	r := f.registration(1, 1)
	r.Node.Level = feature.Snapshots.GroupLevel()
	_, err := meta.RegisterNode(ctx, f.s, r, f.lease(time.Hour))
	f.ok(err)
	v := f.ready("vm1")
	_, err = meta.AcquireOwner(ctx, f.s, v.ID, owner("g1", 7), f.lease(time.Hour))
	f.ok(err)
	call, cancel := context.WithCancel(ctx)
	defer cancel()
	begun, err := meta.BeginSnapshots(call, canceledInFlight{f.s, cancel},
		[]meta.Begin{{Volume: v.ID, By: 7, Now: 1, Want: meta.Snapshot{ID: f.id(), Name: "monday"}}})
	if err != nil || call.Err() == nil || begun[0].Volume.Generation != 2 {
		t.Fatalf("%+v, %v", begun, err)
	}
}
