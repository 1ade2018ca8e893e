package control

import (
	"context"

	"firn.io/firn/api"
	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

func policyOf(r *api.SetVolumeRequest) meta.Policy {
	p := meta.Policy{QuotaBytes: r.QuotaBytes, TierAfter: r.TierAfterSeconds}
	if r.Replicas != nil {
		p.Replicas = new(int(*r.Replicas))
	}
	return p
}

// plan checks all settings of a request, and returns the volume as it is and what they would do to its replicas.
func (s *Server) plan(ctx context.Context,
	r *api.SetVolumeRequest) (v meta.VolumeMeta, plan *api.VolumePlan, err error) {
	if v, err = meta.FindVolume(ctx, s.store, r.Name); err != nil {
		return v, nil, err
	}
	plan = &api.VolumePlan{}
	after, err := policyOf(r).Applied(ctx, s.store, v)
	if err == nil && r.ReadOnly != nil {
		err = v.CheckNotReverting()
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
	policy := policyOf(r)
	if r.ReadOnly == nil && policy == (meta.Policy{}) {
		return nil, block.Errorf(block.Invalid, "no setting was given")
	}
	v, plan, err := a.plan(ctx, r)
	if err != nil {
		return nil, err
	}
	// No check tells whether the volume can be attached here, so the setting that needs that comes first (O5).
	if r.ReadOnly != nil {
		if _, err := a.change(ctx, v.ID, cluster.Settings{ReadOnly: r.ReadOnly}); err != nil {
			return nil, err
		}
	}
	id := v.ID
	name, err := meta.Address(ctx, a.store, id)
	if err == nil {
		v, err = meta.SetPolicy(ctx, a.store, name, policy)
	}
	if err != nil && r.ReadOnly != nil {
		return nil, block.Wrap(block.KindOf(err), err, "read-only is set, but the other settings are not")
	}
	if err == nil && plan.RemovedReplicas > 0 {
		err = a.shed(ctx, id)
	}
	return a.one(ctx)(v, err)
}
