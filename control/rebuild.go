package control

import (
	"context"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/rebuild"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

func (s *Server) describeCluster(ctx context.Context, secrets bool) ([]byte, error) {
	if s.access != nil {
		if err := s.access.Sync(ctx); err != nil {
			return nil, err
		}
	}
	d, err := rebuild.Describe(ctx, s.store, s.cluster, s.guard.Policy().Rules(), secrets)
	if err != nil {
		return nil, err
	}
	return d.Pack()
}

// DescribeCluster implements api.StoresServer.
func (a storeAPI) DescribeCluster(ctx context.Context, r *api.DescribeClusterRequest) (*api.ClusterDescription, error) {
	if err := (accessAPI{Server: a.Server}).demand(ctx, authz.BackUp, authz.Volume{}); err != nil {
		return nil, err
	}
	who, _ := authz.From(ctx)
	// An open cluster lets everybody administer it, but shows its secrets only to those who have the role.
	rules := a.guard.Policy().Rules()
	rules.Mode = authz.Enforce
	secrets := r.Secrets && authz.NewPolicy(rules).Allows(who, authz.Administer, authz.Volume{}, time.Now())
	packed, err := a.describeCluster(ctx, secrets)
	return &api.ClusterDescription{Packed: packed, Secrets: secrets}, err
}

// RebuildCluster implements api.StoresServer.
func (a storeAPI) RebuildCluster(ctx context.Context,
	r *api.RebuildClusterRequest) (*api.RebuildClusterResponse, error) {
	if err := meta.Require(ctx, a.store, feature.Stores); err != nil { // older builds drop the origins of volumes
		return nil, err
	}
	defer iscsiAPI{Server: a.Server, targets: a.targets}.settle(ctx, a.targets.Withdrawn())
	return rebuild.Cluster{ID: a.cluster, Store: a.store, ChangeAccess: a.changeAccess, MakeTemplate: a.makeTemplate,
		SetPolicy: a.setPolicy}.Run(ctx, r)
}

func (a storeAPI) changeAccess(ctx context.Context, plan func(authz.Rules) ([]meta.AccessEntry, error)) error {
	if a.access == nil {
		return block.Errorf(block.Unsupported, "this gateway keeps no access rules")
	}
	return a.access.Change(ctx, plan, accessAPI{Server: a.Server}.approve(ctx, false))
}

func (a storeAPI) makeTemplate(ctx context.Context, id block.VolumeID) error {
	_, err := snapshotAPI{Server: a.Server}.templateSnapshot(ctx, id)
	return err
}

func (a storeAPI) setPolicy(ctx context.Context, id block.VolumeID, p rebuild.Policy) error {
	r := &api.SetBackupPolicyRequest{ForNewVolumes: id.IsZero(), StoreName: &p.Store, EverySeconds: &p.Every,
		Keep: &p.Keep}
	if !id.IsZero() {
		r.VolumeIds, r.Group = []string{id.String()}, &p.Group
	}
	_, err := policyAPI{Server: a.Server}.SetBackupPolicy(ctx, r)
	return err
}
