package control

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path"
	"slices"
	"time"

	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/grants"
	"firn.io/firn/control/permit"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// accessAPI implements the API for grants, tokens, revocations and the mode.
type accessAPI struct {
	api.UnimplementedAccessServer
	*Server
}

// demand returns an error unless the caller has a right.
func (a accessAPI) demand(ctx context.Context, right authz.Right, v authz.Volume) error {
	who, _ := authz.From(ctx)
	method, _ := grpc.Method(ctx)
	return a.guard.Check(authz.Request{Who: who, Door: "api", Action: path.Base(method), Right: right, Volume: v})
}

// grantable returns the grant of a request if the caller may give it and take it back.
func (a accessAPI) grantable(ctx context.Context, r *api.GrantRequest) (authz.Grant, error) {
	g, err := authz.ParseGrant(r.Grant.GetWho(), r.Grant.GetRole(), r.Grant.GetPattern())
	if err != nil {
		return g, err
	}
	who, _ := authz.From(ctx)
	if id, ok := g.Pattern.ID(); ok && (g.Role == authz.User || g.Role == authz.Reader) && g.Who != authz.Anonymous {
		v, err := meta.GetVolume(ctx, a.store, id)
		if err != nil && block.KindOf(err) != block.NotFound {
			return g, err
		}
		// The refusal must not tell the name of somebody else's volume.
		if owned := grantedAs(v); err == nil && a.guard.Allows(who, authz.See, owned) {
			return g, a.demand(ctx, authz.Manage, owned)
		}
	}
	return g, a.demand(ctx, authz.Administer, authz.Volume{})
}

// grantedAs returns what patterns are compared with.
func grantedAs(v meta.VolumeMeta) authz.Volume {
	return authz.Volume{Name: v.GrantName(), ID: v.ID}
}

// Grant implements api.AccessServer.
func (a accessAPI) Grant(ctx context.Context, r *api.GrantRequest) (*api.AccessChange, error) {
	g, err := a.grantable(ctx, r)
	if err != nil {
		return nil, err
	}
	out := &api.AccessChange{}
	if id, ok := g.Pattern.ID(); ok {
		if _, err := meta.GetVolume(ctx, a.store, id); errors.Is(err, block.NotFound) {
			return nil, block.Errorf(block.NotFound, "no volume has the UUID %s: `firn volume show NAME` tells it", id)
		}
	} else if store, ok := permit.StoreOf(g); ok {
		if _, err := meta.GetBackupStore(ctx, a.store, store); errors.Is(err, block.NotFound) {
			out.Warnings = append(out.Warnings, fmt.Sprintf("there is no store %q yet: see `firn store ls`", store))
		}
	} else if g.Pattern != authz.All {
		if found, err := meta.AnyVolumeMatches(ctx, a.store, g.Pattern); err == nil && !found {
			out.Warnings = append(out.Warnings, fmt.Sprintf(
				"no volume matches %q yet, so the grant counts only for later ones: compare it with `firn volume ls`",
				g.Pattern))
		}
	}
	if err := a.access.Grant(ctx, g); err != nil {
		return nil, err
	}
	if slices.Contains(a.guard.Policy().Rules().Revoked, g.Who) {
		out.Warnings = append(out.Warnings,
			fmt.Sprintf("%q stays revoked until an admin runs `firn access revoke --undo` for it", g.Who))
	}
	if g.Who == authz.Anonymous {
		out.Warnings = append(out.Warnings, "what anonymous is granted, everybody may do who reaches a gateway")
	}
	return out, nil
}

// RemoveGrant implements api.AccessServer.
func (a accessAPI) RemoveGrant(ctx context.Context, r *api.GrantRequest) (*api.AccessChange, error) {
	g, err := a.grantable(ctx, r)
	if err != nil {
		return nil, err
	}
	err = a.access.Change(ctx, func(rules authz.Rules) ([]meta.AccessEntry, error) {
		removals := grants.Removals(rules, func(o authz.Grant) bool { o.For = ""; return o == g })
		if len(removals) == 0 {
			return nil, block.Errorf(block.NotFound, "%q has no grant of the role %s for %q: see `firn access ls`",
				g.Who, g.Role, g.Pattern)
		}
		return removals, nil
	}, a.approve(ctx, r.Force))
	out := &api.AccessChange{}
	if p := a.guard.Policy(); err == nil && !p.Enforces(a.principalNamed(ctx, g.Who)) {
		out.Warnings = []string{fmt.Sprintf(
			"in the mode %s, %q needs no grant: run `firn access mode enforce`, or revoke it without a role",
			p.Rules().Mode, g.Who)}
	}
	return out, err
}

