package backup

import (
	"container/list"
	"context"
	"errors"
	"sync"
)

// flightCache is an LRU cache in which only one caller fetches a missing value, while the others wait. It keeps no
// errors.
type flightCache[K comparable, V any] struct {
	mu           sync.Mutex
	limit, bytes int64
	entries      map[K]*cacheEntry[K, V]
	// recent holds the entries that have a value, the most recently used one first.
	recent list.List
}

type cacheEntry[K comparable, V any] struct {
	key   K
	bytes int64
	place *list.Element
	// value and err are valid once done is closed.
	done  chan struct{}
	value V
	err   error
}

// errAbandoned tells a waiter that the caller who was fetching has given up, so that it must fetch for itself.
var errAbandoned = errors.New("the fetch was abandoned")

// cacheEntryBytes is about what an entry takes beside its value.
const cacheEntryBytes = 400

func newFlightCache[K comparable, V any](limit int64) *flightCache[K, V] {
	return &flightCache[K, V]{limit: limit, entries: map[K]*cacheEntry[K, V]{}}
}

// claim returns the entry of a key. If mine is set, the caller must finish it before it waits for any other entry.
func (c *flightCache[K, V]) claim(key K) (e *cacheEntry[K, V], mine bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if e = c.entries[key]; e == nil {
		e, mine = &cacheEntry[K, V]{key: key, done: make(chan struct{})}, true
		c.entries[key] = e
	} else if e.place != nil {
		c.recent.MoveToFront(e.place)
	}
	return e, mine
}

// has reports whether a key's value is there, or on its way.
func (c *flightCache[K, V]) has(key K) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.entries[key] != nil
}

// finish gives a claimed entry the outcome of a fetch under ctx. The newest value stays, however large it is.
func (c *flightCache[K, V]) finish(ctx context.Context, e *cacheEntry[K, V], value V, bytes int, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	defer close(e.done)
	if err != nil {
		if e.err = err; ctx.Err() != nil {
			e.err = errAbandoned
		}
		delete(c.entries, e.key)
		return
	}
	e.value, e.bytes, e.place = value, int64(bytes)+cacheEntryBytes, c.recent.PushFront(e)
	for c.bytes += e.bytes; c.bytes > c.limit && c.recent.Len() > 1; {
		old := c.recent.Remove(c.recent.Back()).(*cacheEntry[K, V])
		c.bytes -= old.bytes
		delete(c.entries, old.key)
	}
}

func (e *cacheEntry[K, V]) wait(ctx context.Context) (none V, err error) {
	select {
	case <-e.done:
	case <-ctx.Done():
	}
	if ctx.Err() != nil {
		return none, context.Cause(ctx)
	}
	return e.value, e.err
}

// get returns the value of a key. fetch also returns how much memory the value takes.
func (c *flightCache[K, V]) get(ctx context.Context, key K, fetch func() (V, int, error)) (V, error) {
	for {
		e, mine := c.claim(key)
		if mine {
			value, bytes, err := fetch()
			c.finish(ctx, e, value, bytes, err)
			return value, err
		}
		if value, err := e.wait(ctx); !errors.Is(err, errAbandoned) {
			return value, err
		}
	}
}
