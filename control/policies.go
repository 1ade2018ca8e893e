package control

import (
	"context"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/audit"
	"firn.io/firn/control/policy"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

// policyAPI implements the API for the backups that the cluster makes by itself.
type policyAPI struct {
	api.UnimplementedPoliciesServer
	*Server
}

func (s *Server) newPolicyKeeper(backUp func(context.Context, policy.Order)) *policy.Keeper {
	return policy.New(policy.Config{Log: s.log, Gateway: s.id, Catalog: s.store, Now: time.Now,
		Jobs: func() policy.Jobs { return s.jobs }, Open: s.stores.OpenLimited, BackUp: backUp,
		BackedUp: s.backedUpTo, Pruned: s.auditPrune})
}

// backedUpTo follows each backup by a policy.
func (s *Server) backedUpTo(ctx context.Context, store string) {
	s.scraped.expire()
	s.described.update(ctx, store, s.describeTo)
}

// SetBackupPolicy implements api.PoliciesServer.
func (a policyAPI) SetBackupPolicy(ctx context.Context,
	r *api.SetBackupPolicyRequest) (*api.SetBackupPolicyResponse, error) {
	defer a.scraped.expire()
	return a.policies.Set(ctx, r)
}

// GetDefaultPolicy implements api.PoliciesServer.
func (a policyAPI) GetDefaultPolicy(ctx context.Context, _ *api.GetDefaultPolicyRequest) (*api.BackupPolicy, error) {
	p, err := meta.GetBackupPolicy(ctx, a.store, block.VolumeID{})
	return policy.Present(p), err
}

// policyRuns reports whether a volume is being backed up by its policy, perhaps in the job of its group.
func (s *Server) policyRuns(ctx context.Context, volume block.VolumeID) (bool, error) {
	p, err := meta.GetBackupPolicy(ctx, s.store, volume)
	return p.Backup.Running, err
}

func (s *Server) auditPrune(v meta.VolumeMeta, detail string) {
	s.guard.Audit(audit.Deleted("PruneBackups", authz.Volume{Name: v.Name, ID: v.ID}, detail))
}

// stopAndDelete is deleteVolume for a volume outside the trash, whose snapshot a backup may be reading.
func (s *Server) stopAndDelete(ctx context.Context, store meta.Store, name string,
	id block.VolumeID) (meta.VolumeMeta, error) {
	if err := s.policies.Stop(ctx, id); err != nil {
		return meta.VolumeMeta{}, err
	}
	return s.deleteVolume(ctx, store, name, id)
}
