package job

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// bubbleClock is the virtual time of a synctest bubble.
type bubbleClock struct{}

func (bubbleClock) Now() clock.Instant { return clock.Instant(time.Now().UnixNano()) }

// volumeSize is the size of the model's volume, of which each call handles one unit.
const volumeSize = 3

// model is a catalog in memory, and one volume that answers the stepwise calls.
type model struct {
	t   *testing.T
	mem *meta.Mem
	id  block.VolumeID

	mu                       sync.Mutex
	marked, flat             bool
	begun, reverted          int64
	flattened, moved, cached int64
	trouble                  error // of each revert that continues
}

func newModel(t *testing.T) *model {
	return &model{t: t, mem: meta.NewMem(bubbleClock{}), id: block.NewUUID()}
}

// locked makes a call of the model out of fn.
func locked[Q, A any](m *model, fn func(Q) (A, error)) func(context.Context, Q) (A, error) {
	return func(_ context.Context, request Q) (A, error) {
		time.Sleep(time.Second)
		m.mu.Lock()
		defer m.mu.Unlock()
		return fn(request)
	}
}

func (m *model) calls() Calls {
	move := locked(m, func(*api.TierRequest) (*api.TierResponse, error) {
		left := uint64(volumeSize - m.moved)
		m.moved = min(m.moved+1, volumeSize)
		return &api.TierResponse{LeftChunks: &left, Volumes: []*api.Volume{{Id: m.id.String(), Name: "v"}}}, nil
	})
	return Calls{Offload: move, Recall: move, Revert: locked(m, m.revert),
		Flatten: locked(m, func(r *api.FlattenVolumeRequest) (*api.FlattenVolumeResponse, error) {
			if m.flat {
				return nil, block.Errorf(block.Invalid, "it is no clone")
			}
			m.flattened = min(m.flattened, r.From) + 1
			m.flat = m.flattened == volumeSize
			return &api.FlattenVolumeResponse{Next: r.From + 1, Size: volumeSize, Copied: 1}, nil
		}),
		Warm: locked(m, func(r *api.WarmCacheRequest) (*api.WarmCacheResponse, error) {
			m.cached = min(m.cached, r.From) + 1
			return &api.WarmCacheResponse{Next: r.From + 1, SizeBytes: volumeSize, WarmedBytes: 1, RoomBytes: 100}, nil
		}),
		Show: locked(m, func(*api.ShowVolumeRequest) (*api.Volume, error) { return &api.Volume{}, nil }),
		Volume: locked(m, func(block.VolumeID) (v meta.VolumeMeta, _ error) {
			if m.marked {
				v.Revert = &meta.RevertMeta{}
			} else if m.reverted == volumeSize {
				v.LastRevert = &meta.RevertMeta{KeptName: "before-revert-1"}
			}
			if !m.flat {
				v.Parent = &meta.ParentMeta{}
			}
			return v, nil
		})}
}

func (m *model) revert(r *api.RevertVolumeRequest) (*api.RevertVolumeResponse, error) {
	switch {
	case r.Continues && m.trouble != nil:
		return nil, m.trouble
	case r.Continues && !m.marked:
		return nil, block.Errorf(block.Busy, "another command has finished the revert")
	case !m.marked:
		m.marked, m.begun, m.reverted = true, m.begun+1, 0
	}
	if !r.MarkOnly {
		m.reverted++
		m.marked = m.reverted < volumeSize
	}
	return &api.RevertVolumeResponse{Kept: "v@before-revert-1", Next: m.reverted, Size: volumeSize}, nil
}

func (m *model) with(fn func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	fn()
}

// gateway starts a runner. It dies without a word at its moment number dieAt, of which there is one before and one
// after each step.
func (m *model) gateway(id string, dieAt int) (r *Runner, died <-chan struct{}) {
	store, kinds := m.mem.Client(), m.calls().Kinds()
	life, die := context.WithCancel(m.t.Context())
	var moments atomic.Int64
	moment := func(ctx context.Context) bool {
		if moments.Add(1) == int64(dieAt) {
			store.SetCut(true)
			die()
			<-ctx.Done()
		}
		return ctx.Err() == nil
	}
	for kind, step := range kinds {
		kinds[kind] = func(ctx context.Context, j *Job) (done bool, err error) {
			if moment(ctx) {
				done, err = step(ctx, j)
				moment(ctx)
			}
			return done, err
		}
	}
	r = NewRunner(Config{Log: slog.New(slog.DiscardHandler), Gateway: id, Store: store, Clock: bubbleClock{},
		Kinds: kinds})
	ended := make(chan struct{})
	go func() { r.Run(life); close(ended) }()
	m.t.Cleanup(func() { <-ended })
	return r, ended
}

