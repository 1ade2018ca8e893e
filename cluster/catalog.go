package cluster

import (
	"context"
	"strings"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

// relistEvery is how often the groups are listed again while a needed one is unknown.
const relistEvery = time.Second

// catalogCache is the single mirror of the etcd catalog, shared by all clients of a Spread. It runs on
// the loop of the first client, and posts every change to every client, in the order in which it saw them.
//
// The mirror may therefore be ahead of the changes that a client has received. For nodes and groups, only the
// newest value matters, and a client reads it from the mirror. For volumes and owners, every change matters,
// so a client uses only the changes posted to it: it must not miss an owner that came and went.
type catalogCache struct {
	loop          loop.Loop
	nodes, groups *meta.WatchCache
	volumes       *meta.WatchCache // nil outside gateways
	watchCaches   []*meta.WatchCache

	// Used only on the loop.
	clients  []*Client
	changes  []meta.KV // not posted yet
	relisted clock.Instant
}

func newCatalog(cfg Config) *catalogCache {
	k := &catalogCache{loop: cfg.Loop}
	changed := func(kv meta.KV) { k.changes = append(k.changes, kv) }
	mirror := func(prefix string) *meta.WatchCache {
		return meta.NewWatchCache(cfg.Loop, cfg.Store, prefix, changed, k.post)
	}
	k.nodes, k.groups = mirror(meta.NodesPrefix), mirror(meta.GroupsPrefix)
	k.watchCaches = []*meta.WatchCache{k.nodes, k.groups}
	if cfg.Gateway.ID != "" {
		owners := mirror(meta.OwnersPrefix)
		owners.Replay = true // for releaseStale
		k.volumes = mirror(meta.VolumesPrefix)
		k.watchCaches = append(k.watchCaches, k.volumes, owners)
	}
	return k
}

func (k *catalogCache) start(ctx context.Context) {
	for _, m := range k.watchCaches {
		m.Start(ctx)
	}
}

func (k *catalogCache) stop() {
	for _, m := range k.watchCaches {
		m.Stop()
	}
}

func (k *catalogCache) post() {
	changes := k.changes
	k.changes = nil
	for _, c := range k.clients {
		c.loop.Post(func() { c.catalogChanged(changes) })
	}
}

// follow sends c all current keys, and then every change. Any loop may call it.
func (k *catalogCache) follow(c *Client) {
	k.loop.Post(func() {
		var all []meta.KV
		for _, m := range k.watchCaches {
			for _, key := range m.Keys() {
				all = append(all, m.Get(key))
			}
		}
		k.clients = append(k.clients, c)
		c.loop.Post(func() { c.catalogChanged(all) })
	})
}

// relistGroups lists the groups again. Any loop may call it. The relistEvery limit is shared by all
// clients, because each new listing cancels the one in progress.
func (k *catalogCache) relistGroups() {
	k.loop.Post(func() {
		if now := k.loop.Now(); now.Sub(k.relisted) > relistEvery {
			k.relisted = now
			k.groups.Relist()
		}
	})
}

// catalogChanged applies a batch of catalog changes. All clients share the slice, so none may modify it.
func (c *Client) catalogChanged(changes []meta.KV) {
	if c.stopped {
		return
	}
	for _, kv := range changes {
		switch {
		case strings.HasPrefix(kv.Key, meta.NodesPrefix):
			c.noteRemote(kv)
			c.nodeChanged(c.catalog.nodes.Get(kv.Key))
		case strings.HasPrefix(kv.Key, meta.GroupsPrefix):
			c.groupChanged(c.catalog.groups.Get(kv.Key))
		case strings.HasPrefix(kv.Key, meta.VolumesPrefix):
			c.volumeChanged(kv)
		case strings.HasPrefix(kv.Key, meta.OwnersPrefix):
			c.ownerChanged(kv)
		}
	}
	c.releaseStale()
}

// KnownVolume returns a volume's record as the client of a gateway has last seen it. Any goroutine may call it.
func (c *Client) KnownVolume(id block.VolumeID) (meta.VolumeMeta, bool) {
	kv := c.catalog.volumes.Get(meta.VolumeKey(id))
	v, err := meta.DecodeVolume(kv)
	return v, kv.Exists() && err == nil
}
