//go:build e2e || system || long

package life

import (
	"context"
	"fmt"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"firn.io/firn/api"
)

// jobs returns the jobs in that state that gateways run for a command or a policy. A release without jobs has none.
func (w *world) jobs(state string) []*api.Job {
	list := ask(w, func(ctx context.Context, r *api.ListJobsRequest,
		o ...grpc.CallOption) (*api.ListJobsResponse, error) {
		list, err := api.NewJobsClient(w.conn.Load()).ListJobs(ctx, r, o...)
		if status.Code(err) == codes.Unimplemented {
			return nil, nil
		}
		return list, err
	})
	kinds := []string{api.JobRevert, api.JobFlatten, api.JobOffload, api.JobRecall, api.JobWarm, api.JobLiveRestore}
	return filter(list.GetJobs(), func(j *api.Job) bool {
		byPolicy := j.Target == offsite && state == api.JobRunning
		return j.State == state && (slices.Contains(kinds, j.Kind) || byPolicy)
	})
}

// runningJob describes a job that has outlived its command, or returns "". Each must end by itself.
func (w *world) runningJob() string {
	for _, j := range w.jobs(api.JobRunning) {
		return fmt.Sprintf("the %s of %s is still running: %s", j.Kind, j.Volume, j.Waiting)
	}
	return ""
}

func (w *world) doneJob(d dice) *api.Job { return pick(d, w.jobs(api.JobDone)...) }
