package exports

import (
	"context"
	"strings"
	"sync"

	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/nbd"
)

// dirtyBitmap is the prefix of a snapshot's NBD metadata contexts. It is followed by the name of an older
// snapshot of the same volume. Backup tools know these names from QEMU.
const dirtyBitmap = "qemu:dirty-bitmap:"

// Contexts implements nbd.ContextExports. Info has checked the client's access.
func (e volumeExports) Contexts(ctx context.Context, name string) (names []string, err error) {
	_, _, snapshot := meta.CutSnapshotName(name)
	if _, notUUID := block.ParseUUID(name); !snapshot && notUUID != nil {
		return nil, nil
	}
	_, _, older, err := e.catalog.OlderSnapshots(ctx, name)
	for _, s := range older {
		names = append(names, dirtyBitmap+s.Name)
	}
	return names, err
}

// dirtyBitmaps tells one client which parts of a snapshot have changed since each older snapshot.
type dirtyBitmaps struct {
	catalog *Catalog
	volume  meta.VolumeMeta
	newer   meta.Snapshot
	older   []meta.Snapshot

	mu    sync.Mutex
	since map[string]*gateway.Volume // by the name of the older snapshot; opened on demand
}

// bitmaps returns the dirty bitmaps of an export. Only snapshots have any.
func (e volumeExports) bitmaps(ctx context.Context, g block.Geometry) (*dirtyBitmaps, error) {
	b := &dirtyBitmaps{catalog: e.catalog, since: map[string]*gateway.Volume{}}
	if _, _, ok := meta.CutSnapshotName(g.Name); !ok {
		return b, nil
	}
	var err error
	b.volume, b.newer, b.older, err = e.catalog.OlderSnapshots(ctx, g.ID.String())
	return b, err
}

func (b *dirtyBitmaps) changes(ctx context.Context, context string) (*gateway.Volume, error) {
	name := strings.TrimPrefix(context, dirtyBitmap)
	b.mu.Lock()
	defer b.mu.Unlock()
	if v := b.since[name]; v != nil {
		return v, nil
	}
	for _, s := range b.older {
		if s.Name == name {
			v, err := b.catalog.OpenChanges(ctx, b.volume, b.newer, s)
			if err == nil {
				b.since[name] = v
			}
			return v, err
		}
	}
	return nil, cluster.GoneSince(b.volume.Name + "@" + name) // removed after the client selected the context
}

// ContextExtents implements nbd.ContextMapper.
func (b *dirtyBitmaps) ContextExtents(ctx context.Context, name string, dst []nbd.ContextExtent, off, n int64,
	most int) ([]nbd.ContextExtent, error) {
	v, err := b.changes(ctx, name)
	if err != nil {
		return dst, err
	}
	extents, err := v.Extents(ctx, nil, off, n, most)
	first := len(dst)
	for _, e := range extents {
		flags := uint32(1)
		if e.State == block.Hole {
			flags = 0
		}
		if last := len(dst) - 1; last >= first && dst[last].Flags == flags {
			dst[last].Bytes += e.Bytes
			continue
		}
		dst = append(dst, nbd.ContextExtent{Bytes: e.Bytes, Flags: flags})
	}
	return dst, err
}