func (m *model) order(kind string) meta.JobMeta {
	j := meta.JobMeta{ID: block.FormatUUID(block.NewUUID()), Kind: kind, Volume: m.id, Name: "v"}
	if kind == api.JobWarm {
		j.Pinned = "gw1"
	}
	return j
}

func (m *model) start(r *Runner, kind string) string {
	m.t.Helper()
	j, err := r.Start(m.t.Context(), m.order(kind))
	if err != nil {
		m.t.Fatal(err)
	}
	return j.Id
}

// await gives a job that much time, and checks its state.
func (m *model) await(r *Runner, id string, limit time.Duration, state string) *api.Job {
	m.t.Helper()
	j, err := r.Get(m.t.Context(), id, limit)
	if err != nil || j.State != state {
		m.t.Fatalf("the job is not %s: %v, %v", state, j, err)
	}
	return j
}

// S13: the volume may have been written since the revert ended.
func TestRestoredCatalogBeginsNoRevert(t *testing.T) {
	for dieAt := 1; dieAt <= 2*(volumeSize+1); dieAt++ {
		synctest.Test(t, func(t *testing.T) {
			m := newModel(t)
			first, died := m.gateway("gw1", dieAt)
			order := m.order(api.JobRevert)
			_, _ = first.Start(t.Context(), order) // fails if the gateway dies in the first step
			<-died
			backup := m.mem.Backup()
			m.with(func() { m.marked, m.begun = false, 0 })
			m.mem.Restore(backup)
			other, _ := m.gateway("gw2", 0)
			j, err := other.Get(t.Context(), order.ID, time.Minute)
			if err != nil || j.State == api.JobRunning || m.begun > 0 {
				t.Errorf("killed at %d: %v, %v; %d reverts were begun", dieAt, j, err, m.begun)
			}
		})
	}
}

func TestRetriesCancelAndTakeover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newModel(t)
		m.trouble = block.Errorf(block.Unavailable, "no leader")
		r, _ := m.gateway("gw1", 0)
		other, _ := m.gateway("gw2", 0)
		old := m.start(r, api.JobRevert)
		if j := m.await(other, old[:8], time.Minute, api.JobRunning); j.Waiting != "no leader" || j.Gateway != "gw1" {
			t.Errorf("the waiting job is %v", j)
		}
		undo := m.order(api.JobRevert)
		undo.Cursor.Snapshot = "another"
		if _, err := other.Start(t.Context(), undo); !errors.Is(err, block.Busy) {
			t.Errorf("a second revert to another snapshot: %v", err)
		}
		id := m.start(other, api.JobRevert)
		m.await(r, old, 0, api.JobFailed)
		if j, err := r.Cancel(t.Context(), id); err != nil || !errors.Is(j.Err(), block.Canceled) {
			t.Fatal(j, err)
		}
		m.with(func() { m.trouble = nil })
		time.Sleep(time.Minute)
		m.with(func() {
			if m.reverted > 0 {
				t.Error("the revert went on after it was canceled")
			}
			m.trouble = block.Errorf(block.Unavailable, "no leader")
		})
		m.await(r, m.start(r, api.JobRevert), 2*retryLimit, api.JobFailed)
	})
}

func TestRefusedWorkLeavesNoJob(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newModel(t)
		m.flat = true
		r, _ := m.gateway("gw1", 0)
		_, refusal := r.Start(t.Context(), m.order(api.JobFlatten))
		if jobs, err := r.List(t.Context()); !errors.Is(refusal, block.Invalid) || err != nil || len(jobs) > 0 {
			t.Errorf("after %v: %v, %v", refusal, jobs, err)
		}
	})
}

func TestReportedJobs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newModel(t)
		r, _ := m.gateway("gw1", 0)
		report := func(id, state, want string) {
			t.Helper()
			j, err := r.Report(t.Context(), &api.Job{Id: id, Kind: "import", State: state})
			if err != nil || j.State != want {
				t.Fatalf("not %s: %v, %v", want, j, err)
			}
		}
		id := block.FormatUUID(block.NewUUID())
		for range 5 {
			report(id, "", api.JobRunning)
			m.await(r, id, reportTTL/2, api.JobRunning)
		}
		m.await(r, id, 2*reportTTL, api.JobFailed)
		report(id, "", api.JobRunning)
		if _, err := r.Cancel(t.Context(), id); err != nil {
			t.Fatal(err)
		}
		report(id, "", api.JobCanceled)

		running := block.FormatUUID(block.NewUUID())
		report(running, "", api.JobRunning)
		for range meta.MaxEndedJobs {
			report(block.FormatUUID(block.NewUUID()), api.JobDone, api.JobDone)
		}
		r.Wake()
		time.Sleep(time.Second)
		if jobs, err := r.List(t.Context()); err != nil || len(jobs) != meta.MaxEndedJobs+1 || jobs[0].Id != running {
			t.Errorf("%d jobs are kept: %v", len(jobs), err)
		}
	})
}

