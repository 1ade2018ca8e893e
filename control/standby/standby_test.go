package standby

import (
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/tier"
)

func TestBackupIsAppliedWhole(t *testing.T) {
	atEachKill(t, func(w *world, a, b *site, killed func(...func() error)) {
		old := a.content()
		a.v.SizeBytes += block.ChunkBytes
		a.backUp(blocks{0: 9, 7: 0, 30: 5, 2100: 6})
		killed(b.catchUp)
		b.holds(old, a.data)
		a.backUp(blocks{0: 1, 30: 0})
		w.must(b.catchUp())
		b.holds(a.data)
		if r := a.watch(); len(b.snapshots) != 1 || len(r.Followers) != 1 ||
			r.Followers[0].Applied != b.v.Site.Applied {
			t.Fatalf("snapshots %v, report %+v", b.snapshots, r)
		}
	})
}

func TestPromotionWithoutStoreUndoesHalfABackup(t *testing.T) {
	atEachKill(t, func(w *world, a, b *site, killed func(...func() error)) {
		old := a.content()
		w.must(a.Resize(t.Context(), block.ChunkBytes))
		a.backUp(blocks{0: 9, 7: 0, 30: 5})
		killed(b.catchUp)
		w.SetFaults(tier.Faults{Away: true})
		w.refused(b.promote(Consent{Force: true}), "--as-is")
		for n := int64(0); b.v.IsStandby() && n < 20; n++ {
			w.fuse.Store(n)
			_ = b.promote(Consent{AsIs: true})
			b.holds(old, a.data)
		}
		if b.v.IsStandby() || b.v.SizeBytes != b.v.Site.Applied.SizeBytes {
			t.Fatalf("%+v", b.v)
		}
	})
}

func TestPlannedSwitchAndBack(t *testing.T) {
	atEachKill(t, func(w *world, a, b *site, killed func(...func() error)) {
		w.refused(b.promote(Consent{}), "still writable")
		a.data[3] = 8
		w.refused(a.demote(), "needs a backup")
		a.backUp(nil)
		killed(a.demote, func() error { return b.promote(Consent{}) })
		if !b.v.IsStandby() && a.promote(Consent{}) == nil {
			t.Fatal("both are writable")
		}
		w.must(a.demote())
		w.must(b.promote(Consent{}))
		b.holds(a.data)
		a.backUp(nil) // one that was running
		b.backUp(blocks{4: 9})
		w.must(b.demote())
		w.must(a.promote(Consent{}))
		if a.holds(b.data); a.written != 1 {
			t.Fatalf("the way back wrote %d blocks", a.written)
		}
		c := w.standby()
		for _, s := range []*site{b, c} { // the old backups of a must not count
			w.must(s.catchUp())
			s.holds(a.data)
		}
	})
}

func TestWayBackAfterFailover(t *testing.T) {
	w, a, b := pair(t)
	w.refused(a.rejoin(true), "is the primary")
	w.must(b.promote(Consent{Force: true}))
	w.refused(b.rejoin(false), "was promoted here")
	b.backUp(blocks{4: 9})
	a.backUp(nil)
	if a.watch().Rival != block.ClusterID(b.v.ID) || b.watch().Rival != (block.ClusterID{}) {
		t.Error("only the old primary must warn")
	}
	w.refused(a.demote(), "was promoted")
	w.must(a.rejoin(false))
	w.must(a.catchUp())
	if a.holds(b.data); a.written != 1 {
		t.Errorf("the way back wrote %d blocks", a.written)
	}
}

func TestBothSitesWritten(t *testing.T) {
	for name, write := range map[string]func(a *site){
		"after its backup": func(a *site) { a.data[20] = 7 },
		"in a backup":      func(a *site) { a.backUp(blocks{20: 7}) },
		"without snapshot": func(a *site) { a.data[20], a.snapshots = 7, nil },
		"and demoted":      func(a *site) { a.backUp(blocks{20: 7}); a.must(a.demote()) },
	} {
		t.Run(name, func(t *testing.T) {
			atEachKill(t, func(w *world, a, b *site, killed func(...func() error)) {
				write(a)
				own := a.content()
				w.must(b.promote(Consent{AsIs: true}))
				b.backUp(blocks{4: 9})
				b.watch()
				err := a.rejoin(false)
				if err == nil {
					err = a.catchUp()
				}
				w.refused(err, "both sites were written")
				a.holds(own)
				killed(func() error { return a.rejoin(true) }, a.catchUp)
				w.must(a.rejoin(true))
				w.must(a.catchUp())
				a.holds(b.data)
				a.keeps(own)
			})
		})
	}
}

func TestTwoPromotions(t *testing.T) {
	w, a, b := pair(t)
	c := w.standby()
	w.must(c.catchUp())
	w.must(a.demote())
	w.must(b.promote(Consent{}))
	w.refused(c.promote(Consent{}), "was promoted in cluster")
	w.must(c.promote(Consent{AsIs: true}))
	b.backUp(blocks{4: 9})
	c.backUp(blocks{5: 9})
	if c.watch().Rival != block.ClusterID(b.v.ID) || b.watch().Rival != block.ClusterID(c.v.ID) {
		t.Error("both must warn")
	}
	w.refused(a.catchUp(), "promoted in the clusters")
	own := c.content()
	w.must(c.rejoin(true))
	for _, s := range []*site{c, a} {
		w.must(s.catchUp())
		s.holds(b.data)
	}
	c.keeps(own)
}

