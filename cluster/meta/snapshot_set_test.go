package meta_test

import (
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// begunSet returns the set of db@m and log@m, which is being taken.
func begunSet(t *testing.T) (f *fixture, set []meta.Member) {
	f, _, _ = cloneable(t)
	var all []meta.Begin
	for _, name := range []string{"db", "log"} {
		v := f.ready(name)
		_, err := meta.AcquireOwner(ctx, f.s, v.ID, owner("gw-"+name, 7), f.lease(time.Hour))
		f.ok(err)
		want := meta.Snapshot{ID: f.id(), Name: "m", Set: true}
		all = append(all, meta.Begin{Volume: v.ID, By: 7, Now: 1, Want: want})
		set = append(set, meta.Member{Volume: v.ID, Snapshot: want.ID})
	}
	_, err := meta.BeginSnapshots(ctx, f.s, all)
	f.ok(err)
	return f, set
}

func (f *fixture) readable(names ...string) (n int) {
	for _, name := range names {
		if _, _, err := meta.FindSnapshot(ctx, f.s, name); err == nil {
			n++
		}
	}
	return n
}

// One gateway finishes a set while another one gives it up.
func TestSetIsAllOrNone(t *testing.T) {
	f, set := begunSet(t)
	f.ok(meta.AbandonSet(ctx, &racingStore{f.s, func() { f.ok(meta.FinishSet(ctx, f.s, set)) }}, set))
	f.ok(meta.FinishSet(ctx, f.s, set))
	if n := f.readable("db@m", "log@m"); n != 2 {
		t.Errorf("%d snapshots are left of a set that was finished", n)
	}

	f, set = begunSet(t)
	racing := &racingStore{f.s, func() { f.ok(meta.AbandonSet(ctx, f.s, set[1:])) }}
	f.want(meta.FinishSet(ctx, racing, set), block.Unavailable, "try again")
	if n := f.readable("db@m", "log@m"); n != 0 {
		t.Errorf("%d snapshots are ready of a set that was given up", n)
	}
}

// A snapshot of a set that nobody has finished keeps its data, but not its name.
func TestUnfinishedSetLosesItsNames(t *testing.T) {
	f, set := begunSet(t)
	_, _, err := f.begin(set[0].Volume, 7, 2, meta.Snapshot{ID: f.id(), Name: "next"})
	f.ok(err)
	if f.readable("db@m", "log@m") != 0 || f.readable("db@recovered-1") != 1 {
		t.Error("db@m has not become db@recovered-1")
	}
	f.want(meta.FinishSet(ctx, f.s, set), block.Unavailable, "try again")
	f.ok(meta.AbandonSet(ctx, f.s, set))
	if f.readable("db@recovered-1") != 0 {
		t.Error("a snapshot is left of a set that was given up")
	}
}
