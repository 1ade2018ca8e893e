package meta

import (
	"context"
	"slices"
	"sync"
	"time"

	"firn.io/firn/internal/loop"
)

// watchCacheRetry is the pause between attempts to list a prefix.
const watchCacheRetry = 500 * time.Millisecond

// WatchCache is a copy of all keys below a prefix, kept up to date by a watch. It may lag by any amount, so
// every decision based on it must be checked by a transaction.
//
// The callback changed is called on the loop for each key whose content differs from the last report. For a deleted
// key it receives a KV in which only Key is set. After a resync only real differences are reported, in key order. The
// callback synced, if set, is called after every complete list and after every batch of changes.
//
// All methods but Get are called on the loop.
type WatchCache struct {
	// Replay reports every key after a resync, also an unchanged one. A caller needs that if it forgets keys that it
	// has deleted itself: a restored store may bring one back before the watch has shown its deletion.
	Replay bool

	loop    loop.Loop
	store   Store
	prefix  string
	changed func(KV)
	synced  func()

	ctx     context.Context // bounds the lists; set by Start
	stop    func()
	mu      sync.Mutex // held by Get, and while the map keys is modified
	keys    map[string]KV
	listing bool
	again   bool // a resync arrived during a list
	ready   bool
	at      Revision // of the last list
	set     int      // see Restored
	held    []Change // changes received during a list
}

// NewWatchCache returns a mirror of prefix; Start starts it.
func NewWatchCache(l loop.Loop, s Store, prefix string, changed func(KV), synced func()) *WatchCache {
	return &WatchCache{loop: l, store: s, prefix: prefix, changed: changed, synced: synced, keys: map[string]KV{}}
}

// Start starts to follow the store. ctx bounds the mirror's lists.
func (m *WatchCache) Start(ctx context.Context) {
	m.ctx = ctx
	m.stop = m.store.Watch(m.loop, m.prefix, m.notice)
}

// Stop ends the mirror. Its callbacks are not called again.
func (m *WatchCache) Stop() {
	if m.stop != nil {
		m.stop()
	}
	m.stop, m.ctx = nil, nil
}

// Ready reports whether the prefix was listed at least once.
func (m *WatchCache) Ready() bool { return m.ready }

// Restored returns how many times the mirror has noticed that the store was restored from a backup. It notices this
// when a list shows the store, or one of its keys, at an older revision than before. Comparing only the store's
// revision would not be enough, because other writers, or the operator who restored it, may have raised it again.
func (m *WatchCache) Restored() int { return m.set }

// Get returns the mirror's copy of a key. Any goroutine may call it.
func (m *WatchCache) Get(key string) KV {
	m.mu.Lock()
	defer m.mu.Unlock()
	if kv, ok := m.keys[key]; ok {
		return kv
	}
	return KV{Key: key}
}

// Keys returns the keys, sorted.
func (m *WatchCache) Keys() []string {
	out := make([]string, 0, len(m.keys))
	for k := range m.keys {
		out = append(out, k)
	}
	slices.Sort(out)
	return out
}

// Relist lists the prefix again, as after a resync. Call it when a transaction has shown that the
// mirror is behind, and as a safety net.
func (m *WatchCache) Relist() { m.notice(Notice{Resync: true}) }

func (m *WatchCache) notice(n Notice) {
	if m.stopped() {
		return
	}
	if n.Resync {
		m.list()
	}
	if m.listing {
		m.held = append(m.held, n.Changes...)
		return
	}
	if len(n.Changes) > 0 {
		m.take(n.Changes)
		m.notifySynced()
	}
}

func (m *WatchCache) stopped() bool { return m.ctx == nil }

func (m *WatchCache) list() {
	if m.listing {
		m.again = true
		return
	}
	m.listing, m.again = true, false
	m.held = nil
	ctx := m.ctx
	var kvs []KV
	var at Revision
	var err error
	m.loop.Do(loop.Meta, func() { kvs, at, err = m.store.List(ctx, m.prefix) }, func() {
		m.listing = false
		switch {
		case m.stopped():
		case err != nil:
			m.listing = true
			m.loop.After(watchCacheRetry, func() {
				m.listing = false
				if !m.stopped() {
					m.list()
				}
			})
		case m.again:
			m.list()
		default:
			m.replace(kvs, at)
		}
	})
}

// replace adopts the list even if it is older than the mirror's content, because the store may have
// been restored from a backup.
func (m *WatchCache) replace(kvs []KV, at Revision) {
	old := m.keys
	if at < m.at || slices.ContainsFunc(kvs, func(kv KV) bool { return kv.Modified < old[kv.Key].Modified }) {
		m.set++
	}
	m.at = at
	keys := make(map[string]KV, len(kvs))
	for _, kv := range kvs {
		keys[kv.Key] = kv
	}
	m.mu.Lock()
	m.keys = keys
	m.mu.Unlock()
	var gone []string
	for k := range old {
		if _, still := m.keys[k]; !still {
			gone = append(gone, k)
		}
	}
	slices.Sort(gone)
	for _, k := range gone {
		m.notify(KV{Key: k})
	}
	for _, kv := range kvs {
		if was, had := old[kv.Key]; m.Replay || !had || was.Modified != kv.Modified ||
			was.Created != kv.Created || string(was.Value) != string(kv.Value) {
			m.notify(kv)
		}
	}
	m.ready = true
	held := m.held
	m.held = nil
	held = slices.DeleteFunc(held, func(c Change) bool { return c.KV.Modified <= at })
	m.take(held)
	m.notifySynced()
}

func (m *WatchCache) take(changes []Change) {
	for _, c := range changes {
		was, had := m.keys[c.KV.Key]
		if had && c.KV.Modified <= was.Modified {
			continue
		}
		if !c.Deleted {
			m.mu.Lock()
			m.keys[c.KV.Key] = c.KV
			m.mu.Unlock()
			m.notify(c.KV)
		} else if had {
			m.mu.Lock()
			delete(m.keys, c.KV.Key)
			m.mu.Unlock()
			m.notify(KV{Key: c.KV.Key})
		}
	}
}

func (m *WatchCache) notify(kv KV) {
	if !m.stopped() {
		m.changed(kv)
	}
}

func (m *WatchCache) notifySynced() {
	if m.synced != nil && !m.stopped() {
		m.synced()
	}
}
