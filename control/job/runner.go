package job

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"sync"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

const (
	// claimTTL is how long a job waits for a gateway that has died. By then its volumes are free, too.
	claimTTL = meta.OwnerTTL + 2*time.Second
	// stepLimit is the timeout of a step, and storeLimit that of a call to the catalog.
	stepLimit  = 2 * time.Minute
	storeLimit = 5 * time.Second
	// A step that fails for a passing reason is repeated after retryPause. The job fails once no step has succeeded
	// for retryLimit, or its only gateway has been away for as long.
	retryPause = time.Second
	retryLimit = time.Hour
	// The catalog is scanned after each change of a job, but at most once in scanPause, and at least once in scanEvery.
	scanPause = 100 * time.Millisecond
	scanEvery = 15 * time.Second
)

// Config describes the gateway that runs jobs.
type Config struct {
	Log     *slog.Logger
	Gateway string
	Store   meta.Store
	Clock   clock.Clock
	// Kinds has the step of each kind. Jobs of other kinds are left to newer gateways.
	Kinds map[string]Step
}

// Runner runs one gateway's share of the cluster's jobs. It is safe for concurrent use.
type Runner struct {
	cfg     Config
	life    context.Context
	stop    context.CancelFunc
	changed chan struct{}
	workers sync.WaitGroup
	// absent says since when the gateway of a pinned job has not claimed it. Only scan uses it.
	absent map[string]clock.Instant

	mu   sync.Mutex
	runs map[string]context.CancelFunc // by the id of the job
}

// NewRunner returns a runner that takes over no jobs until Run is called.
func NewRunner(cfg Config) *Runner {
	r := &Runner{cfg: cfg, changed: make(chan struct{}, 1), runs: map[string]context.CancelFunc{}}
	r.life, r.stop = context.WithCancel(context.Background())
	return r
}

// Wake tells the runner that a key below meta.JobKeysPrefix has changed. It does not block.
func (r *Runner) Wake() {
	select {
	case r.changed <- struct{}{}:
	default:
	}
}

// Run takes over jobs that nobody runs, until ctx ends. It then leaves its jobs to other gateways, and returns when
// their steps have ended.
func (r *Runner) Run(ctx context.Context) {
	for pause(ctx, scanPause) {
		next := scanEvery
		if err := r.scan(ctx); err != nil && ctx.Err() == nil {
			r.cfg.Log.Debug("cannot look for jobs; trying again", "err", err)
			next = retryPause
		}
		select {
		case <-r.changed:
		case <-time.After(next):
		case <-ctx.Done():
		}
	}
	r.mu.Lock()
	r.stop()
	r.mu.Unlock()
	r.workers.Wait()
}

// scan interrupts the steps of jobs that were canceled, and sees to the running jobs that have no claim.
func (r *Runner) scan(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, storeLimit)
	defer cancel()
	jobs, err := meta.ListJobs(ctx, r.cfg.Store)
	if err != nil || len(jobs) == 0 {
		return err
	}
	claims, err := meta.ListJobClaims(ctx, r.cfg.Store)
	if err != nil {
		return err
	}
	now, absent, ended := r.cfg.Clock.Now(), map[string]clock.Instant{}, 0
	for _, j := range jobs {
		_, claimed := claims[j.ID]
		switch {
		case j.State != api.JobRunning:
			ended++
			r.interrupt(j.ID)
		case claimed:
		case j.Reported:
			err = cmp.Or(err, r.fail(ctx, j.ID, errSilent))
		case j.Pinned != "" && j.Pinned != r.cfg.Gateway:
			if absent[j.ID] = cmp.Or(r.absent[j.ID], now); now.Sub(absent[j.ID]) >= retryLimit {
				err = cmp.Or(err, r.fail(ctx, j.ID, block.Errorf(block.Unavailable, "gateway %q is gone", j.Pinned)))
			}
		case r.cfg.Kinds[j.Kind] != nil:
			r.spawn(j.ID, func(ctx context.Context) { r.resume(ctx, j.ID) })
		}
	}
	if r.absent = absent; ended > meta.MaxEndedJobs {
		err = cmp.Or(err, meta.PruneJobs(ctx, r.cfg.Store))
	}
	return err
}

// spawn runs work for a job, unless this gateway is stopping or works on that job already.
func (r *Runner) spawn(id string, work func(context.Context)) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.runs[id] != nil || r.life.Err() != nil {
		return false
	}
	ctx, cancel := context.WithCancel(r.life)
	r.runs[id] = cancel
	r.workers.Go(func() {
		work(ctx)
		cancel()
		r.mu.Lock()
		delete(r.runs, id)
		r.mu.Unlock()
		r.Wake()
	})
	return true
}

func (r *Runner) interrupt(id string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if cancel := r.runs[id]; cancel != nil {
		cancel()
	}
}

