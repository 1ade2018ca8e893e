package control

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/health"
	"firn.io/firn/gateway"
	"firn.io/firn/gateway/peers"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
	"firn.io/firn/internal/loop"
)

// revertTime is roughly how long one RevertVolume takes.
const revertTime = time.Second

// What a revert has trimmed counts against the quota for some seconds more. A step that has run out of room is
// therefore repeated within these limits, as long as the rest would fit.
const (
	spaceAttempts = 5
	spacePause    = 3 * time.Second
)

// RevertVolume implements clusterpb.SnapshotsServer.
func (a snapshotAPI) RevertVolume(ctx context.Context,
	r *api.RevertVolumeRequest) (*api.RevertVolumeResponse, error) {
	if r.Abandon || !r.Continues {
		if err := a.displaceRevertJob(ctx, r); err != nil {
			return nil, err
		}
	}
	return a.revertStep(ctx, r)
}

// displaceRevertJob ends the job of a revert that a caller takes into its own hands.
func (s *Server) displaceRevertJob(ctx context.Context, r *api.RevertVolumeRequest) error {
	v, _, err := s.catalog.FindAny(ctx, r.Name)
	if err != nil || v.Revert == nil {
		return nil // the step reports what is wrong
	}
	return s.jobs.Displace(ctx, api.JobRevert, v.ID, block.Errorf(block.Busy,
		"another command has abandoned or taken over the revert of volume %q: see `firn volume show %s`",
		v.Name, v.Name))
}

// revertTarget finds the snapshot that a revert goes back to.
func (s *Server) revertTarget(ctx context.Context, name string) (v meta.VolumeMeta, to meta.Snapshot, err error) {
	if !meta.IsSnapshot(name) {
		return v, to, block.Errorf(block.Invalid,
			"%.80q is not a snapshot: write VOLUME@NAME; `firn snapshot ls` lists them", name)
	}
	return meta.FindSnapshot(ctx, s.store, name)
}

// revertStep is RevertVolume for a job.
func (a snapshotAPI) revertStep(ctx context.Context, r *api.RevertVolumeRequest) (*api.RevertVolumeResponse, error) {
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
	v, to, err := a.revertTarget(ctx, r.Name)
	if err != nil {
		return nil, err
	}
	if v.Revert == nil && !r.Continues {
		if err := meta.Require(ctx, a.store, feature.Revert); err != nil {
			return nil, err
		}
		if err := a.vacate(ctx, v); err != nil {
			return nil, err
		}
	}
	keep := meta.Snapshot{ID: block.NewUUID(), Created: time.Now().Unix()}
	out, err := a.revertWithinSpace(ctx, v,
		cluster.Revert{To: to, Keep: keep, Continues: r.Continues, MarkOnly: r.MarkOnly, Lasts: revertTime})
	if err != nil {
		return nil, a.whatNow(ctx, v, err)
	}
	out.To = namedSnapshot{v, to}.byID()
	return out, nil
}

// revertWithinSpace takes one step of a revert. The first step of a command begins only if all the rest
// fits (O5).
func (s *Server) revertWithinSpace(ctx context.Context, v meta.VolumeMeta,
	order cluster.Revert) (*api.RevertVolumeResponse, error) {
	for attempt := 1; ; attempt++ {
		var refused atomic.Bool
		if !order.Continues || attempt > 1 {
			room, err := s.capacity(ctx)
			if err != nil {
				return nil, err
			}
			ancestors, err := meta.Ancestors(ctx, s.store, v)
			if err != nil {
				return nil, err
			}
			// A job that takes over a revert has no lock to avoid, and can wait for the object store by itself.
			if !order.MarkOnly || v.Revert == nil || v.Revert.To != order.To.Generation {
				order.Doubts = room.doubts(append(ancestors, v))
			}
			order.Admit = func(cost cluster.Cost) error {
				err := room.admits(v, "the revert", cost)
				refused.Store(err != nil)
				return err
			}
		}
		out, err := s.revert(ctx, v, order)
		if !errors.Is(err, block.NoSpace) || refused.Load() {
			return out, err
		}
		if now, unknown := meta.GetVolume(ctx, s.store, v.ID); unknown == nil && now.Revert == nil {
			return nil, err // it has not begun, as when a team's quota refuses its snapshot
		}
		full := block.Errorf(block.NoSpace,
			"the revert of volume %q has run out of room: `firn health` shows full disks and quotas", v.Name)
		// Each attempt may wait for half a minute, and the caller must still get the answer.
		if end, set := ctx.Deadline(); attempt == spaceAttempts || set && time.Until(end) < 30*time.Second {
			return nil, full
		}
		select {
		case <-time.After(spacePause):
		case <-ctx.Done():
			return nil, full
		}
		if v, err = meta.GetVolume(ctx, s.store, v.ID); err != nil {
			return nil, err
		}
		order.Continues = true
	}
}

