package rebuild

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"slices"
	"strings"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// lostSecret begins the random secret of an account that came back without its own.
const lostSecret = "lost-"

func (r *rebuilding) iscsi(ctx context.Context) error {
	c, err := meta.LoadISCSI(ctx, r.Store)
	if err != nil {
		return err
	}
	foreign, err := r.accounts(ctx, c)
	if err != nil {
		return err
	}
	if was := r.d.Discovery; was.CHAP && !sameAuth(was, c.Discovery) {
		err := block.Errorf(block.Busy, "the hosts of other volumes may rely on how it is: use `firn iscsi account assign`")
		if len(r.others) == 0 {
			err = r.authenticate(ctx, meta.ISCSIDiscovery, was, foreign)
		}
		if err := r.note("CHAP for iSCSI discovery", err); err != nil {
			return err
		}
	}
	for _, t := range r.d.Targets {
		there := c.Targets[t.Name]
		if there == nil || !admitsTheSame(t, *there) || slices.ContainsFunc(t.Accounts, foreign) {
			failed := r.target(ctx, t, there, foreign)
			if err := r.note("iSCSI target "+t.Name, failed); err != nil {
				return err
			}
			if there = new(meta.ISCSITarget); failed != nil {
				continue
			}
		}
		if err := r.luns(ctx, t, there.LUNs); err != nil {
			return err
		}
	}
	return nil
}

// listLUNs names the volumes that targets would begin to serve. Like a grant, that gives access to their data.
func (r *rebuilding) listLUNs(ctx context.Context) error {
	c, err := meta.LoadISCSI(ctx, r.Store)
	if err != nil {
		return err
	}
	for _, t := range r.d.Targets {
		for _, l := range t.LUNs {
			v, there := r.here[l.Volume], c.Targets[t.Name]
			if name := cmp.Or(v.Name, r.names[l.Volume]); name != "" &&
				(there == nil || !slices.Contains(there.LUNs, meta.ISCSILUN{Number: l.Number, Volume: v.ID})) {
				r.restored("%s as LUN %d of iSCSI target %s", name, l.Number, t.Name)
			}
		}
	}
	return nil
}

// accounts creates those that are missing. foreign tells the names that belong to somebody else here.
func (r *rebuilding) accounts(ctx context.Context, c *meta.ISCSIConfig) (foreign func(string) bool, _ error) {
	taken := map[string]bool{}
	for _, a := range r.d.Accounts {
		if there := c.Accounts[a.Name]; there != nil {
			taken[a.Name] = there.Mutual != a.Mutual || there.Secret != a.Secret &&
				slices.ContainsFunc(there.Targets, func(t string) bool { return !slices.Contains(a.Targets, t) })
			a.Secret = there.Secret
		} else {
			if a.Secret == "" {
				a.Secret = meta.Secret(lostSecret + rand.Text())
			}
			_, err := meta.CreateISCSIAccount(ctx, r.Store, a.Name, a.Secret, a.Mutual)
			taken[a.Name] = err != nil
			if err := r.note("iSCSI account "+a.Name, err); err != nil {
				return nil, err
			}
		}
		if !r.d.Secrets && strings.HasPrefix(a.Secret.Reveal(), lostSecret) {
			r.missing("the secret of iSCSI account %s, which %s: its targets are closed to it until you run `firn iscsi account set-secret %[1]s`",
				a.Name, notStored)
		}
	}
	return func(name string) bool { return taken[name] }, nil
}

func sameAuth(a, b meta.ISCSIAuth) bool {
	return a.CHAP == b.CHAP && a.Mutual == b.Mutual && slices.Equal(a.Accounts, b.Accounts)
}

func sameRules(a, b []meta.ISCSIRule) bool {
	return slices.EqualFunc(a, b, func(a, b meta.ISCSIRule) bool {
		return a.Initiator == b.Initiator && a.CIDR == b.CIDR && slices.Equal(a.LUNs, b.LUNs)
	})
}

func admitsTheSame(a, b meta.ISCSITarget) bool {
	return sameRules(a.Rules, b.Rules) && sameAuth(a.ISCSIAuth, b.ISCSIAuth) && a.Redirect == b.Redirect
}

// target makes a target without LUNs, or completes one. So it shows no data until all its guards are there.
func (r *rebuilding) target(ctx context.Context, t meta.ISCSITarget, there *meta.ISCSITarget,
	foreign func(string) bool) error {
	switch {
	case len(t.Rules) > meta.MaxTargetRules:
		return block.Errorf(block.Invalid, "it has more than %d rules: make it anew", meta.MaxTargetRules)
	case there == nil:
		if _, err := meta.CreateISCSITarget(ctx, r.Store, t.Name, t.Rules...); err != nil {
			return err
		}
	case len(there.LUNs) > 0 || !sameRules(t.Rules, there.Rules) ||
		slices.ContainsFunc(there.Accounts, func(name string) bool { return !slices.Contains(t.Accounts, name) }):
		return block.Errorf(block.Exists,
			"the target of that name here has other settings, and stays as it is: give it volumes with `firn iscsi lun add`")
	}
	if err := r.authenticate(ctx, t.Name, t.ISCSIAuth, foreign); err != nil {
		return err
	}
	return meta.SetISCSIRedirect(ctx, r.Store, t.Name, t.Redirect)
}

func (r *rebuilding) authenticate(ctx context.Context, target string, was meta.ISCSIAuth,
	foreign func(string) bool) (err error) {
	if was.CHAP {
		err = meta.SetISCSIChap(ctx, r.Store, target, true)
	}
	for _, name := range append(slices.Clone(was.Accounts), was.Mutual) {
		switch {
		case err != nil || name == "":
		case foreign(name):
			err = block.Errorf(block.Exists,
				"its account %s is another one here, so it stays closed: use `firn iscsi account assign` and `firn iscsi lun add`", name)
		default:
			_, err = meta.AssignISCSIAccount(ctx, r.Store, name, target)
		}
	}
	return err
}

func (r *rebuilding) luns(ctx context.Context, t meta.ISCSITarget, there []meta.ISCSILUN) error {
	for _, l := range t.LUNs {
		what := fmt.Sprintf("LUN %d of %s", l.Number, t.Name)
		switch v, present := r.here[l.Volume]; {
		case slices.Contains(there, l) || slices.Contains(there, meta.ISCSILUN{Number: l.Number, Volume: v.ID}):
		case !present:
			r.missing("%s, which was a snapshot, or a volume that is not back: fill it with `firn iscsi lun add`", what)
		default:
			_, _, err := meta.AddISCSILUN(ctx, r.Store, t.Name, v.ID, int(l.Number))
			if err := r.note(what, err); err != nil {
				return err
			}
		}
	}
	return nil
}