// withClaim calls work with a claim whose lease is kept alive. The context of work ends if the lease does.
func (r *Runner) withClaim(ctx context.Context, work func(context.Context, meta.JobClaim) error) error {
	granting, cancel := context.WithTimeout(ctx, storeLimit)
	lease, err := r.cfg.Store.Grant(granting, claimTTL)
	if cancel(); err != nil {
		return err
	}
	held, lose := context.WithCancel(ctx)
	var renewing sync.WaitGroup
	renewing.Go(func() {
		defer lose()
		for pause(held, claimTTL/5) {
			if errors.Is(r.cfg.Store.KeepAlive(held, lease), block.NotFound) {
				return
			}
		}
	})
	err = work(held, meta.JobClaim{Gateway: r.cfg.Gateway, Nonce: block.Nonce(rand.Uint64()), Lease: lease})
	lose()
	renewing.Wait()
	revoking, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second)
	defer cancel()
	_ = r.cfg.Store.Revoke(revoking, lease) // otherwise it expires
	return err
}

// resume takes over a job, unless another gateway is faster.
func (r *Runner) resume(ctx context.Context, id string) {
	err := r.withClaim(ctx, func(ctx context.Context, claim meta.JobClaim) error {
		record, err := meta.ClaimJob(ctx, r.cfg.Store, id, claim)
		if err != nil || record.State != api.JobRunning {
			return err
		}
		r.cfg.Log.Info("taking over a job", "job", id, "kind", record.Kind, "volume", record.Name)
		j := load(record)
		defer j.stopWork()
		j.Resumed = true
		r.drive(ctx, j, claim)
		return nil
	})
	if err != nil {
		pause(ctx, retryPause)
	}
}

// drive takes the steps of a job until it has ended, or is no longer this gateway's.
func (r *Runner) drive(ctx context.Context, j *Job, claim meta.JobClaim) {
	succeeded := r.cfg.Clock.Now()
	for j.State == api.JobRunning && pause(ctx, j.Pause) {
		stepping, cancel := context.WithTimeout(ctx, stepLimit)
		err := j.advance(stepping, r.cfg.Kinds[j.Kind], r.cfg.Clock)
		cancel()
		switch now := r.cfg.Clock.Now(); {
		case ctx.Err() != nil:
			return
		case err == nil:
			succeeded = now
		case isRetryable(err) && now.Sub(succeeded) < retryLimit:
			j.Waiting, j.Pause = err.Error(), retryPause
		default:
			r.cfg.Log.Warn("a job has failed", "job", j.ID, "kind", j.Kind, "volume", j.Name, "err", err)
			end(&j.JobMeta, api.JobFailed, err)
		}
		if r.save(ctx, j, claim) != nil {
			return
		}
	}
}

// save stores a job. After an error, the gateway that claims the job next repeats the step.
func (r *Runner) save(ctx context.Context, j *Job, claim meta.JobClaim) error {
	ctx, cancel := context.WithTimeout(ctx, storeLimit)
	defer cancel()
	if j.Routine && j.State == api.JobDone {
		return meta.RemoveJob(ctx, r.cfg.Store, j.ID)
	}
	return meta.SaveJob(ctx, r.cfg.Store, j.record(), claim)
}

// begin creates a job and takes its first step within the deadline. It sends one result to started, and then goes on
// with the job.
func (r *Runner) begin(ctx context.Context, j *Job, deadline time.Time, started chan<- startResult) {
	err := r.withClaim(ctx, func(ctx context.Context, claim meta.JobClaim) error {
		first, cancel := context.WithDeadline(ctx, deadline)
		defer cancel()
		if err := meta.CreateJob(first, r.cfg.Store, j.record(), claim); err != nil {
			return err
		}
		defer j.stopWork()
		j.First = true
		err := j.advance(first, r.cfg.Kinds[j.Kind], r.cfg.Clock)
		switch {
		case ctx.Err() != nil:
			return block.Errorf(block.Unavailable, "job %.8s was interrupted: see `firn job ls --all`", j.ID)
		case err == nil:
			if err := r.save(ctx, j, claim); err != nil {
				return err
			}
		case !isRetryable(err):
			removing, cancel := context.WithTimeout(ctx, storeLimit)
			defer cancel()
			if failed := meta.RemoveJob(removing, r.cfg.Store, j.ID); failed != nil {
				r.cfg.Log.Warn("cannot remove a refused job; it will run again", "job", j.ID, "err", failed)
			}
			return err
		}
		started <- startResult{present(j.record(), r.cfg.Gateway), err}
		r.drive(ctx, j, claim)
		return nil
	})
	if err != nil {
		started <- startResult{err: err}
	}
}

type startResult struct {
	job *api.Job
	err error
}