// An offload goes on as long as chunks move or there is no problem.
func TestOffloadInTheCommand(t *testing.T) {
	left := func(n uint64, problems ...string) *api.TierResponse {
		a := &api.TierResponse{LeftChunks: &n}
		for _, p := range problems {
			a.Problems = append(a.Problems, &api.Problem{What: p})
		}
		return a
	}
	of := func(a *api.TierResponse) *api.TierResponse {
		a.Volumes = []*api.Volume{{Id: block.FormatUUID(block.NewUUID())}}
		return a
	}
	for name, c := range map[string]struct {
		responses []*api.TierResponse // ten seconds apart; nil means none
		want      string
	}{
		"done":           {[]*api.TierResponse{left(8), left(2), left(0), left(0)}, "done, 8 of 8"},
		"there was more": {[]*api.TierResponse{left(0), left(3), left(0)}, "running"},
		"slow":           {[]*api.TierResponse{left(8), left(8), left(8), left(8), left(8), left(8)}, "running, 0 of 8"},
		"half of it":     {[]*api.TierResponse{left(8), left(4)}, "running, 4 of 8, 10 s"},
		"a store that comes back": {[]*api.TierResponse{left(8), left(8, "no bucket"), left(8, "no bucket"), left(7),
			left(7, "no bucket"), left(7, "no bucket")}, "running, 1 of 8, 210 s"},
		"a store that does not": {[]*api.TierResponse{left(8, "no bucket"), left(8, "no bucket"), left(8, "no bucket"),
			left(8, "no bucket")}, "v does not become cold: no bucket"},
		"no leader":      {[]*api.TierResponse{left(8), {}, {}, {}}, "has no leader"},
		"no gateway":     {[]*api.TierResponse{left(8), nil, nil, nil}, "nobody answers"},
		"another volume": {[]*api.TierResponse{of(left(8)), of(left(8))}, "belongs to another volume"},
	} {
		synctest.Test(t, func(t *testing.T) {
			j := load(meta.JobMeta{Name: "v", State: api.JobRunning})
			var err error
			for i, response := range c.responses {
				if err != nil || j.State != api.JobRunning {
					t.Errorf("%s: it has ended before response %d: %v", name, i, err)
				}
				calls := Calls{Offload: func(context.Context, *api.TierRequest) (*api.TierResponse, error) {
					if response == nil {
						return nil, block.Errorf(block.Unavailable, "nobody answers")
					}
					return response, nil
				}}
				err = j.advance(t.Context(), calls.Kinds()[api.JobOffload], bubbleClock{})
				time.Sleep(10 * time.Second)
			}
			got := fmt.Sprintf("%s, %d of %d, %d s", j.State, j.Done, j.Total, j.LeftSeconds)
			if err != nil {
				got = err.Error()
			}
			if !strings.Contains(got, c.want) {
				t.Errorf("%s: %s", name, got)
			}
		})
	}
}

// Without a record, the first step of a revert copies too, and warming ends when the cache is full.
func TestRunHere(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newModel(t)
		calls := m.calls()
		calls.Volume = nil
		j, err := RunHere(t.Context(), api.JobRevert, "old@a", calls.revert, func(*api.Job) {})
		if err != nil || j.Steps != volumeSize || j.Target != "v@a" || m.marked {
			t.Errorf("%v, %v", j, err)
		}
		calls.Warm = func(_ context.Context, r *api.WarmCacheRequest) (*api.WarmCacheResponse, error) {
			return &api.WarmCacheResponse{Next: r.From + 2, SizeBytes: 100, WarmedBytes: 2, RoomBytes: 4}, nil
		}
		j, err = RunHere(t.Context(), api.JobWarm, "v", calls.warm, func(*api.Job) {})
		if err != nil || j.Done != 4 || j.Result.Complete {
			t.Errorf("%v, %v", j, err)
		}
	})
}

func TestLaterJobReplacesOnlyOnceItHasBegun(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newModel(t)
		r, _ := m.gateway("gw1", 0)
		offload := m.start(r, api.JobOffload)
		recall := m.start(r, api.JobRecall)
		m.await(r, offload, 0, api.JobFailed)
		m.await(r, recall, time.Minute, api.JobDone)

		flatten := m.start(r, api.JobFlatten)
		cutOff := NewRunner(Config{Log: r.cfg.Log, Gateway: "gw2", Store: m.mem.Client(), Clock: bubbleClock{},
			Kinds: map[string]Step{api.JobFlatten: func(context.Context, *Job) (bool, error) {
				return false, block.Errorf(block.Unavailable, "no leader")
			}}})
		if _, err := cutOff.Start(t.Context(), m.order(api.JobFlatten)); !errors.Is(err, block.Unavailable) {
			t.Errorf("the second flatten: %v", err)
		}
		m.await(r, flatten, time.Minute, api.JobDone)
	})
}
