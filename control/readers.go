package control

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway/exports"
	"firn.io/firn/gateway/peers"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
)

// Clients of snapshots have no key in the catalog. So whoever deletes a snapshot, alone or with its volume,
// first asks every gateway, and the gateways let no new client in until the catalog has the result (O1).

// removalsPerHold is how many snapshots a slow etcd removes within exports.HoldTime. The hold is then renewed
// for the rest.
const removalsPerHold = 64

// withoutClients closes the snapshots at all gateways, and calls remove while no client can open them. Without
// force, it fails if a snapshot has clients, or if a gateway does not answer and so may have clients. Such an
// error ends with orElse, which names another way.
func (s *Server) withoutClients(ctx context.Context, snapshots []block.VolumeID, force bool, orElse string,
	remove func(context.Context) error) error {
	if len(snapshots) == 0 {
		return remove(ctx)
	}
	gateways, err := meta.ListGateways(ctx, s.store)
	if err != nil {
		return err
	}
	tell := func(ctx context.Context, limit time.Duration, req *api.CloseSnapshotsRequest) []gatewayReply[any] {
		_, err := snapshotAPI{Server: s}.CloseSnapshots(ctx, req)
		return append([]gatewayReply[any]{{gateway: s.id, err: err}}, queryOthers(ctx, s, gateways, limit,
			func(ctx context.Context, conn grpc.ClientConnInterface) (any, error) {
				return api.NewSnapshotsClient(conn).CloseSnapshots(ctx, req)
			})...)
	}
	req := &api.CloseSnapshotsRequest{Force: force}
	for _, id := range snapshots {
		req.Ids = append(req.Ids, id.String())
	}
	if !force {
		req.Hold = rand.Uint64() | 1
		defer tell(context.WithoutCancel(ctx), clientsQueryTimeout, &api.CloseSnapshotsRequest{Hold: req.Hold})
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, exports.HoldTime)
		defer cancel()
	}
	for _, a := range tell(ctx, peers.CallTimeout, req) {
		switch {
		case a.err == nil, errors.Is(a.err, block.Unsupported): // an older gateway serves no snapshots
		case errors.Is(a.err, block.Unavailable) && force:
		case errors.Is(a.err, block.Unavailable):
			return block.Errorf(block.Unavailable,
				"gateway %s does not answer, and may have clients of the snapshot: try again, or %s", a.gateway, orElse)
		case errors.Is(a.err, block.Busy):
			return block.Errorf(block.Busy, "%v, or %s", a.err, orElse)
		default:
			return a.err
		}
	}
	return remove(ctx)
}

// CloseSnapshots implements clusterpb.SnapshotsServer.
func (a snapshotAPI) CloseSnapshots(ctx context.Context,
	r *api.CloseSnapshotsRequest) (*api.CloseSnapshotsResponse, error) {
	var ids []block.VolumeID
	for _, text := range r.Ids {
		id, err := block.ParseUUID(text)
		if err != nil {
			return nil, block.Wrap(block.Invalid, err, "id of a snapshot")
		}
		ids = append(ids, id)
	}
	if r.Hold != 0 {
		a.catalog.Hold(r.Hold, ids)
	}
	for _, o := range a.gateway.Volumes() {
		if o.Clients > 0 && !r.Force && slices.Contains(ids, o.Geometry.ID) {
			them := "them"
			if o.Clients == 1 {
				them = "it"
			}
			return nil, block.Errorf(block.Busy, "%s has %d %s at gateway %s: disconnect %s", o.Geometry.Name,
				o.Clients, textfmt.Plural(o.Clients, "client"), a.id, them)
		}
	}
	for _, id := range ids { // also those that a client is just opening
		switch err := a.gateway.Detach(ctx, id, r.Force); {
		case errors.Is(err, block.Busy):
			return nil, block.Errorf(block.Busy, "snapshot %s has new clients at gateway %s: disconnect them", id, a.id)
		case err != nil && !errors.Is(err, block.NotFound):
			return nil, err
		}
	}
	return &api.CloseSnapshotsResponse{}, nil
}

// snapshotsOf returns the ids of the volumes' snapshots that may have clients.
func (s *Server) snapshotsOf(ctx context.Context, volumes ...block.VolumeID) (ids []block.VolumeID, err error) {
	for _, v := range volumes {
		all, err := meta.GetSnapshots(ctx, s.store, v)
		if err != nil {
			return nil, err
		}
		for _, one := range all.Readable() {
			ids = append(ids, one.ID)
		}
	}
	return ids, nil
}

// deleteVolume is meta.DeleteVolumeAs, unless a snapshot of the volume has clients.
func (s *Server) deleteVolume(ctx context.Context, store meta.Store, name string,
	id block.VolumeID) (v meta.VolumeMeta, err error) {
	snapshots, err := s.snapshotsOf(ctx, id)
	if err != nil {
		return v, err
	}
	err = s.withoutClients(ctx, snapshots, false, "leave the volume in the trash, which waits for them",
		func(ctx context.Context) (err error) {
			v, err = meta.DeleteVolumeAs(ctx, store, name, id)
			return err
		})
	return v, err
}
