package control

import (
	"context"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
)

// Caches gives access to the caches of a gateway.
type Caches interface {
	// Stats may be called from any goroutine. MemoryBytes is 0 if there is no cache.
	Stats() *api.CacheStats
	// Trouble returns why the gateway runs without its SSD cache, or nil.
	Trouble() error
	// Drop forgets a detached volume, or everything if id is zero. Call it on the gateway's first loop,
	// after Gateway.Forget.
	Drop(id block.VolumeID)
	// Sample is that of cache.Memory. Call it on the gateway's first loop.
	Sample(layers []block.VolumeID, from, to uint64) (memory, ssd int64)
}

func (s *Server) cacheStats() *api.CacheStats {
	if s.caches == nil {
		return &api.CacheStats{}
	}
	return s.caches.Stats()
}

// cacheNeeded returns the stats, or an error if there is no cache.
func (s *Server) cacheNeeded() (*api.CacheStats, error) {
	stats := s.cacheStats()
	if stats.MemoryBytes == 0 {
		return nil, block.Errorf(block.Unsupported,
			"gateway %s has no cache: it was started with --memory 0 or --strict-reads", s.id)
	}
	return stats, nil
}

// Cache implements clusterpb.AdminServer.
func (a adminAPI) Cache(context.Context, *api.CacheRequest) (*api.CacheResponse, error) {
	out := &api.CacheResponse{Gateway: a.id, Stats: a.cacheStats()}
	for _, v := range a.gateway.Volumes() {
		out.Volumes = append(out.Volumes, &api.CacheVolume{Name: v.Geometry.Name, Id: v.Geometry.ID.String(),
			Reads: v.Stats.Reads, MemoryReads: v.Stats.Lent})
	}
	return out, nil
}

// DropCache implements clusterpb.AdminServer.
func (a adminAPI) DropCache(ctx context.Context, r *api.DropCacheRequest) (*api.DropCacheResponse, error) {
	if _, err := a.cacheNeeded(); err != nil {
		return nil, err
	}
	var id block.VolumeID
	if r.Volume != "" {
		g, err := a.gateway.Find(ctx, r.Volume)
		if err != nil {
			return nil, err
		}
		id = g.ID
	}
	volumes, err := a.gateway.Forget(ctx, id)
	if err != nil {
		return nil, err
	}
	a.catalog.loop.Call(func() { a.caches.Drop(id) })
	return &api.DropCacheResponse{Volumes: uint32(volumes)}, nil
}

const (
	// warmTime is roughly how long one WarmCache takes.
	warmTime = time.Second
	// warmBytes is the size of one read, and warmExtents the number of extents requested at a time.
	warmBytes   = 4 << 20
	warmExtents = 64
)

// WarmCache implements clusterpb.AdminServer.
func (a adminAPI) WarmCache(ctx context.Context, r *api.WarmCacheRequest) (*api.WarmCacheResponse, error) {
	stats, err := a.cacheNeeded()
	if err != nil {
		return nil, err
	}
	v, err := a.gateway.Open(ctx, r.Volume)
	if err != nil {
		return nil, err
	}
	defer v.Release()
	out := &api.WarmCacheResponse{Next: max(0, r.From), SizeBytes: v.Geometry().SizeBytes,
		RoomBytes: stats.RoomBytes + stats.SsdBytes, Id: v.Geometry().ID.String()}
	most := out.RoomBytes
	if r.MostBytes > 0 {
		most = min(most, r.MostBytes)
	}
	return out, warm(ctx, v, out, most, time.Now().Add(warmTime))
}

// warm reads the volume's data into the cache, starting at offset out.Next. It stops at the end of the volume,
// when out.WarmedBytes reaches the byte limit, or at the deadline.
func warm(ctx context.Context, v *gateway.Handle, out *api.WarmCacheResponse, most int64, until time.Time) error {
	for out.Next < out.SizeBytes {
		extents, err := v.Extents(ctx, nil, out.Next, out.SizeBytes-out.Next, warmExtents)
		if err != nil {
			return err
		}
		for _, e := range extents {
			for e.Bytes > 0 {
				n := e.Bytes
				if e.State == block.Data {
					n = min(n, warmBytes, most-out.WarmedBytes)
					if n <= 0 || time.Now().After(until) {
						return nil
					}
					if err := v.Prefetch(ctx, out.Next, n); err != nil {
						return err
					}
					out.WarmedBytes += n
				}
				out.Next += n
				e.Bytes -= n
			}
		}
		if time.Now().After(until) {
			return nil
		}
	}
	return nil
}
