package control

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/job"
	"firn.io/firn/control/permit"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/feature"
)

// jobsAPI implements the API for jobs.
type jobsAPI struct {
	api.UnimplementedJobsServer
	*Server
}

// jobWait is how long GetJob waits for a job to end.
const jobWait = time.Second

func (s *Server) newJobRunner() *job.Runner {
	return job.NewRunner(job.Config{Log: s.log, Gateway: s.id, Store: s.store, Clock: clock.System{},
		Kinds: s.jobKinds()})
}

func (s *Server) jobKinds() map[string]job.Step {
	admin, snapshots := adminAPI{Server: s}, snapshotAPI{Server: s}
	calls := job.Calls{Revert: snapshots.revertStep, Flatten: snapshots.FlattenVolume, Offload: admin.Tier,
		Recall: admin.Recall, Warm: admin.WarmCache, Show: admin.ShowVolume,
		Volume: func(ctx context.Context, id block.VolumeID) (meta.VolumeMeta, error) {
			return s.catalog.meant(ctx, id.String(), id.String())
		}}
	kinds := calls.Kinds()
	maps.Copy(kinds, s.policies.Kinds())
	kinds[api.JobLiveRestore] = s.liveRestoreStep
	kinds[api.JobSchedule] = s.scheduleStep
	kinds[api.JobFlatten] = s.outlastingBackups(kinds[api.JobFlatten])
	return kinds
}

// runJobs runs this gateway's share of the jobs until ctx ends.
func (s *Server) runJobs(ctx context.Context) {
	stop := s.store.Watch(s.catalog.loop, meta.JobKeysPrefix, func(meta.Notice) { s.jobs.Wake() })
	s.jobs.Run(ctx)
	s.catalog.loop.Call(stop)
}

// StartJob implements api.JobsServer.
func (a jobsAPI) StartJob(ctx context.Context, r *api.StartJobRequest) (*api.Job, error) {
	id := block.NewUUID()
	if r.Id != "" {
		var err error
		if id, err = block.ParseUUID(r.Id); err != nil {
			return nil, block.Wrap(block.Invalid, err, "id of the job")
		}
	}
	if err := meta.Require(ctx, a.store, feature.Jobs); err != nil {
		return nil, err
	}
	record, err := a.planJob(ctx, r.Kind, r.Name)
	if err != nil {
		return nil, err
	}
	record.ID, record.Kind = block.FormatUUID(id), cmp.Or(record.Kind, r.Kind)
	return a.jobs.Start(ctx, record)
}

// planJob resolves the name in a request. From here on, a job goes by UUIDs (O4).
func (s *Server) planJob(ctx context.Context, kind, name string) (meta.JobMeta, error) {
	switch kind {
	case api.JobRevert:
		v, to, err := s.revertTarget(ctx, name)
		if name == (namedSnapshot{v, to}).byID() {
			name = v.Name + "@" + to.Name
		}
		return meta.JobMeta{Volume: v.ID, Name: v.Name, Target: name,
			Cursor: meta.JobCursor{Snapshot: namedSnapshot{v, to}.byID(), Generation: to.Generation}}, err
	case api.JobFlatten:
		v, err := s.catalog.find(ctx, name)
		if v.Restoring() {
			return meta.JobMeta{Kind: api.JobLiveRestore, Volume: v.ID, Name: v.Name}, err
		}
		return meta.JobMeta{Volume: v.ID, Name: v.Name}, err
	case api.JobOffload, api.JobRecall:
		volumes, err := adminAPI{Server: s}.moved(ctx, &api.TierRequest{Volume: name}, kind == api.JobRecall)
		if err != nil {
			return meta.JobMeta{}, err
		}
		return meta.JobMeta{Volume: volumes[0].ID, Name: volumes[0].Name}, nil
	case api.JobBackup:
		v, err := s.catalog.find(ctx, name)
		if err != nil {
			return meta.JobMeta{}, err
		}
		return s.policies.Plan(ctx, v)
	case api.JobWarm:
		if _, err := s.cacheNeeded(); err != nil {
			return meta.JobMeta{}, err
		}
		g, err := s.gateway.Find(ctx, name)
		return meta.JobMeta{Volume: g.ID, Name: name, Pinned: s.id}, err
	}
	return meta.JobMeta{}, block.Errorf(block.Invalid,
		"a job of kind %.80q cannot be started: use backup, revert, flatten, offload, recall or warm", kind)
}

// namingJob replaces an error of kind Busy if a job keeps the volume attached. Detaching would not help, since the
// job's next step attaches it again.
func (s *Server) namingJob(ctx context.Context, v meta.VolumeMeta, err error) error {
	if !errors.Is(err, block.Busy) {
		return err
	}
	j, _ := s.runningJob(ctx, v.ID, api.JobRevert, api.JobFlatten, api.JobWarm)
	if j == nil { // also if the catalog does not answer
		return err
	}
	return block.Errorf(block.Busy,
		"volume %q is in use by a %s job: wait with `firn job wait %.8s`, or stop it with `firn job cancel %.8s`",
		v.Name, j.Kind, j.ID, j.ID)
}

// runningJob returns a volume's running job of one of these kinds, or nil.
func (s *Server) runningJob(ctx context.Context, volume block.VolumeID, kinds ...string) (*meta.JobMeta, error) {
	jobs, err := meta.ListJobs(ctx, s.store)
	for _, j := range jobs {
		if j.State == api.JobRunning && j.Volume == volume && slices.Contains(kinds, j.Kind) {
			return &j, nil
		}
	}
	return nil, err
}

