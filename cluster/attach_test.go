package cluster

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// TestAttachFencesEveryGroupFirst (F1).
func TestAttachFencesEveryGroupFirst(t *testing.T) {
	s := newScripted(t, 1<<30)
	blocked := block.GroupID(3)
	s.script = func(q requested) bool { return q.req.Group == blocked }
	attached := false
	s.loop.Post(func() {
		s.client.StartAttach(t.Context(), s.vol.ID, func(a *Attachment, err error) { attached = err == nil })
	})
	s.RunFor(5 * time.Second)
	if attached {
		t.Fatal("attached without a Fence in every group")
	}
	blocked = 0
	s.until("attach", func() bool { return attached })
	a := s.client.attachments[s.vol.ID]
	for g := block.GroupID(1); g <= testGroups; g++ {
		if rec := s.groups[g].record; rec.Epoch != 1 || rec.Nonce != a.Owner().Nonce || rec.Size != 1<<30 {
			t.Errorf("group %d has %+v", g, rec)
		}
	}
	for _, st := range a.streams {
		if st.token != block.MakeVersion(0, s.groups[st.group.id].index) {
			t.Errorf("token %v of group %d is not its Fence's", st.token, st.group.id)
		}
	}
}

// TestAttachNamesGroupsWithoutMajority: the attempt ends before its caller gives up. The error says
// what to do, and the volume is free for another attempt.
func TestAttachNamesGroupsWithoutMajority(t *testing.T) {
	s := newScripted(t, 1<<30)
	s.script = func(q requested) bool { return q.req.Group == 2 || q.req.Group == 3 }
	began := s.Now()
	o := &outcome{}
	s.loop.Post(func() {
		s.client.StartAttach(t.Context(), s.vol.ID, func(a *Attachment, err error) { o.done(err) })
	})
	s.until("the end of the attempt", func() bool { return o.ended })
	if took := s.Now().Sub(began); took > 12*time.Second {
		t.Errorf("it took %v", took)
	}
	if !errors.Is(o.err, block.Unavailable) || !strings.Contains(o.err.Error(), "2 of its") ||
		!strings.Contains(o.err.Error(), "(2 3)") || !strings.Contains(o.err.Error(), "no majority") {
		t.Errorf("%v", o.err)
	}
	s.script = nil
	s.attach()
}

func TestAttachGivesUpWithItsCaller(t *testing.T) {
	s := newScripted(t, 1<<30)
	s.script = func(q requested) bool { return true }
	ctx, cancel := context.WithCancel(t.Context())
	o := &outcome{}
	s.loop.Post(func() {
		s.client.StartAttach(ctx, s.vol.ID, func(a *Attachment, err error) { o.done(err) })
	})
	s.RunFor(2 * time.Second)
	cancel()
	s.RunFor(2 * time.Second)
	if !errors.Is(o.err, block.Canceled) {
		t.Fatalf("%v", o.err)
	}
	if owners, err := meta.ListOwners(t.Context(), s.store); err != nil || len(owners) != 0 {
		t.Errorf("owners %v, %v", owners, err)
	}
	s.script = nil
	s.attach()
}

// TestOwners: nobody can take a volume from a live owner. A dead owner is replaced after its lease
// has ended, or at once by a process on the same folder.
func TestOwners(t *testing.T) {
	s := newScripted(t, 1<<30)
	first := s.attach()
	var why error
	s.loop.Post(func() { first.Watch(func() {}, func(err error) { why = err }) })
	other := s.newClient("other", "elsewhere")
	if _, err := s.tryAttach(other); !errors.Is(err, block.Busy) || !strings.Contains(err.Error(), "gw") ||
		!strings.Contains(err.Error(), "`firn detach vol`") {
		t.Fatalf("%v", err)
	}
	if first.over != nil {
		t.Fatal(first.over)
	}
	// The same gateway restarts: its key is replaced, and the old process is fenced.
	began := s.Now()
	again := s.newClient("gw", "folder")
	second, err := s.tryAttach(again)
	if err != nil || s.Now().Sub(began) > time.Second {
		t.Fatalf("%v after %v", err, s.Now().Sub(began))
	}
	if second.Owner().Epoch != first.Owner().Epoch+1 {
		t.Errorf("epochs %d and %d", first.Owner().Epoch, second.Owner().Epoch)
	}
	o := s.write(first, 0, 0, 1)
	s.until("the old one's end", func() bool { return o.ended && why != nil })
	if !errors.Is(o.err, block.Fenced) || !errors.Is(why, block.Fenced) || first.over == nil {
		t.Errorf("%v, %v", o.err, why)
	}
	// A dead owner's key disappears with its lease.
	s.loop.Post(func() { again.session.Stop(func(error) {}) })
	began = s.Now()
	if _, err := s.tryAttach(other); err != nil || s.Now().Sub(began) > 5*time.Second {
		t.Errorf("%v after %v", err, s.Now().Sub(began))
	}
}

