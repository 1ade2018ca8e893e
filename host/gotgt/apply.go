package gotgt

import (
	"context"
	"slices"
	"strings"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// Check returns the reason why the plan cannot be carried out, or nil.
func (p *Plan) Check(ctx context.Context, c *client.Client) error {
	volumes, err := c.Admin.ListVolumes(ctx, &api.ListVolumesRequest{})
	if err != nil {
		return err
	}
	targets, err := c.ISCSI.ListTargets(ctx, &api.ListTargetsRequest{})
	if err != nil {
		return err
	}
	for _, t := range p.Targets {
		if slices.ContainsFunc(targets.Targets, func(o *api.ISCSITarget) bool { return o.Name == t.Name }) {
			return block.Errorf(block.Exists,
				"there is a target %q already: remove it, or take it out of the file", t.Name)
		}
		if len(t.LUNs) > meta.MaxTargetLUNs {
			return block.Errorf(block.NoSpace, "target %q has %d LUNs, at most %d are possible",
				t.Name, len(t.LUNs), meta.MaxTargetLUNs)
		}
		for i, l := range t.LUNs {
			if !slices.ContainsFunc(volumes.Volumes,
				func(v *api.Volume) bool { return strings.EqualFold(v.Name, l.Volume) }) {
				return block.Errorf(block.NotFound,
					"target %q: LUN %d is %s, and there is no volume %q: create it, or name another with --map %s=VOLUME",
					t.Name, l.LUN, l.Path, l.Volume, l.Path)
			}
			if j := slices.IndexFunc(t.LUNs[:i],
				func(o LUN) bool { return strings.EqualFold(o.Volume, l.Volume) }); j >= 0 {
				return block.Errorf(block.Invalid,
					"target %q: LUNs %d and %d would both be volume %q: name another for one with --map",
					t.Name, t.LUNs[j].LUN, l.LUN, l.Volume)
			}
		}
	}
	return nil
}

// Apply creates the targets. Each one admits initiators only when it has all of its LUNs.
func (p *Plan) Apply(ctx context.Context, c *client.Client) error {
	for _, t := range p.Targets {
		_, err := c.ISCSI.CreateTarget(ctx, &api.CreateTargetRequest{Name: t.Name})
		for _, l := range t.LUNs {
			if err == nil {
				_, err = c.ISCSI.AddLUN(ctx, &api.AddLUNRequest{Target: t.Name, Volume: l.Volume, Number: &l.LUN})
			}
		}
		if err == nil {
			_, err = c.ISCSI.AddRule(ctx, &api.AddRuleRequest{Target: t.Name, Rule: &api.ISCSIRule{}})
		}
		if err != nil {
			return err
		}
	}
	return nil
}