// ListJobs implements api.JobsServer.
func (a jobsAPI) ListJobs(ctx context.Context, r *api.ListJobsRequest) (*api.ListJobsResponse, error) {
	jobs, err := a.jobs.List(ctx)
	if err != nil {
		return nil, err
	}
	drains, err := a.drainJobs(ctx)
	if err != nil {
		return nil, err
	}
	out := &api.ListJobsResponse{}
	out.Jobs, out.NextPageToken, err = pageOf(r, permit.Visible(ctx, append(drains, jobs...)), (*api.Job).GetId)
	return out, err
}

// GetJob implements api.JobsServer.
func (a jobsAPI) GetJob(ctx context.Context, r *api.GetJobRequest) (*api.Job, error) {
	if strings.HasPrefix(r.Id, drainPrefix) {
		return a.drainJob(ctx, r.Id)
	}
	var wait time.Duration
	if r.Wait {
		wait = jobWait
		if deadline, set := ctx.Deadline(); set {
			wait = min(wait, time.Until(deadline)/2)
		}
	}
	return a.jobs.Get(ctx, r.Id, wait)
}

// CancelJob implements api.JobsServer.
func (a jobsAPI) CancelJob(ctx context.Context, r *api.CancelJobRequest) (*api.Job, error) {
	if !strings.HasPrefix(r.Id, drainPrefix) {
		return a.jobs.Cancel(ctx, r.Id)
	}
	j, err := a.drainJob(ctx, r.Id)
	if err != nil || j.State != api.JobRunning {
		return j, err
	}
	undo := &api.DrainRequest{Undo: true}
	if _, err := fmt.Sscanf(j.Target, "node %d", &undo.Node); err != nil {
		undo.Disk = strings.TrimPrefix(j.Target, "disk ")
	}
	_, err = adminAPI{Server: a.Server}.Drain(ctx, undo)
	j.State, j.LeftSeconds = api.JobCanceled, 0
	return j, err
}

// ReportJob implements api.JobsServer.
func (a jobsAPI) ReportJob(ctx context.Context, r *api.Job) (*api.Job, error) {
	if err := meta.Require(ctx, a.store, feature.Jobs); err != nil {
		return nil, err
	}
	return a.jobs.Report(ctx, r)
}

// drainPrefix begins the id of a drain. Drains have no record as jobs: the coordinator runs them.
const drainPrefix = "drain-"

func (s *Server) drainJob(ctx context.Context, id string) (*api.Job, error) {
	drains, err := s.drainJobs(ctx)
	if err != nil {
		return nil, err
	}
	if i := slices.IndexFunc(drains, func(j *api.Job) bool { return j.Id == id }); i >= 0 {
		return drains[i], nil
	}
	return nil, block.Errorf(block.NotFound, "there is no job %.80q; `firn job ls --all` lists them", id)
}

// drainJobs shows drains as jobs.
func (s *Server) drainJobs(ctx context.Context) (out []*api.Job, err error) {
	drains, noDrains := meta.ListDrains(ctx, s.store)
	nodes, noNodes := meta.ListNodes(ctx, s.store)
	if err := errors.Join(noDrains, noNodes); err != nil {
		return nil, err
	}
	var drained []meta.Storage
	for _, n := range nodes {
		if drains.HasNode(n.ID) {
			drained = append(drained, meta.Storage{Node: n.ID})
			continue
		}
		for _, d := range n.Disks {
			if drains.Has(n.ID, d.ID) {
				drained = append(drained, meta.Storage{Node: n.ID, Disk: d.ID})
			}
		}
	}
	if len(drained) == 0 {
		return nil, nil
	}
	groups, err := meta.ListGroups(ctx, s.store)
	if err != nil {
		return nil, err
	}
	for _, at := range drained {
		start, err := meta.GetDrain(ctx, s.store, at)
		if err != nil {
			return nil, err
		}
		out = append(out, presentDrain(at, start, groups, time.Now()))
	}
	if slices.ContainsFunc(out, func(j *api.Job) bool { return j.State == api.JobRunning }) {
		status, _ := s.Status(ctx) // without it, only the time left is unknown
		for _, j := range out {
			if j.State == api.JobRunning {
				j.LeftSeconds = cmp.Or(j.LeftSeconds, int64(status.GetBacklog().GetLeftSeconds()))
			}
		}
	}
	return out, nil
}

// presentDrain estimates the time left from the replicas that have moved, so it has none before the first.
func presentDrain(at meta.Storage, start meta.DrainMeta, groups []meta.GroupMeta, now time.Time) *api.Job {
	j := &api.Job{Id: fmt.Sprint(drainPrefix, at.Node), Kind: api.JobDrain, State: api.JobDone,
		Target: fmt.Sprint("node ", at.Node), Unit: api.UnitReplicas, Started: start.Started}
	if !at.Disk.IsZero() {
		j.Id, j.Target = drainPrefix+at.Disk.String()[:8], "disk "+at.Disk.String()
	}
	left := int64(at.Replicas(groups))
	if left > 0 {
		j.State = api.JobRunning
	}
	j.Total = max(left, int64(start.Replicas))
	j.Done = j.Total - left
	if spent := now.Unix() - start.Started; j.Done > 0 && start.Started > 0 && spent > 0 {
		j.LeftSeconds = spent * left / j.Done
	}
	return j
}
