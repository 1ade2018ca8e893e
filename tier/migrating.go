package tier

import (
	"cmp"
	"context"
	"path"
	"strings"

	"firn.io/firn/internal/block"
)

// migratingBucket is a Bucket that copies missing cold objects from another bucket on demand. It never changes
// that other bucket. The store's id and claim are not copied.
type migratingBucket struct {
	Bucket
	from, to *Store
}

// Get implements Bucket.
func (b *migratingBucket) Get(ctx context.Context, name string, off, n int64) ([]byte, error) {
	p, err := b.Bucket.Get(ctx, name, off, n)
	if base := path.Base(name); err == nil || block.KindOf(err) != block.NotFound || base == identityName ||
		strings.HasPrefix(base, checkPrefix) {
		return p, err
	}
	whole, err := b.from.bucket.Get(ctx, name, 0, maxObjectBytes+1)
	if err != nil && block.KindOf(err) == block.NotFound {
		if _, absent := b.formerID(ctx); absent != nil {
			return nil, absent
		}
	}
	if err != nil {
		return nil, err
	}
	// A store that has objects never gets an id (Store.found), so a read that comes before the id copies nothing.
	if b.to.known.Load() != nil {
		if err := b.Bucket.Put(ctx, name, whole); err != nil {
			return nil, err
		}
	}
	off = min(off, int64(len(whole)))
	return whole[off:min(off+n, int64(len(whole)))], nil
}

// formerID reads the id of the old store. A store without an id is not mounted, wrongly named or deleted, so it
// cannot tell that an object is lost (T8). If it gives no id, the error is of kind Unavailable.
func (b *migratingBucket) formerID(ctx context.Context) (block.StoreID, error) {
	id, err := b.from.identity(ctx)
	if err != nil {
		err = block.Wrap(block.Unavailable, err,
			"the store of --tier-from gives no id; see that the right folder is mounted, or the right bucket named")
	}
	return id, err
}

// NewMigrating is like New, for a store that replaces another one of the same cluster. The parameter from is
// the bucket of the old store. Objects that b lacks are copied from there on demand.
func NewMigrating(b, from Bucket, cluster block.ClusterID, newID func() [16]byte) *Store {
	h := &migratingBucket{Bucket: b, from: New(from, cluster, newID)}
	s := New(h, cluster, newID)
	s.migrating, h.to = h, s
	return s
}

// IsMigrating reports whether the store was created by NewMigrating.
func (s *Store) IsMigrating() bool { return s.migrating != nil }

// Former returns the id of the old store, which s replaces.
func (s *Store) Former(ctx context.Context) (block.StoreID, error) { return s.migrating.formerID(ctx) }

// Adopt copies an object from the former store, unless this store already has it.
func (s *Store) Adopt(ctx context.Context, name string) error {
	path, err := s.path(name)
	if err != nil {
		return err
	}
	if s.known.Load() == nil {
		if _, err := s.Identify(ctx, true); err != nil {
			return err
		}
	}
	if _, err = s.bucket.Get(ctx, path, 0, 1); err != nil && block.KindOf(err) != block.NotFound {
		return err
	}
	return cmp.Or(s.same(ctx), err)
}
