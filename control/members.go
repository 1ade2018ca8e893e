package control

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

// runningMember is a separate node or gateway. exposed is set for a node that other machines reach.
type runningMember struct {
	meta.Credentials
	name    string
	exposed bool
}

// checkMembersStay refuses rules that would cut off a node or gateway that runs.
func (s *Server) checkMembersStay(ctx context.Context, next authz.Rules) error {
	nodes, err := meta.ListLive(ctx, s.store)
	if err != nil {
		return err
	}
	gateways, err := meta.ListGateways(ctx, s.store)
	if err != nil {
		return err
	}
	var all []runningMember
	for _, id := range slices.Sorted(maps.Keys(nodes)) {
		if n := nodes[id]; n.Credentials != nil {
			all = append(all, runningMember{*n.Credentials, fmt.Sprint("node ", id), !address.IsLoopback(n.Addr)})
		}
	}
	for _, g := range gateways {
		if g.Credentials != nil {
			all = append(all, runningMember{Credentials: *g.Credentials, name: "gateway " + g.ID})
		}
	}
	return checkMembers(all, s.guard.Policy(), authz.NewPolicy(next), time.Now())
}

func checkMembers(all []runningMember, before, after *authz.Policy, now time.Time) error {
	for _, m := range all {
		who, plain := authz.Principal{Names: m.Names, Fingerprint: m.Fingerprint}, m.Fingerprint == ""
		oneUser := !slices.ContainsFunc(all, func(o runningMember) bool { return o.UID != m.UID })
		if plain && m.exposed {
			who = authz.Principal{}
		} else if plain && (m.UID == 0 || oneUser) {
			continue
		}
		switch {
		case !before.Allows(who, authz.Replicate, authz.Volume{}, now),
			after.Allows(who, authz.Replicate, authz.Volume{}, now):
		case before.Rules().Mode == after.Rules().Mode:
			return block.Errorf(block.Invalid, "this would cut off %s, which runs as %q: stop it first, or add --force",
				m.name, who)
		case plain && m.exposed:
			return block.Errorf(block.Invalid,
				"%s has no TLS, so it would refuse the other machines: first give nodes and gateways --tls-cert",
				m.name)
		default:
			return block.Errorf(block.Invalid, "this would cut off %s, which is no member yet: first run `%s`", m.name,
				presentGrants(authz.Request{Who: who, Right: authz.Replicate}.Suggestion())[0].Command())
		}
	}
	return nil
}
