package rebuild

import (
	"context"
	"slices"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

// access adds the access rules in one change. Grants for UUIDs follow once their volumes are back.
func (r *rebuilding) access(ctx context.Context, req *api.RebuildClusterRequest) error {
	if r.d.Cluster == r.ID { // its rules outlive its etcd, and are newer
		return nil
	}
	if req.WithoutAccess {
		r.missing("the access rules, as you asked: see `firn access ls` for who can use the volumes now")
		return nil
	}
	c, err := meta.LoadISCSI(ctx, r.Store)
	if err != nil {
		return err
	}
	if err := r.rules.Refresh(ctx, r.Store); err != nil {
		return err
	}
	restored, missing := r.out.Restored, r.out.Missing
	err = r.ChangeAccess(ctx, func(now authz.Rules) ([]meta.AccessEntry, error) {
		r.out.Restored, r.out.Missing = slices.Clip(restored), slices.Clip(missing)
		entries, err := r.closings(now, c)
		if entries = slices.Concat(entries, r.grants(now, req.DryRun), r.tokens(now)); req.DryRun {
			return nil, err
		}
		return entries, err
	})
	if err != nil {
		return block.Errorf(block.KindOf(err),
			"the access rules cannot come back: %v; or add --without-access, and this cluster's rules guard the volumes", err)
	}
	return nil
}

// closings returns the revocations, and the mode if it is stricter than this cluster's.
func (r *rebuilding) closings(now authz.Rules, c *meta.ISCSIConfig) (entries []meta.AccessEntry, _ error) {
	modes := []authz.Mode{"", authz.Open, authz.Report, authz.Enforce}
	switch was := slices.Index(modes, r.d.Mode); {
	case was < 0:
		return nil, block.Errorf(block.Unsupported, "this build knows no mode %.40q: upgrade it", r.d.Mode)
	case r.d.NBDRules && len(c.NBDRules) == 0 && r.d.Mode != authz.Enforce && now.Mode != authz.Enforce:
		return nil, block.Errorf(block.Invalid, "--nbd-allow guarded the volumes: start the gateways with it")
	case was <= slices.Index(modes, now.Mode):
	case r.d.Mode == authz.Enforce && len(r.others) > 0:
		return nil, block.Errorf(block.Invalid,
			"they were enforced, which may lock out the hosts of other volumes here, such as %s: run `firn access mode enforce` first",
			r.others[0].GrantName())
	default:
		entries = append(entries, meta.ModeEntry(r.d.Mode))
		r.restored("the access mode %s", r.d.Mode)
	}
	for _, who := range r.d.Revoked {
		if err := authz.CheckWho(who); err != nil {
			return nil, err
		}
		if !slices.Contains(now.Revoked, who) && !r.rules.Removed(meta.RevokedEntry(who)) {
			entries = append(entries, meta.RevokedEntry(who))
			r.restored("the revocation of %s", who)
		}
	}
	return entries, nil
}

// opensOther returns a volume outside the description that a grant covers, or "".
func (r *rebuilding) opensOther(g authz.Grant) string {
	for _, v := range r.others {
		if g.Pattern.Matches(authz.Volume{Name: v.GrantName(), ID: v.ID}) {
			return v.GrantName()
		}
	}
	return ""
}

func (r *rebuilding) grants(now authz.Rules, dryRun bool) (entries []meta.AccessEntry) {
	there := map[authz.Grant]bool{}
	for _, g := range now.Grants {
		there[g] = true
	}
	for _, was := range r.d.Grants {
		g, err := authz.ParseGrant(was.Who, was.Role, was.Pattern)
		if id, byID := g.Pattern.ID(); byID {
			v, present := r.here[id]
			if !present {
				if name := r.names[id]; dryRun && name != "" { // consent covers only what was listed (O2)
					r.restored("the role %s for %s of %s, once that volume is back", g.Role, name, g.Who)
				}
				continue
			}
			g.Pattern = authz.Pattern(v.ID.String())
		}
		switch other := r.opensOther(g); {
		case err != nil:
			r.missing("a grant: %v", err)
		case there[g] || r.rules.Removed(meta.GrantEntry(g)):
		case other != "":
			r.missing("the role %s for %s of %s, since it would also open %s: if that is right, use `firn access grant`",
				g.Role, g.Pattern, g.Who, other)
		default:
			entries = append(entries, meta.GrantEntry(g))
			r.restored("the role %s for %s of %s", g.Role, g.Pattern, g.Who)
		}
	}
	return entries
}

func (r *rebuilding) tokens(now authz.Rules) (entries []meta.AccessEntry) {
	for _, t := range r.d.Tokens {
		entry := meta.TokenEntry(authz.Token{Name: t.Name, Fingerprint: t.Hash, Expires: time.Unix(t.Expires, 0)})
		switch {
		case r.rules.Removed(entry):
		case slices.ContainsFunc(now.Tokens, func(o authz.Token) bool { return o.Name == t.Name }):
		case t.Hash == "":
			r.missing("token %s, which %s: run `firn token create %[1]s`", t.Name, notStored)
		case authz.CheckWho(t.Name) != nil || authz.CheckWho(t.Hash) != nil:
			r.missing("a token whose description is not valid: create a new one")
		case slices.ContainsFunc(now.Grants, func(g authz.Grant) bool {
			return g.Who == t.Name && !slices.Contains(r.d.Grants, grantOf(g))
		}):
			r.missing("token %s, since that name has other roles here: if that is right, run `firn token create %[1]s`", t.Name)
		default:
			entries = append(entries, entry)
			r.restored("token %s", t.Name)
		}
	}
	return entries
}

const notStored = "is stored only by an admin or a policy, in a store with a key"
