package control

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// maxTokenDays bounds the lifetime of a token.
const maxTokenDays = 3650

func presentToken(t authz.Token) *api.Token {
	return &api.Token{Name: t.Name, Fingerprint: t.Fingerprint, Expires: t.Expires.UTC().Format(time.RFC3339),
		Expired: !time.Now().Before(t.Expires)}
}

// CreateToken implements api.AccessServer.
func (a accessAPI) CreateToken(ctx context.Context, r *api.CreateTokenRequest) (*api.CreatedToken, error) {
	switch err := authz.CheckWho(r.Name); {
	case err != nil:
		return nil, err
	case strings.Contains(r.Name, ":") || r.Name == authz.Anonymous:
		return nil, block.Errorf(block.Invalid, "a token called %q would pass for somebody else: choose a name like team-a",
			r.Name)
	case r.LifetimeSeconds < 1 || r.LifetimeSeconds > maxTokenDays*24*60*60:
		return nil, block.Errorf(block.Invalid, "a token is valid for 1 s to %d days: give another --expires",
			maxTokenDays)
	}
	if err := meta.Require(ctx, a.store, feature.Access); err != nil {
		return nil, err
	}
	secret := authz.NewToken()
	t := authz.Token{Name: r.Name, Fingerprint: authz.Fingerprint([]byte(secret)),
		Expires: time.Unix(time.Now().Unix()+r.LifetimeSeconds, 0)}
	if err := a.access.Change(ctx, func(rules authz.Rules) ([]meta.AccessEntry, error) {
		if slices.Contains(rules.Revoked, t.Name) {
			return nil, block.Errorf(block.Invalid,
				"%q is revoked, so its token would be refused: choose another name, or run `firn access revoke --undo` for it", t.Name)
		}
		return []meta.AccessEntry{meta.TokenEntry(t)}, nil
	}, nil); err != nil {
		return nil, err
	}
	out := &api.CreatedToken{Token: presentToken(t), Secret: secret}
	if !slices.ContainsFunc(a.guard.Policy().Rules().Grants, func(g authz.Grant) bool { return g.Who == t.Name }) {
		out.Warnings = []string{fmt.Sprintf("%q has no role yet: give it one with `firn access grant`", t.Name)}
	}
	return out, nil
}

// RemoveToken implements api.AccessServer.
func (a accessAPI) RemoveToken(ctx context.Context, r *api.RemoveTokenRequest) (*api.AccessChange, error) {
	if err := authz.CheckWho(r.Name); err != nil {
		return nil, err
	}
	return &api.AccessChange{}, a.access.Change(ctx, func(rules authz.Rules) (removals []meta.AccessEntry, _ error) {
		for _, t := range rules.Tokens {
			if t.Name == r.Name || t.Fingerprint == r.Name {
				removals = append(removals, meta.TokenEntry(t).Removal())
			}
		}
		if len(removals) == 0 {
			return nil, block.Errorf(block.NotFound, "there is no token %q: `firn token ls` lists them", r.Name)
		}
		return removals, nil
	}, a.approve(ctx, r.Force))
}

// CreateSignInLink implements api.AccessServer.
func (a accessAPI) CreateSignInLink(ctx context.Context, r *api.CreateSignInLinkRequest) (*api.SignInLink, error) {
	if a.httpURL == nil {
		return nil, block.Errorf(block.Invalid,
			"gateway %s has no console, because its --http is empty: give it an address, or ask another gateway with --api", a.id)
	}
	who, _ := authz.From(ctx)
	secret, link, err := a.access.Sessions().Link(ctx, who, authz.Role(r.Role), r.LifetimeSeconds)
	if err != nil {
		return nil, err
	}
	return &api.SignInLink{Url: a.httpURL() + "/console/#signin=" + secret, Name: who.String(),
		Expires: link.Expires.UTC().Format(time.RFC3339)}, nil
}

// SignOutAll implements api.AccessServer.
func (a accessAPI) SignOutAll(ctx context.Context, _ *api.SignOutAllRequest) (*api.AccessChange, error) {
	return &api.AccessChange{}, a.access.Sessions().SignOutAll(ctx)
}
