package cold

import (
	"context"
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// claimed is an object store of which only the claim is used.
type claimed struct {
	Store
	claim *block.StoreClaim
}

func (s *claimed) Claimed(context.Context) (block.StoreClaim, error) {
	if s.claim == nil {
		return block.StoreClaim{}, block.Errorf(block.NotFound, "there is no claim")
	}
	return *s.claim, nil
}

func (s *claimed) Claim(_ context.Context, c block.StoreClaim) error {
	s.claim = &c
	return nil
}

// site is a cluster that uses an object store, or a copy of one.
type site struct {
	t     *testing.T
	store *claimed
	meta  meta.Store
}

func newSite(t *testing.T, s *claimed) *site {
	return &site{t, s, meta.NewMem(clock.System{}).Client()}
}

// copied returns a copy of the cluster as it is now, with the same store.
func (c *site) copied() *site {
	c.t.Helper()
	to := newSite(c.t, c.store)
	kv, err := c.meta.Get(c.t.Context(), meta.StoreKey)
	if err == nil {
		_, err = to.meta.Txn(c.t.Context(), meta.Txn{Then: []meta.Op{meta.Put(kv.Key, kv.Value, 0)}})
	}
	if err != nil {
		c.t.Fatal(err)
	}
	return to
}

// start starts a node at a place.
func (c *site) start(id block.NodeID, place string) *storeUser {
	u := &storeUser{store: c.store, meta: c.meta, node: id, home: meta.StoreHome{Marks: []string{place},
		Location: place},
		newID: func() string { return block.FormatUUID(block.NewUUID()) }}
	c.shared(u)
	return u
}

// shared lets a node look, and reports whether it finds that a copy may use the store.
func (c *site) shared(u *storeUser) bool {
	c.t.Helper()
	m, err := u.checkClaim(context.Background())
	if err != nil {
		c.t.Fatal(err)
	}
	return m.Shared()
}

// bothKnow checks that two clusters notice each other within two looks, and go on knowing.
func bothKnow(t *testing.T, a *site, ua *storeUser, b *site, ub *storeUser) {
	t.Helper()
	a.shared(ua)
	b.shared(ub)
	for range 3 {
		if !a.shared(ua) || !b.shared(ub) {
			t.Fatalf("they do not know of each other: %v, %v", a.shared(ua), b.shared(ub))
		}
	}
}

func TestCopyBesideTheOriginal(t *testing.T) {
	for _, place := range []string{"beta", "alpha"} { // a copied folder, and a copied machine
		a := newSite(t, &claimed{})
		ua := a.start(1, "alpha")
		for range 3 {
			ua = a.start(1, "alpha")
		}
		if a.shared(ua) {
			t.Fatal("a restart counts as a copy")
		}
		b := a.copied()
		bothKnow(t, a, ua, b, b.start(1, place))
	}
}

func TestCopyWhileTheOriginalIsDown(t *testing.T) {
	a := newSite(t, &claimed{})
	a.start(1, "alpha")
	b := a.copied()
	ub := b.start(1, "beta")
	for range 3 {
		if !b.shared(ub) {
			t.Fatal("the copy takes itself for the original")
		}
		ub = b.start(1, "beta")
	}
	bothKnow(t, a, a.start(1, "alpha"), b, ub)
}

func TestOlderCopyOfAMachine(t *testing.T) {
	a := newSite(t, &claimed{})
	a.start(1, "alpha")
	b := a.copied()
	a.start(1, "alpha")
	if !b.shared(b.start(1, "alpha")) {
		t.Error("the copy does not notice that the store was claimed since")
	}
}

func TestBothStartAtOnce(t *testing.T) {
	a := newSite(t, &claimed{})
	a.start(1, "alpha")
	b := a.copied()
	last := *a.store.claim
	ua := a.start(1, "alpha")
	a.store.claim = &last // the copy has read this before the original wrote
	ub := b.start(1, "alpha")
	bothKnow(t, a, ua, b, ub)
}

// An operator says that the other one is gone. If it is not, both notice each other again.
func TestClaimByAnOperator(t *testing.T) {
	a := newSite(t, &claimed{})
	ua := a.start(1, "alpha")
	b := a.copied()
	ub := b.start(1, "beta")
	bothKnow(t, a, ua, b, ub)
	own := func() {
		if err := meta.OwnStore(t.Context(), a.meta); err != nil {
			t.Fatal(err)
		}
	}
	own()
	b.shared(ub)
	bothKnow(t, a, ua, b, ub)
	a.shared(ua) // the copy ends before its next look
	own()
	for range 3 {
		if a.shared(ua) {
			t.Fatal("the copy is gone")
		}
	}
}

// One node of several moves to another machine. The others show that this is the original.
func TestOneNodeMoves(t *testing.T) {
	a := newSite(t, &claimed{})
	a.start(1, "alpha")
	u2 := a.start(2, "beta")
	u1 := a.start(1, "gamma")
	a.shared(u2)
	if a.shared(u1) || a.shared(u2) {
		t.Error("a move counts as a copy")
	}
	b := a.copied()
	ub1, ub2, ub3 := b.start(1, "x"), b.start(2, "y"), b.start(3, "z")
	for range 2 {
		if !b.shared(ub1) || !b.shared(ub2) || !b.shared(ub3) {
			t.Error("a copy with several nodes takes itself for the original")
		}
	}
}

// A copy with a store of its own has nothing to do with the original.
func TestCopyWithItsOwnStore(t *testing.T) {
	a := newSite(t, &claimed{})
	ua := a.start(1, "alpha")
	b := a.copied()
	bothKnow(t, a, ua, b, b.start(1, "beta"))
	b.store = &claimed{}
	ub1, ub2 := b.start(1, "beta"), b.start(2, "gamma")
	if b.shared(ub1) || b.shared(ub2) {
		t.Error("it still counts as shared")
	}
}
