package control

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

// principalNamed returns who a name or fingerprint stands for, as far as this gateway can tell without a connection.
func (s *Server) principalNamed(ctx context.Context, name string) authz.Principal {
	if who, ok := s.guard.Policy().Holder(name); ok {
		return who
	}
	if _, separate := s.servers.(noServers); !separate {
		nodes, _ := meta.ListNodes(ctx, s.store) // the zone of a node is the name of its server
		if slices.ContainsFunc(nodes, func(n meta.NodeMeta) bool { return n.Zone == name }) {
			return authz.Principal{Names: []string{name}, Builtin: authz.Member}
		}
	}
	if who, ok := s.localUsers.Named(name); ok {
		return who
	}
	if who, ok := s.clientNamed(ctx, name); ok {
		return who
	}
	return authz.Principal{Names: []string{name}}
}

// WhoAmI implements api.AccessServer.
func (a accessAPI) WhoAmI(ctx context.Context, _ *api.WhoAmIRequest) (*api.Caller, error) {
	who, _ := authz.From(ctx)
	return &api.Caller{Name: who.String(), Fingerprint: who.Fingerprint, ClusterId: a.cluster.String()}, nil
}

// CheckAccess implements api.AccessServer.
func (a accessAPI) CheckAccess(ctx context.Context, r *api.CheckAccessRequest) (*api.AccessVerdict, error) {
	right, err := authz.ParseRight(r.Right)
	if err := cmp.Or(authz.CheckWho(r.Who), err); err != nil {
		return nil, err
	}
	if err := a.access.Sync(ctx); err != nil {
		return nil, err
	}
	caller, _ := authz.From(ctx)
	asked := authz.Request{Who: caller, Right: right}
	if r.Who != caller.String() && r.Who != caller.Fingerprint {
		if err := a.demand(ctx, authz.Administer, authz.Volume{}); err != nil {
			return nil, err
		}
		asked.Who = a.principalNamed(ctx, r.Who)
	}
	if r.Volume != "" && r.Volume != string(authz.All) {
		asked.Volume.Name, _, _ = strings.Cut(r.Volume, "@")
		if err := meta.CheckVolumeName(asked.Volume.Name); err != nil {
			return nil, err
		}
		v, err := a.catalog.find(ctx, asked.Volume.Name)
		if err == nil && a.guard.Allows(caller, authz.See, grantedAs(v)) {
			asked.Volume = grantedAs(v)
		} else if errors.Is(err, block.Unavailable) {
			return nil, err
		}
	}
	return explain(a.guard.Policy(), asked, time.Now()), nil
}

func explain(p *authz.Policy, r authz.Request, now time.Time) *api.AccessVerdict {
	out := &api.AccessVerdict{Allowed: p.Allows(r.Who, r.Right, r.Volume, now)}
	g, granted := p.Find(r.Who, r.Right, r.Volume)
	remedy := presentGrants(r.Suggestion())[0].Command()
	switch invalid := p.Valid(r.Who, now); {
	case invalid != nil:
		out.Reason = "refused: " + invalid.Error()
	case r.Who.Exceeds(r.Right):
		out.Reason = fmt.Sprintf("refused: this session is limited to the role %s", r.Who.Limit)
	case r.Who.Builtin.Has(r.Right), r.Who.Carried.Has(r.Right):
		out.Reason = fmt.Sprintf("allowed: %q has the role %s without a grant", r.Who, g.Role)
	case granted:
		out.Reason = fmt.Sprintf("allowed: %q has the role %s for %q", g.Who, g.Role, g.Pattern)
	case out.Allowed:
		out.Reason = fmt.Sprintf("allowed, but only because the mode is %s: before you enforce, run `%s`",
			p.Rules().Mode, remedy)
	case r.Who.Token && r.Right == authz.Replicate:
		out.Reason = "refused: a token never has the role member; use a certificate"
	default:
		out.Reason = fmt.Sprintf("refused: no grant of %q allows that; `%s` would", r.Who, remedy)
	}
	return out
}

// suggest returns those of the logged grants that are still needed. It leaves out what another of them includes.
func (a accessAPI) suggest(ctx context.Context, logged []authz.Grant) ([]*api.Grant, error) {
	volumes, err := meta.ListVolumes(ctx, a.store)
	if err != nil {
		return nil, err
	}
	ids := map[string]block.VolumeID{}
	for _, v := range volumes {
		ids[strings.ToLower(v.Name)] = v.ID
	}
	p, principals := a.guard.Policy(), map[string]authz.Principal{}
	var needed []authz.Grant
	for _, g := range logged {
		g, err := authz.ParseGrant(g.Who, string(g.Role), string(g.Pattern)) // it has a client's own words
		if err != nil || slices.Contains(p.Rules().Revoked, g.Who) {
			continue
		}
		if _, known := principals[g.Who]; !known {
			principals[g.Who] = a.principalNamed(ctx, g.Who)
		}
		name := strings.TrimSuffix(string(g.Pattern), string(authz.All))
		if !p.HasRole(principals[g.Who], g.Role, authz.Volume{Name: name, ID: ids[name]}) &&
			!slices.ContainsFunc(needed, func(o authz.Grant) bool { return o.Includes(g) }) {
			needed = append(slices.DeleteFunc(needed, g.Includes), g)
		}
	}
	return presentGrants(needed...), nil
}

// accessAdvice says how to close the cluster, unless it is closed.
func (s *Server) accessAdvice() (advice []string) {
	switch s.guard.Policy().Rules().Mode {
	case authz.Open:
		advice = append(advice,
			"grants are not enforced; to close the cluster, run `firn access mode report`, later give the grants that `firn access mode` suggests, and run `firn access mode enforce`")
	case authz.Report:
		advice = append(advice,
			"grants are not enforced yet; give those that `firn access mode` suggests, and run `firn access mode enforce`")
	default:
		return nil
	}
	if !s.localUsers.Restricted() {
		advice = append(advice, fmt.Sprintf(
			"every user of the machine of gateway %s can use its ports; start it with --local-users root,firn,@firn (with the package: FIRN_LOCAL_USERS in /etc/default/firn-server)", s.id))
	}
	return advice
}
