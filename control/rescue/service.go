package rescue

import (
	"context"
	"errors"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
)

// Service serves rescues for a cluster whose etcd is the operator's concern.
type Service struct {
	api.UnimplementedRescueServer
	Cluster Cluster
}

// Plan implements api.RescueServer.
func (s Service) Plan(ctx context.Context, _ *api.PlanRescueRequest) (*api.RescuePlan, error) {
	plan, err := s.Cluster.Plan(ctx)
	switch {
	case err != nil || plan.Needed:
		return plan, err
	case len(plan.Gone) == 0:
		return nil, block.Errorf(block.Invalid,
			"all nodes are alive, so there is nothing to rescue: `firn health` says what to do about missing disks and other problems")
	}
	return nil, block.Errorf(block.Invalid,
		"every group with a replica left still has its majority, so there is nothing to rescue: bring node %d back, or replace it with `firn node drain %[1]d`",
		plan.Gone[0].Id)
}

// Apply implements api.RescueServer.
func (s Service) Apply(ctx context.Context, req *api.ApplyRescueRequest) (*api.RescuePlan, error) {
	return s.Cluster.Apply(ctx, req.Nodes)
}

// NeedsEtcd adds the next step to an error which says that etcd does not answer.
func NeedsEtcd(err error) error {
	if !errors.Is(err, block.Unavailable) {
		return err
	}
	return block.Wrap(block.Unavailable, err,
		"a rescue needs etcd: if that has lost its majority too, start a surviving member once with --force-new-cluster, or restore a backup of any age")
}