// Revoke implements api.AccessServer.
func (a accessAPI) Revoke(ctx context.Context, r *api.RevokeRequest) (*api.AccessChange, error) {
	if err := authz.CheckWho(r.Who); err != nil {
		return nil, err
	}
	entry, out := meta.RevokedEntry(r.Who), &api.AccessChange{}
	if r.Undo {
		return out, a.access.Change(ctx, func(rules authz.Rules) ([]meta.AccessEntry, error) {
			if !slices.Contains(rules.Revoked, r.Who) {
				return nil, block.Errorf(block.NotFound, "%q is not revoked: see `firn access ls`", r.Who)
			}
			return []meta.AccessEntry{entry.Removal()}, nil
		}, nil)
	}
	who := a.principalNamed(ctx, r.Who)
	switch {
	case r.Who == authz.Anonymous:
		return nil, block.Errorf(block.Invalid,
			"anonymous has nothing that could be revoked: take back its grants, and run `firn access mode enforce`")
	case who.Builtin != "":
		return nil, block.Errorf(block.Invalid,
			"%q cannot be revoked, like root, the users of --local-users and joined servers: change that flag, or use `firn server rm`", r.Who)
	case !who.Strict && !slices.ContainsFunc(a.guard.Policy().Rules().Grants,
		func(g authz.Grant) bool { return g.Who == r.Who }):
		out.Warnings = []string{fmt.Sprintf("%q has no grant or token: compare the spelling with `firn audit`", r.Who)}
	}
	if err := meta.Require(ctx, a.store, feature.Access); err != nil {
		return nil, err
	}
	return out, a.access.Change(ctx, grants.Entries(entry), a.approve(ctx, r.Force))
}

// SetMode implements api.AccessServer.
func (a accessAPI) SetMode(ctx context.Context, r *api.SetModeRequest) (*api.AccessChange, error) {
	mode, err := authz.ParseMode(r.Mode)
	if err != nil {
		return nil, err
	}
	out := &api.AccessChange{}
	if mode != authz.Enforce {
		return out, a.access.Put(ctx, meta.ModeEntry(mode))
	}
	if err := meta.Require(ctx, a.store, feature.Access); err != nil {
		return nil, err
	}
	return out, a.access.Change(ctx, grants.Entries(meta.ModeEntry(mode)), a.approve(ctx, false))
}

// approve returns the check of new rules, which must lock out nobody whom the cluster needs.
func (a accessAPI) approve(ctx context.Context, force bool) func(authz.Rules) error {
	return func(next authz.Rules) error {
		if caller, _ := authz.From(ctx); !force {
			if err := authz.CheckLockout(a.guard.Policy(), authz.NewPolicy(next), caller, time.Now()); err != nil {
				return err
			}
			return a.checkMembersStay(ctx, next)
		}
		return nil
	}
}

// ListAccess implements api.AccessServer.
func (a accessAPI) ListAccess(ctx context.Context, r *api.ListAccessRequest) (*api.AccessList, error) {
	if err := a.access.Sync(ctx); err != nil {
		return nil, err
	}
	p := a.guard.Policy()
	rules := p.Rules()
	out := &api.AccessList{Mode: string(rules.Mode), Grants: presentGrants(rules.Grants...),
		Revoked: slices.Sorted(slices.Values(rules.Revoked))}
	for _, t := range rules.Tokens {
		out.Tokens = append(out.Tokens, presentToken(t))
	}
	slices.SortFunc(out.Tokens, func(a, b *api.Token) int {
		return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.Expires, b.Expires))
	})
	if r.Suggest && rules.Mode == authz.Report {
		logged, err := a.wouldRefuse(ctx)
		if err != nil {
			return nil, err
		}
		if out.Suggestions, err = a.suggest(ctx, logged); err != nil {
			return nil, err
		}
	}
	return out, nil
}

func presentGrants(all ...authz.Grant) (out []*api.Grant) {
	for _, g := range all {
		out = append(out, &api.Grant{Who: g.Who, Role: string(g.Role), Pattern: string(g.Pattern), Published: g.For})
	}
	slices.SortFunc(out, func(a, b *api.Grant) int {
		return cmp.Or(cmp.Compare(a.Who, b.Who), cmp.Compare(a.Pattern, b.Pattern), cmp.Compare(a.Role, b.Role))
	})
	return out
}
