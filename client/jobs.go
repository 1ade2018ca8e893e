package client

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/progress"
)

// Job is long work, and how far it has come.
type Job = api.Job

// StartJob starts a job of a kind such as api.JobFlatten for the volume name, which is VOLUME@SNAPSHOT for a revert.
// The job goes on without the caller. The error is ErrUnsupported if the cluster is too old for jobs.
func (c *Client) StartJob(ctx context.Context, kind, name string) (*api.Job, error) {
	return c.Jobs.StartJob(ctx, &api.StartJobRequest{Kind: kind, Name: name})
}

// RunJob is StartJob and then FollowJob.
func (c *Client) RunJob(ctx context.Context, kind, name string, show func(*api.Job)) (*api.Job, error) {
	j, err := c.StartJob(ctx, kind, name)
	if err != nil {
		return nil, err
	}
	last, err := c.FollowJob(ctx, j.Id, show)
	return cmp.Or(last, j), err
}

// followEvery is how often FollowJob asks for a job.
const followEvery = 500 * time.Millisecond

// FollowJob waits until a job has ended, and returns it. The error is the job's own if it has failed or was canceled.
// After any other error, the job is as it was last seen, or nil, and goes on.
//
// show, if not nil, gets the running job about once a second. Gateways may be away for Config.Timeout.
func (c *Client) FollowJob(ctx context.Context, id string, show func(*api.Job)) (*api.Job, error) {
	var last *api.Job
	tick := time.NewTicker(followEvery)
	defer tick.Stop()
	for heard := (clock.System{}).Now(); ; {
		j, err := c.Jobs.GetJob(ctx, &api.GetJobRequest{Id: id, Wait: true})
		switch now := (clock.System{}).Now(); {
		case err == nil && j.State != api.JobRunning:
			return j, j.Err()
		case err == nil:
			if last, id, heard = j, j.Id, now; show != nil {
				show(j)
			}
		case !errors.Is(err, block.Unavailable) || now.Sub(heard) >= c.Timeout():
			return last, err
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return last, block.Errorf(block.Canceled, "interrupted")
		}
	}
}

// A JobReport reports every reportEvery, and gives each report as long.
const reportEvery = 2 * time.Second

// JobReport shows work that runs in the caller as a job. Reports that fail are dropped, so the work does not depend
// on them. It is safe for concurrent use.
type JobReport struct {
	client    *Client
	stopWork  context.CancelFunc
	ended     chan struct{}
	reporting sync.WaitGroup

	mu    sync.Mutex
	job   *api.Job
	since clock.Instant // of the first call of Progress, when Done was base
	base  int64
}

// ReportJob reports work in the background until End is called. Of j, it uses Kind, Volume, VolumeId, Target and Unit.
// The work must use the returned context, which ends when somebody cancels the job.
func (c *Client) ReportJob(ctx context.Context, j *api.Job) (context.Context, *JobReport) {
	r := &JobReport{client: c, job: proto.CloneOf(j), ended: make(chan struct{})}
	r.job.Id, r.job.State = block.FormatUUID(block.NewUUID()), api.JobRunning
	ctx, r.stopWork = context.WithCancel(ctx)
	r.reporting.Go(func() {
		tick := time.NewTicker(reportEvery)
		defer tick.Stop()
		for ended := false; !errors.Is(r.send(ctx), block.Unsupported) && !ended; {
			select {
			case <-tick.C:
			case <-r.ended:
				ended = true
			}
		}
	})
	return ctx, r
}

func (r *JobReport) send(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), reportEvery)
	defer cancel()
	r.mu.Lock()
	report := proto.CloneOf(r.job)
	r.mu.Unlock()
	now, err := r.client.Jobs.ReportJob(ctx, report)
	if now.GetState() == api.JobCanceled {
		r.stopWork()
	}
	return err
}

// SetVolume names a volume that was unknown at the start.
func (r *JobReport) SetVolume(name, id string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.job.Volume, r.job.VolumeId = name, id
}

// Progress notes how far the work has come. total is 0 if it is unknown. It does not block.
func (r *JobReport) Progress(done, total int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	now := clock.System{}.Now()
	if r.since == 0 || done < r.job.Done {
		r.since, r.base = now, done
	}
	r.job.Done, r.job.Total = done, total
	r.job.LeftSeconds = int64(progress.Left(now.Sub(r.since), done-r.base, total-r.base) / time.Second)
}

// End sends the result of the work, and ends its context. Call it once.
func (r *JobReport) End(err error) {
	r.mu.Lock()
	switch {
	case err == nil:
		r.job.State = api.JobDone
	case errors.Is(err, block.Canceled) || errors.Is(err, context.Canceled):
		r.job.State = api.JobCanceled
	default:
		r.job.State, r.job.ErrorKind = api.JobFailed, uint32(block.KindOf(err))
		r.job.Error = strings.ToValidUTF8(err.Error(), "")
	}
	r.mu.Unlock()
	close(r.ended)
	r.reporting.Wait()
	r.stopWork()
}