func TestStoreLosesBackups(t *testing.T) {
	w, a, b := pair(t)
	first := a.base.ID
	a.backUp(blocks{0: 9, 7: 0})
	w.lose("Z-" + first.String())
	b.written = 0
	w.must(b.catchUp())
	if b.holds(a.data); b.written != 1 {
		t.Errorf("without its base, it wrote %d blocks", b.written)
	}

	good, base := a.content(), a.base
	a.backUp(blocks{2: 5, 1501: 5})
	w.fuse.Store(3)
	w.refused(b.catchUp(), "killed")
	w.fuse.Store(never)
	w.lose("/1-" + a.base.ID.String())
	w.refused(b.catchUp(), "stays as it is")
	b.holds(good)
	a.base = base
	a.backUp(blocks{2: 0, 1501: 0, 9: 1})
	w.must(b.catchUp())
	b.holds(a.data)

	w.lose(a.base.ID.String())
	w.must(b.catchUp())
	b.holds(a.data)
	w.lose("volume-")
	w.refused(b.catchUp(), "has no backup")
	b.holds(a.data)
}

func TestWrongClockTakesNoStandbyBack(t *testing.T) {
	const year = 365 * 24 * 3600
	for name, offsets := range map[string][]int64{"ahead": {year, year, 0}, "behind": {0, 0, -year}} {
		t.Run(name, func(t *testing.T) {
			w, a, b := pair(t)
			var ids []string
			for i, wrong := range offsets {
				w.now.Add(wrong)
				ids = append(ids, a.backUp(blocks{0: byte(10 + i)}).ID.String())
				w.now.Add(-wrong)
			}
			w.must(b.catchUp())
			for _, id := range []string{ids[2], ids[1]} {
				w.lose(id)
				w.must(b.catchUp())
				b.holds(a.data)
			}
			if m := a.backUp(blocks{0: 20}); m.Sequence >= b.v.Site.Applied.Sequence {
				t.Fatalf("the sequence %d is not used again", m.Sequence)
			}
			w.must(b.catchUp())
			b.holds(a.data)
		})
	}
}

func TestStandbyKeepsTheSnapshotsOfOthers(t *testing.T) {
	atEachKill(t, func(w *world, a, b *site, killed func(...func() error)) {
		take := func(store string) string {
			one, err := a.Take(t.Context(), meta.BackupSnapshotPrefix+block.FormatUUID(block.NewUUID()))
			w.must(err)
			a.snapshots[len(a.snapshots)-1].Store = store
			return one.Name
		}
		others := []string{take("file:///tape"), take("")}
		a.backUp(blocks{3: 8})
		others = append(others, take("file:///attic"), take(""))
		w.must(a.demote())
		w.must(b.promote(Consent{}))
		b.backUp(blocks{4: 9})
		killed(a.catchUp)
		b.backUp(blocks{5: 9})
		w.must(b.demote())
		w.must(a.promote(Consent{}))
		a.holds(b.data)
		for _, name := range others {
			if a.snapshot(name) == nil || len(a.snapshots) != len(others)+1 {
				t.Fatalf("it has %v, want the applied one and %v", a.snapshots, others)
			}
		}
	})
}

func TestTooLittleRoom(t *testing.T) {
	w, a, b := pair(t)
	old := a.content()
	a.backUp(blocks{2: 5, 1501: 5})
	b.room, b.written = block.Size, 0
	w.refused(b.catchUp(), "no room")
	if b.holds(old); b.written != 0 {
		t.Error("it began what cannot end")
	}
	c := w.standby()
	w.refused(c.promote(Consent{AsIs: true}), "no whole backup")
}

func TestLongCopyResumesAndIsPinned(t *testing.T) {
	w, a, b := pair(t)
	much := blocks{}
	for i := range int64(2500) {
		much[i] = byte(10 + i%200)
	}
	a.v.SizeBytes += block.ChunkBytes
	a.backUp(much)
	w.pace.Store(3600)
	b.written = 0
	_, err := b.follower().Step(t.Context())
	w.must(err)
	if pins, err := w.store.Pins(t.Context(), a.v.ID); err != nil || len(pins) != 1 || b.v.Site.Copy.DoneBytes == 0 {
		t.Fatalf("pins %v, %v, in the state %+v", pins, err, b.v.Site)
	}
	w.must(b.catchUp())
	b.holds(a.data)
	if pins, err := w.store.Pins(t.Context(), a.v.ID); err != nil || len(pins) != 0 || b.written != 2500 {
		t.Errorf("pins %v, %v, after %d blocks", pins, err, b.written)
	}
}

func TestReportsAreBounded(t *testing.T) {
	w, a, b := pair(t)
	w.SetFaults(tier.Faults{Locked: true})
	f := b.follower()
	var err error
	for i := range byte(maxOldReports + 2) {
		a.backUp(blocks{0: i})
		err = repeat(func() (bool, error) { return f.Step(t.Context()) })
		b.holds(a.data)
	}
	w.refused(err, "may delete")
	w.SetFaults(tier.Faults{})
	w.must(a.follower().Forget(t.Context(), a.v))
	if r := a.watch(); len(r.Followers) != 0 {
		t.Errorf("%+v", r)
	}
}

func FuzzNote(f *testing.F) {
	f.Add([]byte(`{"format":1,"kind":"promoted","term":1,"volume":"7dfa4463-0000-4000-8000-000000000001"}`))
	f.Add([]byte(`{"format":2}`))
	f.Fuzz(func(t *testing.T, p []byte) {
		if n, err := parseNote(p); err == nil && (n.Term+1 == 0 || n.Volume.IsZero()) {
			t.Errorf("accepted %+v", n)
		}
	})
}