// TestAnEarlierProcessGivesBack: the volumes of a killed gateway still count as in use. The next
// process on its folder gives them back; another gateway does not.
func TestAnEarlierProcessGivesBack(t *testing.T) {
	s := newScripted(t, 1<<30)
	s.attach()
	s.loop.Post(func() { s.client.session.Stop(func(error) {}) })
	s.newClient("other", "elsewhere")
	s.RunFor(2 * meta.OwnerTTL)
	v := s.volumeNow()
	if err := meta.CheckUnused(t.Context(), s.store, v); !errors.Is(err, block.Busy) {
		t.Fatalf("it counts as given back: %v", err)
	}
	s.newClient("gw", "folder")
	s.until("the return of the volume", func() bool {
		v := s.volumeNow()
		return v.CheckGivenBack() == nil
	})
}

// TestReleaseBesideAReattach: the owner key is written again just as the attachment ends, and must
// not stay behind.
func TestReleaseBesideAReattach(t *testing.T) {
	s := newScripted(t, 1<<30)
	for range 200 {
		a := s.attach()
		s.loop.Post(func() {
			a.checkOwner()
			a.Close(func(error) {})
		})
		s.RunFor(2 * time.Second)
		if owners, err := meta.ListOwners(t.Context(), s.store); err != nil || len(owners) != 0 {
			t.Fatalf("%v, %v", owners, err)
		}
	}
}

// TestForcedOwnerHearsOfIt: the removed owner soon stops, and the new one waits for the duration of
// a lease.
func TestForcedOwnerHearsOfIt(t *testing.T) {
	s := newScripted(t, 1<<30)
	first := s.attach()
	if _, err := meta.ForceOwner(t.Context(), s.store, s.vol.ID, 0); err != nil {
		t.Fatal(err)
	}
	s.until("the end", func() bool { return first.over != nil })
	if !errors.Is(first.over, block.Fenced) {
		t.Errorf("%v", first.over)
	}
	began := s.Now()
	other := s.newClient("other", "elsewhere")
	a, err := s.tryAttach(other)
	if err != nil {
		t.Fatal(err)
	}
	if waited := s.Now().Sub(began); waited < meta.OwnerTTL {
		t.Errorf("exported after %v", waited)
	}
	if s.volumeNow().Forced {
		t.Error("the mark of force is left")
	}
	_ = a
}

// TestStoreBehind: the groups know a higher epoch than the catalog, which was restored from a backup.
// The new owner takes a still higher epoch, and waits.
func TestStoreBehind(t *testing.T) {
	s := newScripted(t, 1<<30)
	for g := block.GroupID(1); g <= testGroups; g++ {
		s.groups[g].known = true
		s.groups[g].record = wire.VolumeRecord{Volume: s.vol.ID, Epoch: block.Epoch(10 + g), Nonce: 5, Size: 1 << 30,
			Settings: 1}
	}
	began := s.Now()
	a := s.attach()
	if e := a.Owner().Epoch; e <= 10+testGroups || s.volumeNow().Epoch != e {
		t.Errorf("epoch %d, in the store %d", e, s.volumeNow().Epoch)
	}
	if s.Now().Sub(began) < meta.OwnerTTL {
		t.Error("did not wait")
	}
}

// TestSettingsOfADeadOwnerAreAdopted: one group has a newer size (S8).
func TestSettingsOfADeadOwnerAreAdopted(t *testing.T) {
	s := newScripted(t, 1<<30)
	s.groups[2].known = true
	s.groups[2].record = wire.VolumeRecord{Volume: s.vol.ID, Size: 3 << 30, Settings: 9, ReadOnly: true}
	a := s.attach()
	if g := a.Geometry(); g.SizeBytes != 3<<30 || !g.ReadOnly {
		t.Errorf("%+v", g)
	}
	if v := s.volumeNow(); v.SizeBytes != 3<<30 || v.Settings != 9 {
		t.Errorf("%+v", v)
	}
	for g := block.GroupID(1); g <= testGroups; g++ {
		if s.groups[g].record.Size != 3<<30 {
			t.Errorf("group %d has size %d", g, s.groups[g].record.Size)
		}
	}
}

