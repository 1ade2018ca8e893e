package job

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

const (
	// reportTTL is how long a reported job may go without a report.
	reportTTL = 30 * time.Second
	// Requests that wait for the catalog to change look again after pollFirst, and then ever more rarely.
	pollFirst = 10 * time.Millisecond
	pollMost  = 200 * time.Millisecond
)

var errSilent = block.Errorf(block.Unavailable, "its command was killed, or has lost its connection to the cluster")

// Start creates a job from its id, kind, volume and cursor, and returns after the first step. The job goes on even if
// ctx ends before that. If the step fails there is no job, unless its error is marked by Retry.
func (r *Runner) Start(ctx context.Context, record meta.JobMeta) (*api.Job, error) {
	jobs, err := meta.ListJobs(ctx, r.cfg.Store)
	if err != nil {
		return nil, err
	}
	if i := slices.IndexFunc(jobs, func(j meta.JobMeta) bool { return j.ID == record.ID }); i >= 0 {
		return present(jobs[i], ""), nil // the request is a repeated one
	}
	if err := checkSpace(jobs); err != nil {
		return nil, err
	}
	// A running job is not joined: it may be one that a restored catalog has brought back.
	rivals := slices.DeleteFunc(jobs, func(j meta.JobMeta) bool { return !replaces(record, j) })
	takenOver := block.Errorf(block.Busy, "job %.8s (%s) has taken over: see `firn job ls`", record.ID, record.Kind)
	for _, j := range rivals {
		if j.Cursor.Snapshot != record.Cursor.Snapshot {
			return nil, block.Errorf(block.Busy,
				"volume %q is being reverted to %s: wait with `firn job wait %.8s`, or stop that with `firn job cancel %.8s`",
				record.Name, j.Target, j.ID, j.ID)
		}
		if j.Kind != api.JobRevert { // steps of other kinds can overlap, so these go on if the new job is refused
			continue
		}
		if _, err := r.halt(ctx, j.ID, api.JobFailed, takenOver); err != nil {
			return nil, err
		}
	}
	record.State, record.Started = api.JobRunning, time.Now().Unix()
	deadline, set := ctx.Deadline()
	if !set {
		deadline = time.Now().Add(stepLimit)
	}
	started := make(chan startResult, 1)
	if !r.spawn(record.ID, func(ctx context.Context) { r.begin(ctx, load(record), deadline, started) }) {
		return nil, block.Errorf(block.Unavailable, "gateway %q is stopping, or starts this job already", r.cfg.Gateway)
	}
	select {
	case result := <-started:
		for i := 0; i < len(rivals) && result.job != nil; i++ {
			if err := r.fail(ctx, rivals[i].ID, takenOver); err != nil {
				r.cfg.Log.Warn("cannot end a job that another has replaced", "job", rivals[i].ID, "err", err)
			}
		}
		return result.job, result.err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// replaces reports whether a new job takes the place of old. Nodes prefer the later of an offload and a recall, but
// forget which that is when they restart or the orders pause. Backups queue instead.
func replaces(j, old meta.JobMeta) bool {
	moves := func(kind string) bool { return kind == api.JobOffload || kind == api.JobRecall }
	return old.State == api.JobRunning && old.Volume == j.Volume && old.Pinned == j.Pinned &&
		(old.Kind == j.Kind && j.Kind != api.JobBackup || moves(old.Kind) && moves(j.Kind))
}

func checkSpace(jobs []meta.JobMeta) error {
	running := 0
	for _, j := range jobs {
		if j.State == api.JobRunning {
			running++
		}
	}
	if running >= meta.MaxRunningJobs {
		return block.Errorf(block.Busy, "%d jobs are running, which is the limit: see `firn job ls`", running)
	}
	return nil
}

// List returns all jobs that have a record, the oldest first.
func (r *Runner) List(ctx context.Context) (out []*api.Job, err error) {
	jobs, err := meta.ListJobs(ctx, r.cfg.Store)
	if err != nil {
		return nil, err
	}
	claims, err := meta.ListJobClaims(ctx, r.cfg.Store)
	for _, j := range jobs {
		claim, claimed := claims[j.ID]
		if j.State == api.JobRunning && !claimed && !j.Reported {
			j.LeftSeconds, j.Waiting = 0, "no gateway runs it at the moment"
		}
		out = append(out, present(j, claim.Gateway))
	}
	return out, err
}

// find returns the whole id of a job, given that or a beginning that only one job has.
func (r *Runner) find(ctx context.Context, text string) (string, error) {
	text = strings.ToLower(text)
	if _, err := block.ParseUUID(text); err == nil {
		return text, nil
	}
	jobs, err := meta.ListJobs(ctx, r.cfg.Store)
	jobs = slices.DeleteFunc(jobs, func(j meta.JobMeta) bool { return text == "" || !strings.HasPrefix(j.ID, text) })
	switch {
	case err != nil:
		return "", err
	case len(jobs) == 0:
		return "", block.Errorf(block.NotFound, "there is no job %.80q; `firn job ls --all` lists them", text)
	case len(jobs) > 1:
		return "", block.Errorf(block.Invalid, "the ids of %d jobs begin with %q: give more of it", len(jobs), text)
	}
	return jobs[0].ID, nil
}

// poll calls try until it reports success or fails, or until the time is over.
func poll(ctx context.Context, limit time.Duration, try func() (bool, error)) error {
	for next := pollFirst; ; next = min(2*next, pollMost) {
		if done, err := try(); done || err != nil || limit <= 0 {
			return err
		}
		if limit -= next; !pause(ctx, next) {
			return ctx.Err()
		}
	}
}

// Get returns a job. It gives a running one the time wait to end.
func (r *Runner) Get(ctx context.Context, id string, wait time.Duration) (*api.Job, error) {
	id, err := r.find(ctx, id)
	if err != nil {
		return nil, err
	}
	var j meta.JobMeta
	if err := poll(ctx, wait, func() (_ bool, err error) {
		j, err = meta.GetJob(ctx, r.cfg.Store, id)
		return j.State != api.JobRunning, err
	}); err != nil {
		return nil, err
	}
	claims, err := meta.ListJobClaims(ctx, r.cfg.Store)
	return present(j, claims[id].Gateway), err
}

// Cancel stops a job where it is.
func (r *Runner) Cancel(ctx context.Context, id string) (*api.Job, error) {
	id, err := r.find(ctx, id)
	if err != nil {
		return nil, err
	}
	j, err := r.halt(ctx, id, api.JobCanceled, nil)
	return present(j, ""), err
}

// Displace fails the running jobs of one kind and volume, for a caller that is about to take their steps itself.
func (r *Runner) Displace(ctx context.Context, kind string, volume block.VolumeID, why error) error {
	jobs, err := meta.ListJobs(ctx, r.cfg.Store)
	for _, j := range jobs {
		if err == nil && j.State == api.JobRunning && !j.Reported && j.Kind == kind && j.Volume == volume {
			_, err = r.halt(ctx, j.ID, api.JobFailed, why)
		}
	}
	return err
}

// halt ends a running job, and waits until its gateway has let go of it, but no longer than a dead one would take.
func (r *Runner) halt(ctx context.Context, id, state string, why error) (meta.JobMeta, error) {
	j, err := r.conclude(ctx, id, state, why)
	if err != nil || j.Reported {
		return j, err
	}
	r.interrupt(id)
	return j, poll(ctx, claimTTL, func() (bool, error) {
		claim, err := r.cfg.Store.Get(ctx, meta.JobClaimsPrefix+id)
		return !claim.Exists(), err
	})
}

// conclude ends a job in the catalog, unless it has ended.
func (r *Runner) conclude(ctx context.Context, id, state string, why error) (meta.JobMeta, error) {
	return meta.ChangeJob(ctx, r.cfg.Store, id, func(j *meta.JobMeta) bool {
		running := j.State == api.JobRunning
		if running {
			end(j, state, why)
		}
		return running
	})
}

func (r *Runner) fail(ctx context.Context, id string, why error) error {
	_, err := r.conclude(ctx, id, api.JobFailed, why)
	return err
}

// Report creates or updates the job of work that runs in a command. A job that has failed for lack of reports runs
// again, and one that was canceled stays so.
func (r *Runner) Report(ctx context.Context, report *api.Job) (*api.Job, error) {
	record, err := reported(report)
	if err != nil {
		return nil, err
	}
	store := r.cfg.Store
	was, err := meta.GetJob(ctx, store, record.ID)
	switch {
	case errors.Is(err, block.NotFound):
		return present(record, ""), r.createReported(ctx, record)
	case err == nil && !was.Reported:
		err = block.Errorf(block.Invalid, "job %s is run by the gateways, and takes no reports", was.ID)
	case err == nil && record.State == api.JobRunning:
		err = r.renewReported(ctx, record.ID)
	}
	if err != nil {
		return nil, err
	}
	now, err := meta.ChangeJob(ctx, store, record.ID, func(j *meta.JobMeta) bool {
		open := j.State == api.JobRunning || j.Error == errSilent.Error()
		if open {
			record.Started, record.Steps = j.Started, j.Steps+1
			*j = record
		}
		return open
	})
	return present(now, ""), err
}

// reported checks a report, and returns its record.
func reported(report *api.Job) (j meta.JobMeta, err error) {
	id, err := block.ParseUUID(report.Id)
	if err == nil && report.VolumeId != "" {
		j.Volume, err = block.ParseUUID(report.VolumeId)
	}
	if err != nil || report.Kind == "" {
		return j, block.Errorf(block.Invalid, "a report needs a kind, and UUIDs as the ids of its job and volume")
	}
	j.ID, j.Reported, j.State, j.Started = block.FormatUUID(id), true, api.JobRunning, time.Now().Unix()
	j.Kind, j.Name, j.Target = bounded(report.Kind), bounded(report.Volume), bounded(report.Target)
	j.Done, j.Total, j.Unit = report.Done, report.Total, bounded(cmp.Or(report.Unit, api.UnitBytes))
	j.LeftSeconds, j.Waiting = report.LeftSeconds, bounded(report.Waiting)
	switch report.State {
	case "", api.JobRunning:
	case api.JobDone, api.JobCanceled:
		end(&j, report.State, nil)
	case api.JobFailed:
		end(&j, report.State, report.Err())
	default:
		err = block.Errorf(block.Invalid, "%.80q is not the state of a job", report.State)
	}
	return j, err
}

func (r *Runner) createReported(ctx context.Context, record meta.JobMeta) error {
	jobs, err := meta.ListJobs(ctx, r.cfg.Store)
	if err = cmp.Or(err, checkSpace(jobs)); err != nil {
		return err
	}
	lease, err := r.cfg.Store.Grant(ctx, reportTTL)
	if err != nil {
		return err
	}
	return meta.CreateJob(ctx, r.cfg.Store, record, meta.JobClaim{Lease: lease})
}

// renewReported keeps the claim of a reported job alive. The lease measures the silence, so no clocks are compared.
func (r *Runner) renewReported(ctx context.Context, id string) error {
	claim, err := r.cfg.Store.Get(ctx, meta.JobClaimsPrefix+id)
	if err != nil {
		return err
	}
	if claim.Exists() {
		return r.cfg.Store.KeepAlive(ctx, claim.Lease)
	}
	lease, err := r.cfg.Store.Grant(ctx, reportTTL)
	if err == nil {
		_, err = meta.ClaimJob(ctx, r.cfg.Store, id, meta.JobClaim{Lease: lease})
	}
	return err
}
