package rebuild

import (
	"cmp"
	"context"
	"maps"
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

// Describe returns the description of a cluster that has these access rules.
func Describe(ctx context.Context, s meta.Store, id block.ClusterID, rules authz.Rules,
	secrets bool) (*Description, error) {
	d := &Description{Format: format, Cluster: id, Secrets: secrets, Stores: map[string]string{}}
	c, err := meta.LoadISCSI(ctx, s)
	if err != nil {
		return nil, err
	}
	d.addISCSI(c)
	d.addRules(rules)
	if d.Quotas, err = meta.GetQuotas(ctx, s); err != nil {
		return nil, err
	}
	stores, err := meta.ListBackupStores(ctx, s)
	if err != nil {
		return nil, err
	}
	for _, b := range stores {
		if !b.Temporary {
			d.Stores[b.Name] = b.URL
		}
	}
	return d, d.addVolumes(ctx, s, c)
}

func (d *Description) addISCSI(c *meta.ISCSIConfig) {
	d.Discovery, d.NBDRules = c.Discovery, len(c.NBDRules) > 0
	for _, name := range slices.Sorted(maps.Keys(c.Targets)) {
		d.Targets = append(d.Targets, *c.Targets[name])
	}
	for _, name := range slices.Sorted(maps.Keys(c.Accounts)) {
		a := *c.Accounts[name]
		if !d.Secrets {
			a.Secret = ""
		}
		d.Accounts = append(d.Accounts, a)
	}
}

func (d *Description) addRules(rules authz.Rules) {
	d.Mode, d.Revoked = rules.Mode, slices.Sorted(slices.Values(rules.Revoked))
	for _, g := range rules.Grants {
		if g.For == "" { // Kubernetes would never take back a publication of the old volume
			d.Grants = append(d.Grants, grantOf(g))
		}
	}
	for _, t := range rules.Tokens {
		if !d.Secrets {
			t.Fingerprint = ""
		}
		d.Tokens = append(d.Tokens, Token{t.Name, t.Fingerprint, t.Expires.Unix()})
	}
	slices.SortFunc(d.Grants, func(a, b Grant) int {
		return cmp.Or(cmp.Compare(a.Who, b.Who), cmp.Compare(a.Role, b.Role), cmp.Compare(a.Pattern, b.Pattern))
	})
	slices.SortFunc(d.Tokens, func(a, b Token) int {
		return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.Hash, b.Hash), cmp.Compare(a.Expires, b.Expires))
	})
}

func policyOf(p meta.BackupPolicy) Policy { return Policy{p.Store, p.Every, p.Keep, p.Group} }

func grantOf(g authz.Grant) Grant { return Grant{g.Who, string(g.Role), string(g.Pattern)} }

func (d *Description) addVolumes(ctx context.Context, s meta.Store, c *meta.ISCSIConfig) error {
	volumes, err := meta.ListVolumes(ctx, s)
	if err != nil {
		return err
	}
	all, err := meta.ListBackupPolicies(ctx, s)
	if err != nil {
		return err
	}
	policies := map[block.VolumeID]Policy{}
	for _, p := range all {
		policies[p.Volume] = policyOf(p)
	}
	d.Default = policies[block.VolumeID{}]
	lineages := map[block.VolumeID]meta.Lineage{}
	for _, v := range volumes {
		lineages[v.ID] = v.Lineage()
	}
	find := func(id block.VolumeID) (meta.Lineage, bool) {
		l, found := lineages[id]
		return l, found
	}
	for _, v := range volumes {
		if v.State != meta.Ready || v.Trash != nil || v.Unfinished {
			continue
		}
		one := Volume{ID: v.ID, Name: v.Name, Closed: c.Closed(v.ID, find) || d.NBDRules, Policy: policies[v.ID]}
		if v.IsStandby() {
			one.Follows = v.Site.Store
		}
		if v.ReadOnly {
			if one.Template, err = isTemplate(ctx, s, v); err != nil {
				return err
			}
		}
		d.Volumes = append(d.Volumes, one)
	}
	return nil
}

func isTemplate(ctx context.Context, s meta.Store, v meta.VolumeMeta) (bool, error) {
	snapshots, err := meta.GetSnapshots(ctx, s, v.ID)
	return v.IsTemplate(snapshots), err
}
