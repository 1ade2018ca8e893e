package control

import (
	"context"
	"errors"
	"slices"

	"firn.io/firn/api"
	"firn.io/firn/internal/authz"
)

// fileRules returns what a file server needs to check the hosts of v.
func (s *Server) fileRules(v authz.Volume) *api.FileRules {
	rules := s.guard.Policy().Rules()
	out := &api.FileRules{Mode: string(rules.Mode), Revoked: rules.Revoked, StrictUsers: s.localUsers.Restricted()}
	for _, g := range rules.Grants {
		if g.Pattern.Matches(v) {
			out.Grants = append(out.Grants, &api.Grant{Who: g.Who, Role: string(g.Role)})
		}
	}
	return out
}

// auditFileEvents logs what a file server has reported. Whoever may write to v can report, so an entry names its
// source, and can be about nothing but the use of v.
func (s *Server) auditFileEvents(ctx context.Context, v authz.Volume, events []*api.FileEvent) {
	caller, _ := authz.From(ctx)
	for _, e := range events[:min(len(events), api.MaxFileEvents)] {
		who := authz.Principal{Names: []string{e.Who}, Fingerprint: e.Fingerprint, From: e.From}
		event := authz.Event{Result: authz.Result(e.Result), Detail: "reported by " + caller.String(),
			Request: authz.Request{Who: who, Door: "files", Action: e.Action, Right: authz.Right(e.Right), Volume: v}}
		if e.Error != "" {
			event.Err = errors.New(e.Error)
		}
		if authz.User.Has(event.Right) &&
			slices.Contains([]authz.Result{authz.Done, authz.Refused, authz.WouldRefuse}, event.Result) {
			s.guard.Audit(event)
		}
	}
}
