// Package stores opens the object stores that the catalog names, with the keys that it has for them.
package stores

import (
	"context"
	"errors"
	"sync"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/seal"
	"firn.io/firn/tier"
	"firn.io/firn/tier/backup"
)

// catalogTime is how long the catalog may take before a store is opened as it was last known.
const catalogTime = 2 * time.Second

// Resolver opens named stores for one gateway. It is safe for concurrent use.
type Resolver struct {
	catalog meta.Store

	mu    sync.Mutex
	known map[string]connection
}

// connection is what the users of a store share.
type connection struct {
	record meta.BackupStore
	bucket tier.Bucket
	limit  *backup.Bandwidth
}

// NewResolver returns a resolver for the stores of a catalog.
func NewResolver(catalog meta.Store) *Resolver {
	return &Resolver{catalog: catalog, known: map[string]connection{}}
}

// Open returns a new Store, without a request to it. When its credentials are refused, it takes those that the
// catalog has then.
func (r *Resolver) Open(ctx context.Context, name string) (*backup.Store, error) {
	c, err := r.connect(ctx, name)
	if err != nil {
		return nil, err
	}
	return c.open()
}

// OpenLimited is like Open, for work that shares the store's bandwidth.
func (r *Resolver) OpenLimited(ctx context.Context, name string) (*backup.Store, error) {
	c, err := r.connect(ctx, name)
	if err != nil {
		return nil, err
	}
	s, err := c.open()
	if err == nil {
		s.Limit(c.limit)
	}
	return s, err
}

// Follow gives running work the limits of these stores.
func (r *Resolver) Follow(all []meta.BackupStore) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, b := range all {
		if c, known := r.known[b.Name]; known {
			c.limit.Set(b.Bandwidth)
		}
	}
}

// OpenRecord opens a store that need not be in the catalog.
func OpenRecord(b meta.BackupStore) (*backup.Store, error) {
	bucket, err := openBucket(b, func(context.Context) tier.Credentials { return credentialsOf(b) })
	if err != nil {
		return nil, err
	}
	return connection{record: b, bucket: bucket}.open()
}

func (r *Resolver) connect(ctx context.Context, name string) (connection, error) {
	b, err := r.lookUp(ctx, name)
	r.mu.Lock()
	defer r.mu.Unlock()
	if errors.Is(err, block.NotFound) {
		delete(r.known, name)
	}
	if err != nil {
		return connection{}, err
	}
	c := r.known[name]
	if c.bucket == nil || c.record.URL != b.URL || c.record.Secrets != b.Secrets {
		c.bucket, err = openBucket(b, func(ctx context.Context) tier.Credentials {
			// The name may have gone to another store, whose keys this server must not see.
			if now, err := r.lookUp(ctx, name); err == nil && now.URL == b.URL {
				return credentialsOf(now)
			}
			return credentialsOf(b)
		})
		if err != nil {
			return connection{}, err
		}
	}
	if c.record = b; c.limit == nil {
		c.limit = backup.NewBandwidth(0)
	}
	c.limit.Set(b.Bandwidth)
	r.known[name] = c
	return c, nil
}

// lookUp returns a store's record or, while the catalog is away, the last one that was used.
func (r *Resolver) lookUp(ctx context.Context, name string) (meta.BackupStore, error) {
	r.mu.Lock()
	last, known := r.known[name]
	r.mu.Unlock()
	if !known {
		return meta.GetBackupStore(ctx, r.catalog, name)
	}
	asking, cancel := context.WithTimeout(ctx, catalogTime)
	defer cancel()
	b, err := meta.GetBackupStore(asking, r.catalog, name)
	if err != nil && (errors.Is(err, block.Unavailable) || asking.Err() != nil) {
		return last.record, nil
	}
	return b, err
}

func credentialsOf(b meta.BackupStore) tier.Credentials {
	return tier.Credentials{AccessKey: b.Secrets.AccessKey, SecretKey: b.Secrets.SecretKey,
		SessionToken: b.Secrets.SessionToken, Authorities: b.Secrets.Authorities}
}

func openBucket(b meta.BackupStore, renew func(context.Context) tier.Credentials) (tier.Bucket, error) {
	bucket, err := tier.OpenBucketWith(b.URL, credentialsOf(b), renew)
	if err == nil {
		tier.AddOnly(bucket)
	}
	return bucket, err
}

func (c connection) open() (*backup.Store, error) {
	keys, err := seal.Import(c.record.Secrets.StoreKey)
	if err != nil {
		return nil, err
	}
	s := backup.New(c.bucket, time.Now, backup.Pause)
	s.UseKeys(keys, nil)
	return s, nil
}
