package image

import (
	"context"
	"fmt"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
	"firn.io/firn/internal/units"
)

// Track runs work as a job that the cluster lists, and can cancel. The Meter of the Remote that work gets reports to
// that job. Without a client, or with a cluster that is too old for jobs, Track only runs work.
func (r Remote) Track(ctx context.Context, job *api.Job, work func(context.Context, Remote) error) error {
	if r.Client == nil || r.JobProgress != nil {
		return work(ctx, r)
	}
	job.Unit, job.Target = api.UnitBytes, strings.ToValidUTF8(job.Target, "?") // a file may have any name
	working, report := r.Client.ReportJob(ctx, job)
	r.job = report
	err := work(working, r)
	if err != nil && working.Err() != nil && ctx.Err() == nil {
		err = block.Errorf(block.Canceled, "`firn job cancel` has stopped the %s: %v", job.Kind, err)
	}
	report.End(err)
	return err
}

// progressEvery limits how often a terminal shows progress.
const progressEvery = 200 * time.Millisecond

// Meter returns a function that shows how many bytes have been read (done) out of the total (all).
func (r Remote) Meter(name string) func(done, all int64) {
	if r.JobProgress != nil {
		return r.JobProgress
	}
	begun, shown := time.Now(), time.Time{}
	return func(done, all int64) {
		if r.job != nil {
			r.job.Progress(done, all)
		}
		if now := time.Now(); now.Sub(shown) >= progressEvery {
			shown = now
			r.Progress(fmt.Sprintf("%s: %s of %s read, about %v left", name, units.FormatSize(done),
				units.FormatSize(all), progress.Left(now.Sub(begun), done, all)))
		}
	}
}
