package control

import (
	"cmp"
	"context"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

func policyOf(r *api.SetVolumeRequest) (meta.Policy, error) {
	p := meta.Policy{QuotaBytes: r.QuotaBytes, TierAfter: r.TierAfterSeconds, IOPS: r.IopsLimit,
		Bandwidth: r.BandwidthLimit}
	if r.Replicas != nil {
		p.Replicas = new(int(*r.Replicas))
	}
	if r.Schedule == "" {
		return p, nil
	}
	schedule, err := meta.ParseSchedule(r.Schedule)
	p.Schedule = &meta.ScheduleChange{To: schedule, At: time.Now().Unix()}
	return p, err
}

// plan checks all settings of a request, and returns the volume as it is and what they would do to its replicas.
func (s *Server) plan(ctx context.Context,
	r *api.SetVolumeRequest) (v meta.VolumeMeta, plan *api.VolumePlan, err error) {
	if v, err = meta.FindVolume(ctx, s.store, r.Name); err != nil {
		return v, nil, err
	}
	plan = &api.VolumePlan{}
	policy, err := policyOf(r)
	if err != nil {
		return v, nil, err
	}
	after, err := policy.Applied(ctx, s.store, v)
	if err == nil && policy.Schedule != nil && len(policy.Schedule.To) > 0 {
		err = s.checkNotFlattening(ctx, v)
	}
	if err == nil && r.ReadOnly != nil {
		err = cmp.Or(v.CheckNotReverting(), v.CheckNotStandby())
	}
	if err == nil && r.Replicas != nil {
		err = s.planReplicas(ctx, after, v.Replicas, plan)
	}
	return v, plan, err
}

// PlanVolume implements clusterpb.AdminServer.
func (a adminAPI) PlanVolume(ctx context.Context, r *api.SetVolumeRequest) (*api.VolumePlan, error) {
	v, plan, err := a.plan(ctx, r)
	if err != nil {
		return nil, err
	}
	plan.Volume, err = a.one(ctx)(v, nil)
	return plan, err
}

// SetVolume implements clusterpb.AdminServer.
func (a adminAPI) SetVolume(ctx context.Context, r *api.SetVolumeRequest) (*api.Volume, error) {
	policy, err := policyOf(r)
	if err != nil {
		return nil, err
	}
	if r.ReadOnly == nil && policy == (meta.Policy{}) {
		return nil, block.Errorf(block.Invalid, "no setting was given")
	}
	v, plan, err := a.plan(ctx, r)
	if err != nil {
		return nil, err
	}
	finish := func(changed meta.VolumeMeta, err error) (*api.Volume, error) {
		if err == nil && r.Replicas != nil {
			err = meta.RaiseTrashedAncestors(ctx, a.store, changed)
		}
		if err == nil && plan.RemovedReplicas > 0 {
			err = a.shed(ctx, v.ID)
		}
		out, err := a.one(ctx)(changed, err)
		if err == nil && policy.Schedule != nil {
			out.Schedule = policy.Schedule.To.String()
		}
		return out, err
	}
	if r.ReadOnly != nil { // the owner stores the other settings in the same transaction (O5)
		return a.settingsAtOwner(ctx, v.ID, api.Admin_SetVolume_FullMethodName, r, func() (*api.Volume, error) {
			return finish(a.change(ctx, v.ID, cluster.Settings{ReadOnly: r.ReadOnly, Policy: policy}))
		})
	}
	name, err := meta.Address(ctx, a.store, v.ID)
	if err != nil {
		return nil, err
	}
	return finish(meta.SetPolicy(ctx, a.store, name, policy))
}
