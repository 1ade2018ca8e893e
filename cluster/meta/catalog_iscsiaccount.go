package meta

import (
	"context"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
)

// CreateISCSIAccount creates an account that is not assigned to any target yet. It fails with Exists if the
// name is taken.
func CreateISCSIAccount(ctx context.Context, s Store, name string, secret Secret,
	mutual bool) (out ISCSIAccount, err error) {
	if err := CheckAccountName(name); err != nil {
		return out, err
	}
	if err := CheckSecret(secret); err != nil {
		return out, err
	}
	err = changeISCSI(ctx, s, "create the account", func(c *ISCSIConfig, e *iscsiEdit) error {
		switch {
		case c.Accounts[name] != nil:
			return block.Errorf(block.Exists, "there is an account %q already", name)
		case len(c.Accounts) >= MaxISCSIAccounts:
			return block.Errorf(block.NoSpace, "there are %d accounts, which is the limit", len(c.Accounts))
		}
		out = ISCSIAccount{Name: name, Secret: secret, Mutual: mutual}
		e.putAccount(&out)
		return nil
	})
	return out, err
}

// SetISCSISecret changes an account's secret for later logins.
func SetISCSISecret(ctx context.Context, s Store, name string, secret Secret) (out ISCSIAccount, err error) {
	if err := CheckSecret(secret); err != nil {
		return out, err
	}
	err = changeISCSI(ctx, s, "change the secret", func(c *ISCSIConfig, e *iscsiEdit) error {
		a, err := c.Account(name)
		if err != nil {
			return err
		}
		a.Secret = secret
		for _, target := range a.Targets {
			if err := c.checkSecrets(target); err != nil {
				return err
			}
		}
		out = *a
		e.putAccount(a)
		return nil
	})
	return out, err
}

// checkSecrets returns an error if an initiator's account has the same CHAP secret as the target's mutual
// account. Anyone who can log in with that secret could then pose as the target (RFC 7143, 9.2.1).
func (c *ISCSIConfig) checkSecrets(target string) error {
	auth, err := c.auth(target)
	if err != nil {
		return err
	}
	mutual := c.Accounts[auth.Mutual]
	for _, name := range auth.Accounts {
		if a := c.Accounts[name]; a != nil && mutual != nil && a.Secret.equal(mutual.Secret) {
			return block.Errorf(block.Invalid,
				"account %q, with which initiators log in to %s, and %q, with which the target proves itself, would have the same secret: the two must differ",
				a.Name, target, mutual.Name)
		}
	}
	return nil
}

// AssignISCSIAccount lets an account log in to a target, or to ISCSIDiscovery. A mutual account
// instead becomes the one with which the target authenticates itself, replacing any earlier one.
// From then on the target requires CHAP.
func AssignISCSIAccount(ctx context.Context, s Store, name, target string) (out ISCSIAccount, err error) {
	err = changeISCSI(ctx, s, "assign the account", func(c *ISCSIConfig, e *iscsiEdit) error {
		a, err := c.Account(name)
		if err != nil {
			return err
		}
		auth, err := c.auth(target)
		if err != nil {
			return err
		}
		if out = *a; slices.Contains(a.Targets, target) {
			return nil
		}
		switch {
		case len(a.Targets) >= MaxAccountTargets:
			return block.Errorf(block.NoSpace, "account %q enters %d targets, which is the limit",
				name, MaxAccountTargets)
		case !a.Mutual && len(auth.Accounts) >= MaxTargetAccounts:
			return block.Errorf(block.NoSpace, "%s has %d accounts, which is the limit", target, MaxTargetAccounts)
		case !a.Mutual:
			auth.Accounts = with(auth.Accounts, name)
		default:
			if old := c.Accounts[auth.Mutual]; old != nil {
				old.Targets = without(old.Targets, target)
				e.putAccount(old)
			}
			auth.Mutual = name
		}
		auth.CHAP = true
		if err := c.checkSecrets(target); err != nil {
			return err
		}
		a.Targets = with(a.Targets, target)
		out = *a
		e.putAccount(a)
		e.putAuth(target)
		return nil
	})
	return out, err
}

// UnassignISCSIAccount removes an account from a target or ISCSIDiscovery. CHAP stays required
// there until SetISCSIChap turns it off.
func UnassignISCSIAccount(ctx context.Context, s Store, name, target string) (out ISCSIAccount, err error) {
	err = changeISCSI(ctx, s, "unassign the account", func(c *ISCSIConfig, e *iscsiEdit) error {
		a, err := c.Account(name)
		if err != nil {
			return err
		}
		if !slices.Contains(a.Targets, target) {
			return block.Errorf(block.NotFound, "account %q is not assigned to %s", name, target)
		}
		a.Targets = without(a.Targets, target)
		out = *a
		e.putAccount(a)
		auth, err := c.auth(target)
		if err != nil {
			return nil // the account names a target that is gone
		}
		auth.Accounts = without(auth.Accounts, name)
		if auth.Mutual == name {
			auth.Mutual = ""
		}
		e.putAuth(target)
		return nil
	})
	return out, err
}

// SetISCSIChap sets whether a target, or ISCSIDiscovery, requires initiators to authenticate. It fails with Busy if
// authentication is turned off while accounts are assigned.
func SetISCSIChap(ctx context.Context, s Store, target string, on bool) error {
	return changeISCSI(ctx, s, "change CHAP", func(c *ISCSIConfig, e *iscsiEdit) error {
		auth, err := c.auth(target)
		if err != nil || auth.CHAP == on {
			return err
		}
		if names := with(auth.Accounts, auth.Mutual); !on && len(without(names, "")) > 0 {
			return block.Errorf(block.Busy, "%s has the accounts %s: unassign them first",
				target, strings.Join(without(names, ""), ", "))
		}
		auth.CHAP = on
		e.putAuth(target)
		return nil
	})
}

// RemoveISCSIAccount removes an account. It fails with Busy if targets name the account and force is not set. With
// force the account is first unassigned, and those targets still require CHAP.
func RemoveISCSIAccount(ctx context.Context, s Store, name string, force bool) error {
	for {
		var target string
		err := changeISCSI(ctx, s, "remove the account", func(c *ISCSIConfig, e *iscsiEdit) error {
			a, err := c.Account(name)
			if err != nil {
				return err
			}
			if target = ""; len(a.Targets) > 0 {
				target = a.Targets[0]
				return block.Errorf(block.Busy,
					"account %q is assigned to %s: unassign it first, or remove it with --force, which ends the sessions that entered by it",
					name, strings.Join(a.Targets, ", "))
			}
			e.remove(ISCSIAccountKey(name))
			return nil
		})
		if !force || target == "" {
			return err
		}
		if _, err := UnassignISCSIAccount(ctx, s, name, target); err != nil && block.KindOf(err) != block.NotFound {
			return err
		}
	}
}
