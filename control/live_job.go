package control

import (
	"cmp"
	"context"
	"errors"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/job"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

const (
	// fillLimit ends a step of a live restore that waits for its store, before flattenLimit does.
	fillLimit = 45 * time.Second
	// fillRetry is the pause after a step that has failed.
	fillRetry = 2 * time.Second
	// fillReserve is the room that a step needs on the disks to begin.
	fillReserve = 32 << 20
	// fillAmple is the room with which only time limits a step, in practice.
	fillAmple = 8 << 30
)

// liveRestoreStep is the step of a live restore. It waits out every error for as long as the volume exists, since
// that depends on its backup until the job is done.
func (s *Server) liveRestoreStep(ctx context.Context, j *job.Job) (done bool, err error) {
	j.Unit = api.UnitBytes
	v, err := s.catalog.meant(ctx, j.Name, j.Volume.String())
	switch {
	case err != nil:
		return false, job.Retry(err)
	case !v.Restoring():
		j.Done = j.Total
		s.releaseSources(ctx, v)
		return true, nil
	case v.Trash != nil:
		return false, block.Errorf(block.NotFound,
			"volume %q is in the trash: its restore goes on after `firn trash restore`", v.Trash.Name)
	}
	j.Name, j.Target, j.Total = v.Name, v.Source.String(), v.Source.SizeBytes
	if j.First { // the caller wants its volume
		j.Cursor.Drained = true
		return false, nil
	}
	owner, err := s.ownerOf(ctx, v.ID)
	if err != nil {
		return false, job.Retry(err)
	}
	// Whoever has had the volume released gets it first. Drained says that the job has waited for that.
	if j.Cursor.Drained = v.Revert != nil || owner == "" && !j.Cursor.Drained; j.Cursor.Drained {
		j.Pause = gateway.GiveWayTime
		return false, nil
	}
	step, err := snapshotAPI{Server: s}.FlattenVolume(ctx,
		&api.FlattenVolumeRequest{Name: v.Name, Id: v.ID.String(), From: j.Cursor.Offset})
	switch {
	case err == nil:
		j.Cursor.Offset, j.Done = step.Next, min(step.Next, j.Total)
		j.Outcome.CopiedBytes += step.Copied
	case errors.Is(err, block.Busy), errors.Is(err, block.Fenced), errors.Is(err, block.Canceled):
		j.Pause = fillRetry / 4 // the volume moves, or a snapshot is being taken
		if j.Stalled > fillLimit {
			j.Waiting = err.Error()
		}
	default:
		j.Waiting, j.Pause = err.Error(), fillRetry
	}
	return false, nil
}

// fillHere takes one step of a live restore at this gateway. The last one makes the volume whole.
func (s *Server) fillHere(ctx context.Context, v meta.VolumeMeta, from int64) (*api.FlattenVolumeResponse, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	h, err := s.open(ctx, v.ID, gateway.Use{Background: true, Lost: func(error) { cancel() }})
	if err != nil {
		return nil, err
	}
	defer h.Release()
	most, err := s.spaceToFill(ctx, v)
	if err != nil {
		return nil, err
	}
	got, err := s.fill(ctx, v, h.Volume, from, most)
	out := &api.FlattenVolumeResponse{Size: v.Source.SizeBytes, Id: v.ID.String(), Next: got.Next,
		Copied: got.CopiedBytes}
	if err != nil || out.Next < out.Size {
		return out, err
	}
	whole := cluster.Settings{Flat: true}
	if v.QuotaBytes == 0 && v.Source.QuotaBytes != 0 {
		whole.Policy.QuotaBytes = &v.Source.QuotaBytes
	}
	client := s.catalog.client.For(v.ID)
	_, err = loop.Await(ctx, client.Loop(),
		func(done func(meta.VolumeMeta, error)) { client.StartSettings(ctx, v.ID, whole, done) }, nil)
	return out, err
}

// fill copies for about flattenTime. It goes past what the store has lost, and fails for that only at the end.
func (s *Server) fill(ctx context.Context, v meta.VolumeMeta, to *gateway.Volume,
	from, maxBytes int64) (cluster.Flattened, error) {
	copying, cancel := context.WithTimeout(ctx, fillLimit)
	defer cancel()
	client := s.catalog.client.For(v.ID)
	var lost error
	var skipped int64
	step := cluster.Flatten{From: from, End: v.Source.SizeBytes, Lasts: flattenTime, MaxBytes: maxBytes}
	step.Rewrite = func(ctx context.Context, off, n int64, done func(error)) {
		// Clients cannot write to a range while it is filled, so the store is waited for before that.
		s.sources.Prefetch(ctx, client.Loop(), &v, off, n, func(err error) {
			switch {
			case err == nil:
				to.FillAsync(ctx, off, n, done)
			case errors.Is(err, block.Corrupt):
				lost, skipped = cmp.Or(lost, errLost(v, off, n, err)), skipped+n
				done(nil)
			default:
				done(err)
			}
		})
	}
	got, err := loop.Await(ctx, client.Loop(),
		func(done func(cluster.Flattened, error)) { client.StartFlatten(copying, v.ID, step, done) }, nil)
	switch {
	case err != nil && ctx.Err() == nil && copying.Err() != nil:
		return got, block.Errorf(block.Unavailable, "%v", err)
	case err != nil:
		return got, err
	case got.Next <= from:
		return got, lost
	}
	got.CopiedBytes -= skipped
	return got, nil
}

func errLost(v meta.VolumeMeta, off, n int64, why error) error {
	return block.Errorf(block.Corrupt,
		"%s has lost data in the %d bytes at offset %d: put the object back, or write over that range, which gives it up (%v)",
		v.Source, n, off, why)
}

// spaceToFill keeps a live restore from filling the disks for everybody (O5). It returns what the next step may copy.
func (s *Server) spaceToFill(ctx context.Context, v meta.VolumeMeta) (int64, error) {
	room, err := s.capacity(ctx)
	if err != nil {
		return 0, err
	}
	cost, groups := cluster.Cost{Added: map[block.GroupID]int64{}}, v.Groups()
	for n := int64(fillAmple); ; n /= 2 {
		for _, g := range groups {
			cost.Added[g] = min(n, v.Source.SizeBytes) / int64(len(groups))
		}
		if err := room.admits(v, "the next step in the restore", cost); err == nil || n <= fillReserve {
			return n / 4, err // others write meanwhile, too
		}
	}
}
