package audit

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"sync"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
)

const (
	wantedPrefix = meta.Root + "audit/wanted/"
	// maxWanted bounds the suggestions in etcd, and those that a server adds in one window. One client may add half.
	maxWanted = 2000
)

// wantedGrants collects the grants that would allow what the mode Report has logged. They are kept apart from the
// entries, so that a client that comes once a month is not forgotten.
type wantedGrants struct {
	mu    sync.Mutex
	saved map[authz.Grant]bool // false: it waits for etcd
	ofWho map[string]int
}

type storedGrant struct {
	V       int           `json:"v"`
	Who     string        `json:"who"`
	Role    authz.Role    `json:"role"`
	Pattern authz.Pattern `json:"pattern"`
}

// add reports whether there is something new to save.
func (w *wantedGrants) add(g authz.Grant) bool {
	g.Who, g.Pattern = plain(g.Who, maxNameBytes), authz.Pattern(plain(string(g.Pattern), maxNameBytes))
	w.mu.Lock()
	defer w.mu.Unlock()
	if _, known := w.saved[g]; known || len(w.saved) >= maxWanted || w.ofWho[g.Who] >= maxWanted/2 {
		return false
	}
	if w.saved == nil {
		w.saved, w.ofWho = map[authz.Grant]bool{}, map[string]int{}
	}
	w.saved[g] = false
	w.ofWho[g.Who]++
	return true
}

// nextWindow forgets what was saved, since a restored etcd may lack it.
func (w *wantedGrants) nextWindow() {
	w.mu.Lock()
	defer w.mu.Unlock()
	maps.DeleteFunc(w.saved, func(_ authz.Grant, saved bool) bool { return saved })
	clear(w.ofWho)
}

func (w *wantedGrants) save(ctx context.Context, store meta.Store) error {
	var fresh []authz.Grant
	w.mu.Lock()
	for g, saved := range w.saved {
		if !saved {
			fresh = append(fresh, g)
		}
	}
	w.mu.Unlock()
	for some := range slices.Chunk(fresh, meta.MaxTxnOps/2) {
		if err := addWanted(ctx, store, some); err != nil {
			return err
		}
		w.mu.Lock()
		for _, g := range some {
			w.saved[g] = true
		}
		w.mu.Unlock()
	}
	return nil
}

// addWanted stores the grants that etcd lacks. For room, it deletes the oldest of the client that has most.
func addWanted(ctx context.Context, store meta.Store, grants []authz.Grant) error {
	kvs, _, err := store.List(ctx, wantedPrefix)
	if err != nil {
		return err
	}
	var t meta.Txn
	for _, g := range grants {
		value := encode(storedGrant{meta.Format, g.Who, g.Role, g.Pattern})
		key := fmt.Sprintf("%s%.16x", wantedPrefix, sha256.Sum256(value))
		if !slices.ContainsFunc(kvs, func(kv meta.KV) bool { return kv.Key == key }) {
			t.Then = append(t.Then, meta.Put(key, value, 0))
		}
	}
	if len(t.Then) == 0 {
		return nil
	}
	if surplus := min(len(kvs)+len(t.Then)-maxWanted, meta.MaxTxnOps-len(t.Then)); surplus > 0 {
		for _, kv := range leastWantedFirst(kvs)[:surplus] {
			t.Then = append(t.Then, meta.Delete(kv.Key))
		}
	}
	_, err = store.Txn(ctx, t)
	return err
}

// leastWantedFirst sorts suggestions by how many newer ones their client has.
func leastWantedFirst(kvs []meta.KV) []meta.KV {
	slices.SortFunc(kvs, func(a, b meta.KV) int { return cmp.Compare(a.Created, b.Created) })
	newer, ofWho := map[string]int{}, map[string]int{}
	for _, kv := range slices.Backward(kvs) {
		g, _ := decodeGrant(kv.Value)
		newer[kv.Key] = ofWho[g.Who]
		ofWho[g.Who]++
	}
	slices.SortStableFunc(kvs, func(a, b meta.KV) int { return newer[b.Key] - newer[a.Key] })
	return kvs
}

func decodeGrant(value []byte) (_ authz.Grant, ok bool) {
	var g storedGrant
	err := json.Unmarshal(value, &g)
	return authz.Grant{Who: g.Who, Role: g.Role, Pattern: g.Pattern}, err == nil && g.V == meta.Format
}

// Suggestions returns, each once, the grants that would have allowed what the mode Report has logged anywhere in the
// cluster. They hold what clients have asked for, which need not be a valid name.
func Suggestions(ctx context.Context, store meta.Store) (out []authz.Grant, err error) {
	kvs, _, err := store.List(ctx, wantedPrefix)
	for _, kv := range kvs {
		if g, ok := decodeGrant(kv.Value); ok {
			out = append(out, g)
		}
	}
	slices.SortFunc(out, func(a, b authz.Grant) int {
		return cmp.Or(cmp.Compare(a.Who, b.Who), cmp.Compare(a.Pattern, b.Pattern), cmp.Compare(a.Role, b.Role))
	})
	return out, err
}
