package job

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// Calls are the stepwise calls of the API that jobs are made of. A gateway makes them to itself.
type Calls struct {
	Revert  func(context.Context, *api.RevertVolumeRequest) (*api.RevertVolumeResponse, error)
	Flatten func(context.Context, *api.FlattenVolumeRequest) (*api.FlattenVolumeResponse, error)
	Offload func(context.Context, *api.TierRequest) (*api.TierResponse, error)
	Recall  func(context.Context, *api.TierRequest) (*api.TierResponse, error)
	Warm    func(context.Context, *api.WarmCacheRequest) (*api.WarmCacheResponse, error)
	Show    func(context.Context, *api.ShowVolumeRequest) (*api.Volume, error)
	// Volume reads the catalog, to find out what a step has done whose outcome is lost. It is nil for RunHere.
	Volume func(context.Context, block.VolumeID) (meta.VolumeMeta, error)
}

// Kinds returns the step of each kind.
func (c Calls) Kinds() map[string]Step {
	return map[string]Step{
		api.JobRevert:  c.revert,
		api.JobFlatten: c.flatten,
		api.JobOffload: func(ctx context.Context, j *Job) (bool, error) { return move(ctx, j, c.Offload, "become cold") },
		api.JobRecall:  func(ctx context.Context, j *Job) (bool, error) { return move(ctx, j, c.Recall, "come back") },
		api.JobWarm:    c.warm,
	}
}

// id returns the volume's UUID, so that a rename changes nothing (O4). For RunHere, a response must tell it.
func (j *Job) id() string {
	if j.Volume.IsZero() {
		return ""
	}
	return j.Volume.String()
}

// learn notes the UUID in a response. Older gateways send none.
func (j *Job) learn(id string) {
	if uuid, err := block.ParseUUID(id); err == nil && j.Volume.IsZero() {
		j.Volume = uuid
	}
}

// retry is Retry, except that an error of the first step refuses the job.
func (j *Job) retry(err error) error {
	if j.First {
		return err
	}
	return Retry(err)
}

// revert only marks the volume in its first step. All others continue what the mark shows, and never begin a revert
// (S13): the job may have ended long ago, and come back with a restored catalog.
func (c Calls) revert(ctx context.Context, j *Job) (bool, error) {
	j.Unit = api.UnitBytes
	if !j.First && c.Volume != nil {
		v, err := c.Volume(ctx, j.Volume)
		switch {
		case err != nil:
			return false, Retry(err)
		case v.Revert != nil && v.Revert.To != j.Cursor.Generation:
			return false, block.Errorf(block.Busy, "volume %q is being reverted to another snapshot, %s", v.Name,
				v.Revert.ToName)
		case v.Revert != nil:
		case j.Outcome.Kept == "":
			return false, block.Errorf(block.Unavailable,
				"the revert of volume %q was interrupted as it began: repeat the command", v.Name)
		case v.LastRevert == nil || v.LastRevert.To != j.Cursor.Generation ||
			!strings.HasSuffix(j.Outcome.Kept, "@"+v.LastRevert.KeptName):
			return false, block.Errorf(block.Busy,
				"this revert of volume %q was undone, abandoned or followed by another: see `firn snapshot ls %s`",
				v.Name, v.Name)
		default:
			j.Done = j.Total
			return true, nil
		}
	}
	request := &api.RevertVolumeRequest{Name: j.Cursor.Snapshot, Continues: !j.First,
		MarkOnly: j.First && c.Volume != nil}
	var step *api.RevertVolumeResponse
	var err error
	_ = poll(ctx, claimTTL, func() (bool, error) { // an interrupted step may still have the volume
		if step, err = c.Revert(ctx, request); !request.MarkOnly || !errors.Is(err, block.Busy) {
			return true, nil
		}
		v, unknown := c.Volume(ctx, j.Volume)
		return v.Revert == nil, unknown
	})
	if errors.Is(err, block.Busy) && !j.First {
		return false, retryableError{err}
	}
	if err != nil {
		return false, Retry(err) // even a first step may have locked the volume
	}
	j.Cursor.Snapshot = cmp.Or(step.To, j.Cursor.Snapshot)
	j.Name, _, _ = meta.CutSnapshotName(step.Kept) // it may have been renamed
	if _, snapshot, named := meta.CutSnapshotName(j.Target); named {
		j.Target = j.Name + "@" + snapshot
	}
	j.Outcome.Kept, j.Outcome.CopiedBytes = step.Kept, j.Outcome.CopiedBytes+step.Copied
	j.Done, j.Total = step.Next, step.Size
	return step.Next >= step.Size, nil
}