// TestLeaseLost: after etcd has forgotten the lease, the owner key is written again with the
// same epoch, and the attachment continues.
func TestLeaseLost(t *testing.T) {
	s := newScripted(t, 1<<30)
	a := s.attach()
	epoch := a.Owner().Epoch
	if err := s.store.Revoke(t.Context(), s.client.session.Lease()); err != nil {
		t.Fatal(err)
	}
	s.until("the loss", func() bool { return !a.current() })
	o := s.write(a, 0, 0, 1)
	s.until("the lease and the write", func() bool { return a.current() && o.ended })
	owners, err := meta.ListOwners(t.Context(), s.store)
	if err != nil || owners[s.vol.ID].Nonce != a.Owner().Nonce || a.Owner().Epoch != epoch ||
		o.err != nil || a.over != nil {
		t.Errorf("%v %v %v %v", owners, err, o.err, a.over)
	}
}

// TestAnotherWasHereMeanwhile: while a write was in flight, another gateway had the volume. Then
// etcd was restored from a backup that still names this gateway. The write must not be resent
// over the other gateway's newer data, and the next owner gets the volume.
func TestAnotherWasHereMeanwhile(t *testing.T) {
	s := newScripted(t, 1<<30)
	a := s.attach()
	s.script = func(q requested) bool { return true }
	o := s.write(a, 0, 0, 1)
	s.until("the write to be on its way", func() bool { return len(s.contentOps()) > 0 })
	for g := block.GroupID(1); g <= testGroups; g++ {
		s.groups[g].record.Epoch, s.groups[g].record.Nonce = a.Owner().Epoch+1, 99
	}
	s.script = nil
	s.until("the end of the write", func() bool { return o.ended })
	if !errors.Is(o.err, block.Fenced) || !errors.Is(a.over, block.Fenced) {
		t.Errorf("%v, %v", o.err, a.over)
	}
	for _, q := range s.contentOps() {
		if q.req.Command.Epoch != a.Owner().Epoch {
			t.Errorf("sent again under epoch %d", q.req.Command.Epoch)
		}
	}
	if rec := s.groups[1].record; rec.Nonce != 99 {
		t.Errorf("the other one was robbed: %+v", rec)
	}
	if _, err := s.tryAttach(s.newClient("other", "elsewhere")); err != nil {
		t.Error(err)
	}
}

// TestForcedWhileTheStoreHardlyAnswers: the lease is alive but the owner key is gone, and etcd
// does not say who owns the volume. Then only leaders are trusted (F4).
func TestForcedWhileTheStoreHardlyAnswers(t *testing.T) {
	s := newScripted(t, 1<<30)
	a := s.attach()
	s.store.Inject(func(c meta.Call) meta.Fault {
		if c == meta.CallKeepAlive {
			return meta.NoFault
		}
		return meta.Refuse
	})
	if _, err := meta.ForceOwner(t.Context(), s.mem.Client(), s.vol.ID, 0); err != nil {
		t.Fatal(err)
	}
	s.RunFor(2 * meta.OwnerTTL)
	r := s.read(t.Context(), a, 0, 0, 1)
	s.until("the read", func() bool { return r.ended })
	if q := s.log[len(s.log)-1]; r.err != nil || !q.req.LeaderOnly {
		t.Errorf("%v, %+v", r.err, q.req)
	}
	s.store.Inject(nil)
	s.until("the end", func() bool { return a.over != nil })
}

// TestEndedBeforeItIsWatched: the attachment is lost before its caller has received it. The caller
// must still learn of the loss; otherwise it would keep a dead volume.
func TestEndedBeforeItIsWatched(t *testing.T) {
	s := newScripted(t, 1<<30)
	a := s.attach()
	if _, err := meta.ForceOwner(t.Context(), s.store, s.vol.ID, 0); err != nil {
		t.Fatal(err)
	}
	s.until("the end", func() bool { return a.over != nil })
	o := &outcome{}
	s.loop.Post(func() { a.Watch(func() {}, o.done) })
	s.RunFor(time.Second)
	if !errors.Is(o.err, block.Fenced) {
		t.Errorf("%v", o.err)
	}
}

// TestDeletedVolume: tombstones in the groups together with a missing volume in the catalog end the
// attachment. A missing volume alone does not.
func TestDeletedVolume(t *testing.T) {
	s := newScripted(t, 1<<30)
	a := s.attach()
	if _, err := s.store.Txn(t.Context(),
		meta.Txn{Then: []meta.Op{meta.Delete(meta.VolumeKey(s.vol.ID)),
			meta.Delete(meta.OwnerKey(s.vol.ID))}}); err != nil {
		t.Fatal(err)
	}
	s.RunFor(5 * time.Second)
	o := s.write(a, 0, 0, 1)
	s.until("write", func() bool { return o.ended })
	if o.err != nil || a.over != nil {
		t.Fatalf("%v, %v", o.err, a.over)
	}
	s.script = func(q requested) bool {
		response1(q, wire.OutcomeNoVolume)
		return true
	}
	o = s.write(a, 0, 0, 1)
	s.until("write", func() bool { return o.ended })
	if !errors.Is(o.err, block.Fenced) {
		t.Errorf("%v", o.err)
	}
}

