package await

import (
	"context"
	"time"

	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
)

// lastBackups is how many backups a demotion makes before it gives up on a volume that keeps changing.
const lastBackups = 3

// copyPause lies between the calls during a copy. It is long enough for another gateway to attach the standby.
const copyPause = 400 * time.Millisecond

// Standby repeats a call about the standby with that name until it is done.
func Standby[Q any](ctx context.Context, r progress.Reporter, name string,
	send func(context.Context, Q, ...grpc.CallOption) (*api.StandbyStep, error), request Q) (*api.StandbyStep, error) {
	var since time.Time
	var base int64
	for what := "working on " + name; ; {
		step, err := progress.Call(ctx, r, what, send, request)
		if err != nil || step.Done {
			return step, err
		}
		s := step.GetStandby()
		if s.GetTotalBytes() == 0 {
			continue
		}
		if since.IsZero() || s.DoneBytes < base {
			since, base = time.Now(), s.DoneBytes
		}
		what = name + ": " + Progress(&api.Job{Unit: api.UnitBytes, Done: s.DoneBytes, Total: s.TotalBytes})
		if left := progress.Left(time.Since(since), s.DoneBytes-base, s.TotalBytes-base); left > 0 {
			what += ", about " + left.String() + " left"
		}
		select {
		case <-time.After(copyPause):
		case <-ctx.Done(): // the next call says so
		}
	}
}

// Follow makes a standby and, if wait is set, returns when it holds the newest backup.
func Follow(ctx context.Context, c *client.Client, r progress.Reporter, request *api.FollowRequest,
	wait bool) (*api.StandbyStep, error) {
	made, err := Standby(ctx, r, request.Source, c.Standbys.Follow, request)
	if made.GetKept() != "" {
		r.Warn("what only this site had is kept as the snapshot " + made.Kept)
	}
	if err != nil || !wait {
		return made, err
	}
	step, err := Standby(ctx, r, made.Volume, c.Standbys.CatchUp, &api.CatchUpRequest{VolumeId: made.VolumeId})
	if err != nil {
		return nil, block.Wrap(block.KindOf(err), err, "standby %s has not caught up, and keeps trying", made.Volume)
	}
	if step.Kept = made.Kept; step.Standby.GetProblem() != "" {
		r.Warn(step.Standby.Problem)
	}
	return step, nil
}

// Demote has the cluster make a last backup of v if that needs one, and turns v into a standby. store may be empty.
func Demote(ctx context.Context, c *client.Client, r progress.Reporter, v *api.Volume,
	store string) (*api.StandbyStep, error) {
	for made := 0; ; made++ {
		step, err := progress.Call(ctx, r, "demoting "+v.Name, c.Standbys.Demote,
			&api.DemoteRequest{VolumeId: v.Id, Store: store})
		switch store := step.GetStandby().GetStore(); {
		case err != nil || step.Done:
			return step, err
		case made == lastBackups:
			return nil, block.Errorf(block.Busy,
				"volume %q is written again after each backup: stop its clients, and repeat the command", v.Name)
		case v.BackupPolicy.GetStore() != store:
			return nil, block.Errorf(block.Invalid,
				"volume %q needs a last backup, and has no policy for store %s: run `firn backup %[1]s %[2]s`, and repeat the command",
				v.Name, store)
		}
		_, err = c.RunJob(ctx, api.JobBackup, v.Id, ShowJob(r))
		if r.Progress(""); err != nil {
			return nil, block.Wrap(block.KindOf(err), err, "volume %q stays writable, since its last backup failed",
				v.Name)
		}
	}
}
