// Package await waits for long work of a cluster, and reports its progress.
package await

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/progress"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

// Subject returns what a job works on.
func Subject(j *api.Job) string {
	if j.Volume != "" && j.Target != "" && j.Kind != api.JobRevert {
		return j.Volume + ", " + j.Target
	}
	return cmp.Or(j.Target, j.Volume)
}

// Progress says how far a job is. It is empty if that is unknown.
func Progress(j *api.Job) string {
	switch {
	case j.Unit != api.UnitBytes && j.Total == 0, j.Done == 0 && j.Total == 0:
		return ""
	case j.Unit == api.UnitReplicas:
		return fmt.Sprintf("%d of %d %s (%d%%)", j.Done, j.Total, textfmt.Plural(int(j.Total), "replica"),
			100*j.Done/j.Total)
	case j.Unit != api.UnitBytes:
		return fmt.Sprintf("%d of %d %s", j.Done, j.Total, j.Unit)
	case j.Total == 0:
		return units.FormatSize(j.Done)
	}
	return units.FormatSize(j.Done) + " of " + units.FormatSize(j.Total)
}

// Left returns the time that a job still needs. It is empty if that is unknown.
func Left(j *api.Job) string {
	if j.LeftSeconds == 0 {
		return ""
	}
	return (time.Duration(j.LeftSeconds) * time.Second).String()
}

// ShowJob returns a function that shows the progress of a job.
func ShowJob(r progress.Reporter) func(*api.Job) {
	var waits waitNotice
	return func(j *api.Job) {
		waits.show(r, j.Waiting)
		line := Subject(j) + ": " + cmp.Or(Progress(j), "begins")
		if left := Left(j); left != "" {
			line += ", about " + left + " left"
		}
		r.Progress(line)
	}
}

// Job follows the command's own job until it takes no step within --timeout, and cancels it at Ctrl-C.
func Job(ctx context.Context, c *client.Client, r progress.Reporter, id string, j *api.Job) (*api.Job, error) {
	following, giveUp := context.WithCancel(ctx)
	defer giveUp()
	show, stall := ShowJob(r), time.AfterFunc(c.Timeout(), giveUp)
	defer stall.Stop()
	last, err := c.FollowJob(following, id, func(now *api.Job) {
		if now.Steps != j.GetSteps() {
			stall.Reset(c.Timeout())
		}
		j = now
		show(j)
	})
	switch j = cmp.Or(last, j); {
	case last != nil && last.State != api.JobRunning:
		return j, err
	case errors.Is(err, block.NotFound):
		return j, block.Errorf(block.Unavailable,
			"the record of job %.8s is gone, as after a restore of etcd, so its outcome is unknown", id)
	case daemon.Terminated(ctx):
		return j, ErrTerminated
	case ctx.Err() == nil:
		return j, block.Errorf(block.Unavailable, "the job goes on, but has not advanced in time (%s): see `firn job ls`",
			cmp.Or(j.Waiting, "no answer"))
	}
	stopping, cancel := context.WithTimeout(context.WithoutCancel(ctx), cancelLimit)
	defer cancel()
	last, err = c.Jobs.CancelJob(stopping, &api.CancelJobRequest{Id: id})
	if err != nil && j != nil {
		r.Warn(fmt.Sprintf("job %.8s may go on: stop it with `firn job cancel %.8s` (%v)", id, id, err))
	}
	if last.GetState() == api.JobDone {
		return last, nil
	}
	return cmp.Or(last, j), block.Errorf(block.Canceled, "interrupted")
}

// ErrTerminated means that SIGTERM has ended the waiting, but not the job.
var ErrTerminated = block.Errorf(block.Canceled, "terminated; a job that has begun goes on: see `firn job ls`")

// cancelLimit is how long an interrupted command tries to stop its job.
const cancelLimit = 6 * time.Second

// waitNotice prints why work is waiting, once at the start of each wait. The reason is not part of the progress
// line: it may be longer than a line of the terminal, and then could not be updated in place.
type waitNotice struct{ shown bool }

func (h *waitNotice) show(r progress.Reporter, why string) {
	if why != "" && !h.shown {
		r.Notice("waiting: " + why)
	}
	h.shown = why != ""
}
