package control

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/audit"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

// flushTime is how long a gateway may take to bring its audit entries to etcd, before they are read without them.
const flushTime = 5 * time.Second

// auditAPI implements api.AuditServer.
type auditAPI struct {
	api.UnimplementedAuditServer
	*Server
}

// ListAudit implements api.AuditServer.
func (a auditAPI) ListAudit(ctx context.Context, r *api.ListAuditRequest) (*api.ListAuditResponse, error) {
	if r.Kind != "" && !slices.Contains(audit.Kinds, audit.Kind(r.Kind)) {
		return nil, block.Errorf(block.Invalid,
			"there are no entries of the kind %.40q: use change, automatic, failure, refusal or connection", r.Kind)
	}
	silent, err := a.flushAudits(ctx)
	if err != nil {
		return nil, err
	}
	entries, err := audit.Latest(ctx, a.store, func(e audit.Entry) bool {
		return (r.Who == "" || r.Who == e.Who || r.Who == e.Fingerprint) &&
			(r.Kind == "" || r.Kind == string(e.Kind)) &&
			(r.WithinSeconds == 0 || time.Since(e.Time).Seconds() <= float64(r.WithinSeconds)) &&
			(r.Volume == "" || e.Concerns(authz.Pattern(r.Volume)))
	}, int(r.Limit))
	out := &api.ListAuditResponse{SilentGateways: silent}
	for _, e := range entries {
		out.Entries = append(out.Entries, &api.AuditEntry{Time: e.Time.Format(time.RFC3339Nano), Audit: string(e.Kind),
			Who: e.Who, From: e.From, Door: e.Door, Action: e.Action, Volume: e.Volume, Result: string(e.Result),
			Detail: e.Detail, Error: e.Error, VolumeId: e.VolumeID, Fingerprint: e.Fingerprint, Count: e.Count,
			Server: e.Server, Id: e.ID})
	}
	return out, err
}

// FlushAudit implements api.AuditServer.
func (a auditAPI) FlushAudit(ctx context.Context, _ *api.FlushAuditRequest) (*api.FlushAuditResponse, error) {
	return &api.FlushAuditResponse{}, a.auditLog.Flush(ctx)
}

// flushAudits makes all gateways bring their entries to etcd, and returns those that have not.
func (s *Server) flushAudits(ctx context.Context) (silent []string, err error) {
	gateways, err := meta.ListGateways(ctx, s.store)
	if err != nil {
		return nil, err
	}
	for _, answer := range queryOthers(ctx, s, gateways, flushTime,
		func(ctx context.Context, conn grpc.ClientConnInterface) (*api.FlushAuditResponse, error) {
			return api.NewAuditClient(conn).FlushAudit(ctx, &api.FlushAuditRequest{})
		}) {
		if answer.err != nil {
			silent = append(silent, answer.gateway)
		}
	}
	ctx, cancel := context.WithTimeout(ctx, flushTime)
	defer cancel()
	if s.auditLog.Flush(ctx) != nil {
		silent = append(silent, s.id)
	}
	return silent, nil
}

// wouldRefuse returns the grants that would have allowed what the mode Report has logged in the whole cluster.
func (s *Server) wouldRefuse(ctx context.Context) ([]authz.Grant, error) {
	if _, err := s.flushAudits(ctx); err != nil {
		return nil, err
	}
	return audit.Suggestions(ctx, s.store)
}

// auditRemoval logs that the cluster has removed a snapshot by itself.
func (s *Server) auditRemoval(one namedSnapshot, why string) {
	s.guard.Audit(audit.Deleted("RemoveSnapshot", authz.Volume{Name: one.volume.Name, ID: one.volume.ID},
		one.volume.Name+"@"+one.Name+": "+why))
}
