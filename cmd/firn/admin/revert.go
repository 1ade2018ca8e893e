package admin

import (
	"context"
	"time"

	"firn.io/firn/cluster"
	"firn.io/firn/cluster/clusterpb"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
)

// revertTime is roughly how long one RevertVolume takes.
const revertTime = time.Second

// RevertVolume implements clusterpb.SnapshotsServer.
func (a snapshotAPI) RevertVolume(ctx context.Context,
	r *clusterpb.RevertVolumeRequest) (*clusterpb.RevertVolumeResponse, error) {
	if r.Abandon {
		v, err := meta.FindVolume(ctx, a.store, r.Name)
		if err == nil && v.Revert == nil {
			err = meta.ErrNotReverting(v.Name)
		}
		if err != nil {
			return nil, err
		}
		return a.revert(ctx, v, cluster.Revert{Abandon: true})
	}
	if _, _, ok := meta.CutSnapshotName(r.Name); !ok {
		return nil, block.Errorf(block.Invalid, "%.80q is not a snapshot: write VOLUME@NAME; `firn snapshot ls` lists them",
			r.Name)
	}
	v, to, err := meta.FindSnapshot(ctx, a.store, r.Name)
	if err != nil {
		return nil, err
	}
	if v.Revert == nil && !r.Continues {
		if err := meta.RequireLevel(ctx, a.store, meta.LevelReverts, "a revert"); err != nil {
			return nil, err
		}
		if err := a.vacate(ctx, v); err != nil {
			return nil, err
		}
	}
	keep := meta.Snapshot{ID: block.NewUUID(), Created: time.Now().Unix()}
	return a.revert(ctx, v, cluster.Revert{To: to, Keep: keep, Continues: r.Continues, Lasts: revertTime})
}

// revert takes one step of a revert.
func (s *Server) revert(ctx context.Context, v meta.VolumeMeta,
	order cluster.Revert) (*clusterpb.RevertVolumeResponse, error) {
	client := s.catalog.client.For(v.ID)
	step, err := call(ctx, client.Loop(),
		func(done func(cluster.Reverted, error)) { client.StartRevert(ctx, v.ID, order, done) }, nil)
	if err != nil {
		return nil, err
	}
	return &clusterpb.RevertVolumeResponse{Kept: v.Name + "@" + step.Kept, Next: step.DoneBytes, Size: step.SizeBytes,
		Copied: step.CopiedBytes}, nil
}

// vacate detaches a volume whose last client has just left. The error has kind Busy if the volume is, or may
// be, in use.
func (s *Server) vacate(ctx context.Context, v meta.VolumeMeta) error {
	owner, err := s.ownerOf(ctx, []named{{volume: v}})
	if err != nil {
		return err
	}
	if owner != "" {
		answer, clients, err := s.release(ctx, owner, v, false)
		if err != nil {
			return err
		}
		if answer == gateway.Busy {
			return block.Errorf(block.Busy,
				"volume %q is in use, with %s at gateway %s: first stop the machine that uses it, or detach it there",
				v.Name, clientsOf(clients), owner)
		}
	}
	if v, err = meta.GetVolume(ctx, s.store, v.ID); err != nil {
		return err
	}
	if a := v.Admission; len(a.Hosts) > 0 && !a.Lapsed {
		return block.Errorf(block.Busy,
			"volume %q is used exclusively by host %s: detach it there, or cut that host off with `firn volume release %s`",
			v.Name, a.Names(), v.Name)
	}
	return meta.CheckUnused(ctx, s.store, v)
}
