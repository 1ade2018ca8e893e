// Package job runs long work so that it outlives the command that ordered it, and the gateway that began it.
//
// A job is a record in the catalog, and its kind is one [Step] function. The gateway that holds the job's claim takes
// steps and stores the cursor after each. The claim is bound to a lease, and when that ends, the [Runner] of another
// gateway takes over. A claim only saves work: any step may be repeated, or overlap with one of a gateway that has lost
// its lease, and a restored catalog may bring back a job that has ended.
//
// Where a gateway or node is too old for jobs, a command takes the same steps itself: see [RunHere].
package job

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/progress"
)

// Step does about a second of a job's work, and notes its cursor and progress in j.
type Step func(ctx context.Context, j *Job) (done bool, err error)

// Job is a job as its steps see it.
type Job struct {
	meta.JobMeta
	Outcome *api.JobResult

	// First is set for the step that is taken while the caller waits for the start. No step after a crash, a retry
	// or a restore of the catalog has it.
	First bool
	// Resumed is set for the first step after a takeover.
	Resumed bool
	// Stalled is how long ago the job last made progress, or this process took it.
	Stalled time.Duration
	// Pause may be set by a step, to delay the next one.
	Pause time.Duration

	// The time left is estimated from the progress since the instant since, when Done was base.
	since, moved clock.Instant
	base         int64
	measuring    bool
	// work is set while the goroutine of Long may run.
	work *longWork
}

// retryableError marks the error of a step that is worth repeating.
type retryableError struct{ error }

func (e retryableError) Unwrap() error { return e.error }

// Retry marks err as one that does not end the job, if it is of a kind that passes by itself.
func Retry(err error) error {
	if errors.Is(err, block.Unavailable) || errors.Is(err, block.Fenced) || errors.Is(err, block.Canceled) ||
		errors.Is(err, context.DeadlineExceeded) {
		return retryableError{err}
	}
	return err
}

func isRetryable(err error) bool { return errors.As(err, new(retryableError)) }

func load(record meta.JobMeta) *Job {
	j := &Job{JobMeta: record, Outcome: &api.JobResult{}}
	if (protojson.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(record.Result, j.Outcome) != nil {
		j.Outcome.Reset() // there is no result yet
	}
	return j
}

// record returns the job as the catalog keeps it.
func (j *Job) record() meta.JobMeta {
	record := j.JobMeta
	if result, err := protojson.Marshal(j.Outcome); err == nil && proto.Size(j.Outcome) > 0 {
		record.Result = result
	}
	record.Waiting, record.Error = bounded(record.Waiting), bounded(record.Error)
	return record
}

// advance takes one step, and ends the job if that was the last.
func (j *Job) advance(ctx context.Context, step Step, c clock.Clock) error {
	if j.moved == 0 {
		j.moved = c.Now()
	}
	before := j.Done
	j.Stalled, j.Pause, j.Waiting = c.Now().Sub(j.moved), 0, ""
	done, err := step(ctx, j)
	j.First, j.Resumed = false, false
	if err != nil {
		return err
	}
	j.Steps++
	now := c.Now()
	if j.Done != before {
		j.moved = now
	}
	if !j.measuring || j.Done <= j.base { // an earlier process may have done a part, and a revert trims first
		j.measuring, j.since, j.base = true, now, j.Done
	}
	j.LeftSeconds = int64(progress.Left(now.Sub(j.since), j.Done-j.base, j.Total-j.base) / time.Second)
	if done {
		end(&j.JobMeta, api.JobDone, nil)
	}
	return nil
}

// end gives a job its last state. why is the error of one that has failed.
func end(j *meta.JobMeta, state string, why error) {
	j.State, j.Ended, j.LeftSeconds, j.Waiting = state, time.Now().Unix(), 0, ""
	if why != nil {
		j.Error, j.ErrorKind = bounded(why.Error()), block.KindOf(why)
	}
}

// present converts a record to its API message. runner is the gateway that has the claim.
func present(record meta.JobMeta, runner string) *api.Job {
	out := &api.Job{Id: record.ID, Kind: record.Kind, State: record.State, Volume: record.Name, Target: record.Target,
		Gateway: record.Pinned, Done: record.Done, Total: record.Total, Unit: record.Unit,
		LeftSeconds: record.LeftSeconds, Steps: record.Steps, Waiting: record.Waiting, Error: record.Error,
		ErrorKind: uint32(record.ErrorKind), Started: record.Started, Ended: record.Ended, Result: load(record).Outcome}
	if !record.Volume.IsZero() {
		out.VolumeId = record.Volume.String()
	}
	if record.State == api.JobRunning && !record.Reported {
		out.Gateway = cmp.Or(runner, record.Pinned)
	}
	return out
}

// maxText bounds each text in a record, in bytes.
const maxText = 2048

func bounded(text string) string { return strings.ToValidUTF8(text[:min(len(text), maxText)], "") }

// pause waits for d, and reports whether ctx is still alive.
func pause(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

// RunHere takes all steps of a job in the calling process, without a record and without retries. name is as in
// api.StartJobRequest. It calls show after each step but the last, and returns the job as it last was.
func RunHere(ctx context.Context, kind, name string, step Step, show func(*api.Job)) (*api.Job, error) {
	j := load(meta.JobMeta{Kind: kind, State: api.JobRunning, Name: name})
	defer j.stopWork()
	if kind == api.JobRevert {
		j.Name, _, _ = meta.CutSnapshotName(name)
		j.Target, j.Cursor.Snapshot = name, name
	}
	for j.First = true; ; {
		err := j.advance(ctx, step, clock.System{})
		shown := present(j.record(), "")
		if err != nil || j.State != api.JobRunning {
			return shown, err
		}
		if show(shown); !pause(ctx, j.Pause) {
			return shown, block.Errorf(block.Canceled, "interrupted")
		}
	}
}