// revert takes one step of a revert.
func (s *Server) revert(ctx context.Context, v meta.VolumeMeta,
	order cluster.Revert) (*api.RevertVolumeResponse, error) {
	client := s.catalog.client.For(v.ID)
	step, err := loop.Await(ctx, client.Loop(),
		func(done func(cluster.Reverted, error)) { client.StartRevert(ctx, v.ID, order, done) }, nil)
	if err != nil {
		return nil, err
	}
	return &api.RevertVolumeResponse{Kept: v.Name + "@" + step.Kept, Next: step.DoneBytes, Size: step.SizeBytes,
		Copied: step.CopiedBytes}, nil
}

// whatNow adds the volume's state to the error of a revert that cannot simply be repeated.
func (s *Server) whatNow(ctx context.Context, v meta.VolumeMeta, why error) error {
	kind := block.KindOf(why)
	if kind != block.NoSpace && kind != block.Corrupt {
		return why
	}
	v, err := meta.GetVolume(ctx, s.store, v.ID)
	if err != nil {
		return why
	}
	if v.Revert == nil {
		return block.Errorf(kind, "%v. Nothing was changed", why)
	}
	snapshots, err := meta.GetSnapshots(ctx, s.store, v.ID)
	if err != nil {
		return why
	}
	return block.Errorf(kind, "%v. %s is partly reverted and cannot be used: %s", why, v.Name, waysOut(v, snapshots))
}

// waysOut tells how to end the unfinished revert of v. It names only snapshots that are there, by their present
// names: a restored etcd may have given them others.
func waysOut(v meta.VolumeMeta, snapshots meta.SnapshotsMeta) string {
	var ways []string
	whole := ""
	for _, way := range []struct {
		does string
		to   block.Generation
	}{{"finishes", v.Revert.To}, {"undoes", v.Revert.Kept}} {
		for _, one := range snapshots.Snapshots {
			if one.Generation == way.to && one.State == meta.SnapshotReady {
				whole = one.Geometry(v).Name
				ways = append(ways, fmt.Sprintf("`firn volume revert %s` %s it", whole, way.does))
			}
		}
	}
	if whole != "" {
		ways = append(ways, fmt.Sprintf("`firn volume clone %s NEW` gives a whole copy that needs no room", whole))
	}
	return strings.Join(append(ways,
		fmt.Sprintf("`firn volume revert --abandon %s` unlocks it as it is, half old and half new", v.Name)), "; ")
}

// lockedByReverts returns the volumes that a revert has locked, unless its job advances. In a cluster that is too old
// for jobs, nothing tells a running revert from one whose command was killed.
func (s *Server) lockedByReverts(ctx context.Context, volumes []*api.Volume) (out []health.Revert, err error) {
	for _, shown := range volumes {
		if shown.RevertingTo == "" {
			continue
		}
		id, _ := block.ParseUUID(shown.Id) // meant reports a bad one
		// The job is read first, since it outlasts the volume's mark.
		if j, _ := s.runningJob(ctx, id, api.JobRevert); j != nil && j.Waiting == "" {
			continue
		}
		v, err := s.catalog.meant(ctx, shown.Name, shown.Id)
		if errors.Is(err, block.NotFound) || err == nil && v.Revert == nil {
			continue
		}
		if err != nil {
			return nil, err
		}
		snapshots, err := meta.GetSnapshots(ctx, s.store, v.ID)
		if err != nil {
			return nil, err
		}
		out = append(out, health.Revert{Volume: v, To: shown.RevertingTo,
			Remedy: "wait if `firn job ls` lists it, or its command is still running. Otherwise " +
				waysOut(v, snapshots)})
	}
	return out, nil
}

// vacate detaches a volume whose last client has just left. The error has kind Busy if the volume is, or may
// be, in use.
func (s *Server) vacate(ctx context.Context, v meta.VolumeMeta) error {
	if err := v.CheckNotStandby(); err != nil {
		return err
	}
	owner, err := s.ownerOf(ctx, v.ID)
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
				v.Name, peers.Clients(clients), owner)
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