func (c Calls) flatten(ctx context.Context, j *Job) (bool, error) {
	j.Unit = api.UnitBytes
	if !j.First && c.Volume != nil {
		if v, err := c.Volume(ctx, j.Volume); err != nil {
			return false, Retry(err)
		} else if v.Parent == nil {
			j.Done = j.Total
			return true, nil
		}
	}
	step, err := c.Flatten(ctx, &api.FlattenVolumeRequest{Name: j.Name, Id: j.id(), From: j.Cursor.Offset})
	if err != nil {
		return false, j.retry(err)
	}
	j.learn(step.Id)
	j.Cursor.Offset, j.Done, j.Total = step.Next, step.Next, step.Size
	j.Outcome.CopiedBytes += step.Copied
	j.Outcome.Removed = append(j.Outcome.Removed, step.Removed...)
	return step.Next >= step.Size, nil
}

// warm counts in Done the data that it has read. It begins again after a takeover, since the gateway may have lost its
// cache.
func (c Calls) warm(ctx context.Context, j *Job) (bool, error) {
	if j.Unit = api.UnitBytes; j.Resumed {
		j.Cursor, j.Done = meta.JobCursor{}, 0
	}
	name := cmp.Or(j.id(), j.Name)
	if j.Total == 0 { // without it, only the time left is unknown
		if v, err := c.Show(ctx, &api.ShowVolumeRequest{Name: name}); err == nil && v.UsedBytes != nil {
			j.Total = *v.UsedBytes + v.GetColdBytes()
		}
	}
	step, err := c.Warm(ctx,
		&api.WarmCacheRequest{Volume: name, From: j.Cursor.Offset, MostBytes: j.Cursor.FreeSpace - j.Done})
	if err != nil {
		return false, j.retry(err)
	}
	j.learn(step.Id)
	j.Cursor.Offset, j.Cursor.FreeSpace, j.Done = step.Next, step.RoomBytes, j.Done+step.WarmedBytes
	if j.Total > 0 {
		j.Total = max(j.Done, min(j.Total, step.RoomBytes))
	}
	j.Outcome.Complete = step.Next >= step.SizeBytes
	return j.Outcome.Complete || j.Done >= step.RoomBytes, nil
}

const (
	// requestPause is the interval at which an order is sent to the nodes. It must be shorter than
	// wire.TierRequestTime.
	requestPause = time.Second
	// stallLimit is how long a job may go without progress before a reported problem fails it.
	stallLimit = 30 * time.Second
)

// move sends the order to offload or recall a volume. It is done after two responses in a row report no chunks left.
// One is not enough, because the volume's usage in it may be stale.
func move(ctx context.Context, j *Job, send func(context.Context, *api.TierRequest) (*api.TierResponse, error),
	goal string) (bool, error) {
	j.Unit, j.Cursor.RequestID = api.UnitChunks, cmp.Or(j.Cursor.RequestID, block.Nonce(rand.Uint64()))
	step, why := send(ctx, &api.TierRequest{Volume: j.Name, VolumeId: j.id(), Order: uint64(j.Cursor.RequestID)})
	if why != nil && (j.First || !errors.Is(why, block.Unavailable)) {
		return false, why
	}
	drained := j.Cursor.Drained
	j.Cursor.Drained = false
	if why == nil {
		for _, v := range step.Volumes {
			if j.learn(v.Id); v.Id != j.id() { // an older gateway goes by the name
				return false, block.Errorf(block.Busy, "the name %s now belongs to another volume: try again", j.Name)
			}
		}
		switch left := int64(step.GetLeftChunks()); {
		case step.LeftChunks == nil:
			why = block.Errorf(block.Unavailable,
				"a group of volume %s has no leader that answers; `firn health` tells more", j.Name)
		case left == 0:
			if j.Cursor.Drained = true; drained {
				j.Done, j.Outcome.Volumes = j.Total, append(step.Volumes, step.Parents...)
			}
			return drained, nil
		case j.Total == 0:
			j.Total = left
		case j.Total-left > j.Done:
			j.Done, j.Stalled = j.Total-left, 0
		}
		if len(step.Problems) > 0 {
			why = block.Errorf(block.Unavailable, "%s", step.Problems[0].What)
		}
	}
	if j.Pause = requestPause; why == nil {
		return false, nil
	}
	if j.Stalled >= stallLimit {
		return false, block.Errorf(block.KindOf(why), "%s does not %s: %v", j.Name, goal, why)
	}
	j.Waiting = why.Error()
	return false, nil
}