func TestCloseFreesTheVolume(t *testing.T) {
	s := newScripted(t, 1<<30)
	a := s.attach()
	s.script = func(q requested) bool { return q.req.Kind == wire.ReqRead || q.req.Command.OpSeq != 0 }
	o, r := s.write(a, 0, 0, 1), s.read(t.Context(), a, 0, 0, 1)
	s.RunFor(time.Second)
	c := &outcome{}
	s.loop.Post(func() { a.Close(c.done) })
	s.until("close", func() bool { return c.ended && o.ended && r.ended })
	if c.err != nil || !errors.Is(o.err, block.Canceled) || !errors.Is(r.err, block.Canceled) {
		t.Errorf("%v, %v, %v", c.err, o.err, r.err)
	}
	if len(s.client.calls) != 0 {
		t.Error("calls are left")
	}
	s.script = nil
	if _, err := s.tryAttach(s.newClient("other", "elsewhere")); err != nil {
		t.Error(err)
	}
}

func TestRenameIsSeen(t *testing.T) {
	s := newScripted(t, 1<<30)
	a := s.attach()
	told := 0
	s.loop.Post(func() { a.Watch(func() { told++ }, func(error) {}) })
	if _, err := meta.RenameVolume(t.Context(), s.store, "vol", "disk"); err != nil {
		t.Fatal(err)
	}
	s.until("the name", func() bool { return told > 0 })
	if a.Geometry().Name != "disk" {
		t.Error(a.Geometry().Name)
	}
}

func TestDeleteInGroup(t *testing.T) {
	s := newScripted(t, 1<<30)
	first := true
	s.script = func(q requested) bool {
		if first {
			first = false
			return true
		}
		return false
	}
	o := &outcome{}
	s.loop.Post(func() { s.client.DeleteInGroup(t.Context(), s.vol, 2, o.done) })
	s.until("delete", func() bool { return o.ended })
	if o.err != nil || !s.groups[2].record.Tombstone {
		t.Errorf("%v", o.err)
	}
}

// TestForcedWhileAttaching: an owner that was removed between writing its key and its export must
// learn of it even without any I/O. Otherwise it would serve reads from followers for as long as it
// lives (F3).
func TestForcedWhileAttaching(t *testing.T) {
	s := newScripted(t, 1<<30)
	blocked := true
	s.script = func(q requested) bool { return blocked && q.req.Group == 3 }
	var a *Attachment
	s.loop.Post(func() {
		s.client.StartAttach(t.Context(), s.vol.ID, func(got *Attachment, err error) { a = got })
	})
	s.RunFor(2 * time.Second)
	if _, err := meta.ForceOwner(t.Context(), s.store, s.vol.ID, 0); err != nil {
		t.Fatal(err)
	}
	s.RunFor(time.Second)
	blocked = false
	s.until("the export", func() bool { return a != nil })
	s.until("its end", func() bool { return a.over != nil })
	if !errors.Is(a.over, block.Fenced) {
		t.Errorf("%v", a.over)
	}
}

// TestCloseAsTheStoreComesBack: etcd answers again before the lease has ended, while the
// gateway still believes that it is away. The owner key must be deleted anyway, so that the volume
// is free.
func TestCloseAsTheStoreComesBack(t *testing.T) {
	kept := 0
	for after := time.Duration(0); after <= 1500*time.Millisecond; after += 100 * time.Millisecond {
		s := newScripted(t, 1<<30)
		a := s.attach()
		s.store.SetCut(true)
		s.RunFor(1500 * time.Millisecond)
		s.store.SetCut(false)
		s.RunFor(after)
		c := &outcome{}
		s.loop.Post(func() { a.Close(c.done) })
		s.until("close", func() bool { return c.ended })
		if c.err != nil {
			kept++
		}
		s.RunFor(2 * time.Second)
		if owners, err := meta.ListOwners(t.Context(), s.store); err != nil || len(owners) != 0 {
			t.Errorf("closed %v after the store came back: owners %v, %v", after, owners, err)
		}
	}
	if kept == 0 {
		t.Error("the key was removed at once each time: nothing was shown")
	}
}
