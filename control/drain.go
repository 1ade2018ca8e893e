package control

import (
	"cmp"
	"context"
	"errors"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// Drain implements clusterpb.AdminServer.
func (a adminAPI) Drain(ctx context.Context, r *api.DrainRequest) (*api.DrainResponse, error) {
	at := meta.Storage{Node: block.NodeID(r.Node)}
	if r.Disk != "" {
		disk, err := a.findDisk(ctx, r.Disk)
		if err != nil {
			return nil, err
		}
		at.Disk = disk
	}
	n, err := meta.FindStorage(ctx, a.store, at.Node, at.Disk)
	if err != nil {
		return nil, err
	}
	at.Node = n.ID
	out, err := a.DrainStorage(ctx, meta.Storages{at}, r.Undo, r.DryRun)
	if err != nil {
		return nil, err
	}
	out.Node = uint32(n.ID)
	return out, nil
}

// DrainStorage starts or undoes the drain of registered nodes or disks: of all of them, or of none.
func (s *Server) DrainStorage(ctx context.Context, at meta.Storages, undo, dryRun bool) (*api.DrainResponse, error) {
	out := &api.DrainResponse{}
	if undo {
		return out, meta.SetDrains(ctx, s.store, at, false)
	}
	replicas, err := meta.PlanDrain(ctx, s.store, at...)
	if err != nil {
		return nil, err
	}
	out.Replicas = uint32(replicas)
	room, err := s.capacity(ctx)
	if err != nil {
		return nil, err
	}
	if out.Bytes, err = s.forecast(ctx, &room).drain(at...); err != nil || dryRun {
		return out, err
	}
	if err := meta.StartDrains(ctx, s.store, at, time.Now().Unix()); err != nil {
		return nil, err
	}
	// Drains that begin at the same moment have each counted on the other's nodes.
	if _, err := meta.PlanDrain(ctx, s.store, at...); errors.Is(err, block.Invalid) {
		return nil, cmp.Or(meta.SetDrains(ctx, s.store, at, false), err)
	}
	return out, nil
}

// findDisk returns the UUID of a disk, given all of it, or a beginning that only one disk has.
func (s *Server) findDisk(ctx context.Context, text string) (block.DiskID, error) {
	if id, err := block.ParseUUID(text); err == nil {
		return id, nil
	}
	nodes, err := meta.ListNodes(ctx, s.store)
	if err != nil {
		return block.DiskID{}, err
	}
	var found []block.DiskID
	for _, n := range nodes {
		for _, d := range n.Disks {
			if meta.Identifies(text, d.ID.String()) {
				found = append(found, d.ID)
			}
		}
	}
	if len(found) != 1 {
		return block.DiskID{}, block.Errorf(block.Invalid, "disk %.80q: give its whole id; `firn status` lists them",
			text)
	}
	return found[0], nil
}

// RemoveDisk implements clusterpb.AdminServer.
func (a adminAPI) RemoveDisk(ctx context.Context,
	r *api.RemoveDiskRequest) (*api.RemoveDiskResponse, error) {
	id, err := a.findDisk(ctx, r.Disk)
	if err != nil {
		return nil, err
	}
	return &api.RemoveDiskResponse{}, meta.RemoveDisk(ctx, a.store, id, r.Force)
}

// RemoveNode implements clusterpb.AdminServer.
func (a adminAPI) RemoveNode(ctx context.Context,
	r *api.RemoveNodeRequest) (*api.RemoveNodeResponse, error) {
	return &api.RemoveNodeResponse{}, meta.RemoveNode(ctx, a.store, block.NodeID(r.Node))
}
