package meta

import (
	"context"
	"hash/maphash"
	"slices"
	"time"

	"firn.io/firn/internal/block"
)

// listCacheAge is how long a list is reused at most. A restored store may reach the same revision with other content.
const listCacheAge = time.Minute

// ListCache keeps the lists that grow with the number of volumes, for callers that only show them. A list is read
// again once the store has changed, and only the records that differ are decoded again.
type ListCache struct {
	store Store
	seed  maphash.Seed
	lists map[string]*cachedList // by prefix
}

type cachedList struct {
	turn    chan struct{} // full while the other fields are in use
	at      Revision
	read    time.Time
	records any            // a slice
	index   map[uint64]int // into records, by the hash of key and value
}

// NewListCache returns an empty cache.
func NewListCache(s Store) *ListCache {
	c := &ListCache{store: s, seed: maphash.MakeSeed(), lists: map[string]*cachedList{}}
	for _, prefix := range []string{VolumesPrefix, SnapshotsPrefix, BackupsPrefix, BackupPoliciesPrefix} {
		c.lists[prefix] = &cachedList{turn: make(chan struct{}, 1)}
	}
	return c
}

// Revision asks the store for its revision.
func (c *ListCache) Revision(ctx context.Context) (Revision, error) {
	_, at, err := c.store.List(ctx, ElectionKey)
	return at, err
}

type listCacheKey struct{}

type listsAt struct {
	*ListCache
	at Revision
}

// At returns a context whose lists come from c, and are no older than a revision. Their records share slices and
// pointers, so the context must not be used to change anything.
func (c *ListCache) At(ctx context.Context, at Revision) context.Context {
	return context.WithValue(ctx, listCacheKey{}, listsAt{c, at})
}

// sortedList is list in the order of compare, or of the keys if that is nil. It uses the ListCache of ctx, if any.
func sortedList[T any](ctx context.Context, s Store, prefix string, decode func(KV) (T, error),
	compare func(a, b *T) int) ([]T, error) {
	out, err := sharedList(ctx, s, prefix, decode, compare)
	if ctx.Value(listCacheKey{}) != nil {
		out = slices.Clone(out)
	}
	return out, err
}

// sharedList is sortedList for a caller that leaves the slice as it is.
func sharedList[T any](ctx context.Context, s Store, prefix string, decode func(KV) (T, error),
	compare func(a, b *T) int) ([]T, error) {
	c, cached := ctx.Value(listCacheKey{}).(listsAt)
	if !cached {
		out, err := list(ctx, s, prefix, decode)
		if compare != nil {
			out = inOrder(out, orderOf(out, compare))
		}
		return out, err
	}
	l := c.lists[prefix]
	select {
	case l.turn <- struct{}{}:
		defer func() { <-l.turn }()
	case <-ctx.Done():
		return nil, block.Wrap(block.Unavailable, ctx.Err(), "list %s", prefix)
	}
	old, known := l.records.([]T)
	if known && l.at == c.at && time.Since(l.read) < listCacheAge {
		return old, nil
	}
	kvs, at, err := s.List(ctx, prefix)
	if err != nil {
		return nil, err
	}
	records, sums := make([]T, len(kvs)), make([]uint64, len(kvs))
	for i, kv := range kvs {
		sums[i] = maphash.String(c.seed, kv.Key) ^ maphash.Bytes(c.seed, kv.Value)
		if k, same := l.index[sums[i]]; same {
			records[i] = old[k]
		} else if records[i], err = decode(kv); err != nil {
			return nil, err
		}
	}
	if compare != nil {
		order := orderOf(records, compare)
		records, sums = inOrder(records, order), inOrder(sums, order)
	}
	l.at, l.read, l.records, l.index = at, time.Now(), records, make(map[uint64]int, len(sums))
	for i, sum := range sums {
		l.index[sum] = i
	}
	return records, nil
}

// orderOf sorts indexes, which is faster than moving large records.
func orderOf[T any](records []T, compare func(a, b *T) int) []int {
	order := make([]int, len(records))
	for i := range order {
		order[i] = i
	}
	slices.SortFunc(order, func(a, b int) int { return compare(&records[a], &records[b]) })
	return order
}

func inOrder[T any](items []T, order []int) []T {
	out := slices.Grow(items[:0:0], len(items))
	for _, i := range order {
		out = append(out, items[i])
	}
	return out
}
