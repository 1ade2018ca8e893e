package cluster

import (
	"encoding/json"
	"errors"
	"slices"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// spread returns a gateway's two clients. The scripted volume belongs to the second one.
func (s *scripted) spread() (first, second *Client) {
	s.t.Helper()
	both := &Spread{}
	first = s.newClientOf("spread", "its folder", both)
	s.until("the first client is registered", func() bool { return both.registered() != 0 })
	second = s.newClientOf("spread", "its folder", both)
	if first.For(block.VolumeID{1}) != first || first.For(s.vol.ID) != second || second.For(s.vol.ID) != second {
		s.t.Fatal("the volumes are not spread")
	}
	return first, second
}

// TestSpread: both clients attach volumes under one lease, and keep them when it is lost (F1, F4).
func TestSpread(t *testing.T) {
	s := newScripted(t, 1<<30)
	first, second := s.spread()
	a, err := s.tryAttach(second)
	if err != nil {
		t.Fatal(err)
	}
	owner := func() meta.KV {
		t.Helper()
		kv, err := s.store.Get(t.Context(), meta.OwnerKey(s.vol.ID))
		if err != nil {
			t.Fatal(err)
		}
		return kv
	}
	lease := first.session.Lease()
	if lease == 0 || owner().Lease != lease {
		t.Fatalf("the owner key has lease %d instead of %d", owner().Lease, lease)
	}
	s.RunFor(3 * meta.OwnerTTL) // the first client must not give the volume back
	o := s.write(a, 0, 0, 1)
	s.until("the write", func() bool { return o.ended })
	if owner().Lease != lease || !a.current() || a.over != nil {
		t.Fatalf("the volume was given back: %+v, %v", owner(), a.over)
	}

	if err := s.store.Revoke(t.Context(), lease); err != nil {
		t.Fatal(err)
	}
	s.until("the loss", func() bool { return !a.current() })
	o = s.write(a, 0, 0, 2)
	s.until("a new lease", func() bool { return a.current() && o.ended })
	if a.over != nil || first.session.Lease() == lease || owner().Lease != first.session.Lease() {
		t.Errorf("%v; the owner key has lease %d instead of %d", a.over, owner().Lease,
			first.session.Lease())
	}

	// Removed by force, the volume ends at its client.
	if _, err := meta.ForceOwner(t.Context(), s.store, s.vol.ID, 0); err != nil {
		t.Fatal(err)
	}
	s.until("the end", func() bool { return a.over != nil })
	if !errors.Is(a.over, block.Fenced) {
		t.Errorf("%v", a.over)
	}
}

// ownedBy writes the volume's owner key for another gateway, or deletes it, and lets the mirror see
// that.
func (s *scripted) ownedBy(gateway string) {
	s.t.Helper()
	op := meta.Delete(meta.OwnerKey(s.vol.ID))
	if gateway != "" {
		value, err := json.Marshal(meta.OwnerMeta{V: meta.Format, Gateway: gateway, Epoch: 1, Nonce: 1})
		if err != nil {
			s.t.Fatal(err)
		}
		op = meta.Put(meta.OwnerKey(s.vol.ID), value, 0)
	}
	if _, err := s.store.Txn(s.t.Context(), meta.Txn{Then: []meta.Op{op}}); err != nil {
		s.t.Fatal(err)
	}
	s.RunFor(time.Second)
}

// watchCounter counts the watches of a store.
type watchCounter struct {
	meta.Store
	watches int
}

func (w *watchCounter) Watch(l loop.Loop, prefix string, fn func(meta.Notice)) (stop func()) {
	w.watches++
	return w.Store.Watch(l, prefix, fn)
}

// TestSpreadSharesItsMirror: a further client needs no watch. It learns what the mirror saw before
// it started, and sees every owner in order, however far its loop falls behind.
func TestSpreadSharesItsMirror(t *testing.T) {
	s := newScripted(t, 1<<30)
	first := s.newClientOf("spread", "its folder", &Spread{})
	s.ownedBy("a")

	slow, store, cfg := s.NewLoop(nil), &watchCounter{Store: s.store}, first.cfg
	cfg.Loop, cfg.Store = slow, store
	second := New(cfg)
	if first.For(block.VolumeID{1}) != first || first.For(s.vol.ID) != second {
		t.Fatal("the volumes are not spread")
	}
	var seen []string
	second.FollowOwners(func(id block.VolumeID) { seen = append(seen, second.OtherOwner(id)) })
	slow.Post(func() { second.Start(t.Context()) })
	s.RunFor(time.Second)
	slow.Pause()
	for _, gateway := range []string{"", "b", ""} {
		s.ownedBy(gateway)
	}
	slow.Resume()
	s.RunFor(time.Second)
	if want := []string{"a", "", "b", ""}; !slices.Equal(seen, want) || store.watches != 0 {
		t.Errorf("owners %q instead of %q; %d watches", seen, want, store.watches)
	}
}

// TestSpreadGivesBack: etcd did not answer when a volume was closed, so its owner key stayed.
// The client that has the volume removes the key once etcd is back.
func TestSpreadGivesBack(t *testing.T) {
	s := newScripted(t, 1<<30)
	_, second := s.spread()
	a, err := s.tryAttach(second)
	if err != nil {
		t.Fatal(err)
	}
	s.store.SetCut(true)
	s.RunFor(1500 * time.Millisecond)
	c := &outcome{}
	s.loop.Post(func() { a.Close(c.done) })
	s.until("close", func() bool { return c.ended })
	if c.err == nil {
		t.Fatal("the key was removed at once: nothing is shown")
	}
	s.store.SetCut(false)
	s.RunFor(2 * time.Second)
	if owners, err := meta.ListOwners(t.Context(), s.store); err != nil || len(owners) != 0 {
		t.Errorf("owners %v, %v", owners, err)
	}
}

// TestSpreadStops: the first client revokes the lease after the others have given their volumes
// back.
func TestSpreadStops(t *testing.T) {
	s := newScripted(t, 1<<30)
	first, second := s.spread()
	a, err := s.tryAttach(second)
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []*Client{second, first} {
		o := &outcome{}
		s.loop.Post(func() { c.Stop(o.done) })
		s.until("stop", func() bool { return o.ended })
		if o.err != nil {
			t.Error(o.err)
		}
		if c == second && (first.session.Lease() == 0 || !errors.Is(a.over, block.Canceled)) {
			t.Errorf("after the stop of the second client: lease %d, %v", first.session.Lease(), a.over)
		}
	}
	if owners, err := meta.ListOwners(t.Context(), s.store); err != nil || len(owners) != 0 {
		t.Errorf("owners %v, %v", owners, err)
	}
	if first.session.Lease() != 0 {
		t.Error("the lease is left")
	}
}
