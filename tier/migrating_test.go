package tier

import (
	"testing"

	"firn.io/firn/internal/block"
)

// An absent former store does not prove that an object is lost. What the new store has can still be used.
func TestFormerStoreIsAbsent(t *testing.T) {
	ctx := t.Context()
	h := NewMigrating(NewMemory(seeded(1)), NewMemory(seeded(2)), testCluster, block.NewUUID)
	if _, err := h.Identify(ctx, true); err != nil {
		t.Fatal(err)
	}
	frames, _, err := h.Put(ctx, "1/new", someChunk(seeded(2)))
	if err != nil {
		t.Fatal(err)
	}
	wantKind(t, h.Adopt(ctx, "1/old"), block.Unavailable, "--tier-from")
	_, err = h.Read(ctx, "1/old", frames)
	wantKind(t, err, block.Unavailable, "--tier-from")
	_, err = h.Former(ctx)
	wantKind(t, err, block.Unavailable, "--tier-from")
	_, err = h.Owner(ctx, "1/unfinished")
	wantKind(t, err, block.NotFound, "")
	if _, err := h.Read(ctx, "1/new", frames); err != nil {
		t.Error(err)
	}
	if err := h.Adopt(ctx, "1/new"); err != nil {
		t.Error(err)
	}
}

// An object does not count as copied if it went to the empty mount point of the new store.
func TestAdoptIntoAnotherStore(t *testing.T) {
	ctx := t.Context()
	old, b := NewMemory(seeded(1)), &exchangedBucket{NewMemory(seeded(2))}
	if _, _, err := newStore(old, 1).Put(ctx, "1/one", someChunk(seeded(2))); err != nil {
		t.Fatal(err)
	}
	h := NewMigrating(b, old, testCluster, block.NewUUID)
	if _, err := h.Identify(ctx, true); err != nil {
		t.Fatal(err)
	}
	b.Bucket = NewMemory(seeded(3))
	wantKind(t, h.Adopt(ctx, "1/one"), block.Unavailable, "")
}

// A client may read cold data before the node has given the new store its id.
func TestReadBeforeTheNewStoreHasAnID(t *testing.T) {
	ctx := t.Context()
	old, b := NewMemory(seeded(1)), NewMemory(seeded(2))
	frames, _, err := newStore(old, 1).Put(ctx, "1/one", someChunk(seeded(2)))
	if err != nil {
		t.Fatal(err)
	}
	h := NewMigrating(b, old, testCluster, block.NewUUID)
	if _, err := h.Read(ctx, "1/one", frames); err != nil {
		t.Fatal(err)
	}
	if _, err := h.Identify(ctx, true); err != nil {
		t.Fatal(err)
	}
	if err := h.Adopt(ctx, "1/one"); err != nil {
		t.Fatal(err)
	}
	if _, err := newStore(b, 2).Read(ctx, "1/one", frames); err != nil {
		t.Error(err)
	}
}
