package control

import (
	"context"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"firn.io/firn/api"
	"firn.io/firn/cluster/leaders"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway/peers"
	"firn.io/firn/internal/block"
)

const chunkBytes = block.BlocksPerChunk * block.Size

// MapVolume implements api.ViewsServer. Another gateway gets only what the caches here hold.
func (a viewsAPI) MapVolume(ctx context.Context, r *api.VolumeViewRequest) (*api.VolumeMap, error) {
	if len(metadata.ValueFromIncomingContext(ctx, forwardedHeader)) > 0 {
		v, err := a.catalog.find(ctx, r.Name)
		if err != nil {
			return nil, err
		}
		return a.mapCaches(ctx, v), nil
	}
	v, c, shown, err := a.surveyed(ctx, r.Name)
	if err != nil {
		return nil, err
	}
	var out *api.VolumeMap
	if owner := shown.AttachedTo; owner == "" || owner == a.id {
		out = a.mapCaches(ctx, v)
	} else {
		out = a.mapCachesAt(ctx, v, owner)
	}
	q := leaders.Inquiry{Volume: v.ID, RegionChunks: uint32(out.RegionBytes / chunkBytes),
		Regions: int((v.SizeBytes-1)/out.RegionBytes + 1)}
	hot, cold, led := make([]int64, q.Regions), make([]int64, q.Regions), map[block.GroupID]int{}
	for _, f := range a.inquire(ctx, c.status.Nodes, q) {
		for _, g := range f.Led {
			led[g]++
		}
		for i := range min(q.Regions, len(f.Hot), len(f.Cold)) {
			hot[i], cold[i] = hot[i]+f.Hot[i], cold[i]+f.Cold[i]
		}
	}
	if !slices.ContainsFunc(v.Groups(), func(g block.GroupID) bool { return led[g] != 1 }) {
		out.DiskBytes, out.ColdBytes = hot, cold
	}
	return out, nil
}

func blankMap(v meta.VolumeMeta, gateway string) *api.VolumeMap {
	return &api.VolumeMap{SizeBytes: v.SizeBytes, Gateway: gateway,
		RegionBytes: ((v.SizeBytes-1)/(leaders.MaxRegions*chunkBytes) + 1) * chunkBytes}
}

// mapCaches holds the cache for one region at a time, so that reads hardly wait.
func (s *Server) mapCaches(ctx context.Context, v meta.VolumeMeta) *api.VolumeMap {
	out, layers := blankMap(v, s.id), []block.VolumeID{v.ID}
	ancestors, _ := meta.Ancestors(ctx, s.store, v) // a restored etcd may briefly lack one
	for _, of := range append(ancestors, v) {
		if of.Parent != nil {
			layers = append(layers, of.Parent.Snapshot)
		}
	}
	for at := int64(0); at < v.SizeBytes; at += out.RegionBytes {
		from, to := uint64(at/block.Size), uint64(min(at+out.RegionBytes, v.SizeBytes)/block.Size)
		var memory, ssd int64
		if s.caches != nil {
			s.catalog.loop.Call(func() { memory, ssd = s.caches.Sample(layers, from, to) })
		}
		out.MemoryBytes, out.SsdBytes = append(out.MemoryBytes, memory), append(out.SsdBytes, ssd)
	}
	return out
}

// mapCachesAt leaves the caches unknown if the gateway does not answer, or has an older build.
func (s *Server) mapCachesAt(ctx context.Context, v meta.VolumeMeta, gateway string) *api.VolumeMap {
	out := blankMap(v, gateway)
	g, err := s.registered(ctx, gateway)
	if err != nil {
		return out
	}
	var there *api.VolumeMap
	err = peers.CallGateway(ctx, inquiryTime, s.others.Creds, g,
		func(ctx context.Context, conn grpc.ClientConnInterface) (err error) {
			ctx = metadata.AppendToOutgoingContext(ctx, forwardedHeader, s.id)
			there, err = api.NewViewsClient(conn).MapVolume(ctx, &api.VolumeViewRequest{Name: v.ID.String()})
			return err
		})
	if err == nil && there.SizeBytes == out.SizeBytes && there.RegionBytes == out.RegionBytes {
		out.MemoryBytes, out.SsdBytes = there.MemoryBytes, there.SsdBytes
	}
	return out
}
