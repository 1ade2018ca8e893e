package backup

import (
	"context"
	"errors"

	"firn.io/firn/internal/block"
	"firn.io/firn/tier"
)

// FromEnvironment is tier.FromEnvironment.
func FromEnvironment(ctx context.Context, address string) (string, tier.Credentials, error) {
	return tier.FromEnvironment(ctx, address)
}

func probeName(id ID) string { return "probe-" + id.String() }

const probeText = "Firn has tested this store. This object may be deleted.\n"

// Probe puts a small object, reads and lists it, calls meanwhile, and tries to delete it. It waits for no store that
// is away.
func (s *Store) Probe(ctx context.Context, id ID, meanwhile func() error) (mayDelete bool, err error) {
	if err := s.bucket.Put(ctx, probeName(id), []byte(probeText)); err != nil {
		return false, err
	}
	if err = s.FindProbe(ctx, id); err == nil {
		err = meanwhile()
	}
	refused := s.bucket.Delete(ctx, probeName(id))
	if err == nil && refused != nil && tier.Passing(refused) {
		err = refused
	}
	// A lock ends, and prune leaves what is locked for later.
	return refused == nil || errors.Is(refused, tier.ErrLocked), err
}

// FindProbe returns an error unless the store lists the object of a running Probe, and gives its bytes.
func (s *Store) FindProbe(ctx context.Context, id ID) error {
	found := map[string]tier.Item{}
	if err := s.listInto(ctx, "", found); err != nil {
		return err
	}
	p, err := s.bucket.Get(ctx, probeName(id), 0, int64(len(probeText))+1)
	if err != nil && !errors.Is(err, block.NotFound) {
		return err
	}
	if _, listed := found[probeName(id)]; !listed || string(p) != probeText {
		return block.Errorf(block.Unavailable,
			"%s does not show what was just put there: see that every gateway reaches the same bucket or shared folder", s)
	}
	return nil
}
