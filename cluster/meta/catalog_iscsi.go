package meta

import (
	"context"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
)

// ISCSIConfig is the complete iSCSI configuration made by operators, at one revision of the store.
type ISCSIConfig struct {
	Targets   map[string]*ISCSITarget
	Accounts  map[string]*ISCSIAccount
	Discovery ISCSIAuth
	// Uses lists the targets of each volume that is, or once was, in a target. The list of a volume
	// that is no longer in any target is empty.
	Uses map[block.VolumeID][]string
	// Snapshots marks the keys of Uses that are snapshots rather than volumes.
	Snapshots map[block.VolumeID]bool
	// NBDRules lists the gateways that close all volumes with --nbd-allow, sorted.
	NBDRules []string

	kvs map[string]KV
}

// LoadISCSI reads the configuration.
func LoadISCSI(ctx context.Context, s Store) (*ISCSIConfig, error) {
	kvs, _, err := s.List(ctx, ISCSIPrefix)
	if err != nil {
		return nil, err
	}
	c := &ISCSIConfig{Targets: map[string]*ISCSITarget{}, Accounts: map[string]*ISCSIAccount{},
		Uses: map[block.VolumeID][]string{}, Snapshots: map[block.VolumeID]bool{}, kvs: map[string]KV{}}
	for _, kv := range kvs {
		if err := c.take(kv); err != nil {
			return nil, err
		}
		c.kvs[kv.Key] = kv
	}
	return c, nil
}

// take decodes one key into c. It ignores unknown keys, which a newer build may have added.
func (c *ISCSIConfig) take(kv KV) error {
	switch {
	case strings.HasPrefix(kv.Key, ISCSITargetsPrefix):
		t, err := DecodeISCSITarget(kv)
		c.Targets[t.Name] = &t
		return err
	case strings.HasPrefix(kv.Key, ISCSIAccountsPrefix):
		a, err := DecodeISCSIAccount(kv)
		c.Accounts[a.Name] = &a
		return err
	case strings.HasPrefix(kv.Key, ISCSIUsesPrefix):
		id, err := block.ParseUUID(strings.TrimPrefix(kv.Key, ISCSIUsesPrefix))
		if err != nil {
			return block.Wrap(block.Corrupt, err, "key %q names no volume", kv.Key)
		}
		u, err := DecodeISCSIUses(kv)
		if c.Uses[id] = u.Targets; u.Snapshot {
			c.Snapshots[id] = true
		}
		return err
	case strings.HasPrefix(kv.Key, ISCSINBDRulesPrefix):
		c.NBDRules = append(c.NBDRules, strings.TrimPrefix(kv.Key, ISCSINBDRulesPrefix))
	case kv.Key == ISCSIDiscoveryKey:
		var d discoveryValue
		err := decode(kv, &d, &d.V)
		c.Discovery = d.ISCSIAuth
		return err
	}
	return nil
}

// Target returns a target. It fails with NotFound if there is none with that name.
func (c *ISCSIConfig) Target(name string) (*ISCSITarget, error) {
	if t := c.Targets[name]; t != nil {
		return t, nil
	}
	return nil, block.Errorf(block.NotFound,
		"there is no target %.223q that was made by command; `firn iscsi target ls` lists them, and `firn iscsi target create` makes one",
		name)
}

// Account returns an account. It fails with NotFound if there is none with that name.
func (c *ISCSIConfig) Account(name string) (*ISCSIAccount, error) {
	if a := c.Accounts[name]; a != nil {
		return a, nil
	}
	return nil, block.Errorf(block.NotFound, "there is no account %.80q; `firn iscsi account ls` lists them", name)
}

// auth returns the authentication settings of a target or of ISCSIDiscovery.
func (c *ISCSIConfig) auth(target string) (*ISCSIAuth, error) {
	if target == ISCSIDiscovery {
		return &c.Discovery, nil
	}
	t, err := c.Target(target)
	if err != nil {
		return nil, err
	}
	return &t.ISCSIAuth, nil
}

func (c *ISCSIConfig) kv(key string) KV {
	if kv, ok := c.kvs[key]; ok {
		return kv
	}
	return KV{Key: key}
}

// iscsiEdit builds the transaction for one change of the iSCSI configuration.
type iscsiEdit struct {
	c *ISCSIConfig
	t Txn
}

func (e *iscsiEdit) put(key string, value any) {
	e.t.If = append(e.t.If, Unchanged(e.c.kv(key)))
	e.t.Then = append(e.t.Then, Put(key, encode(value), 0))
}

func (e *iscsiEdit) remove(key string) {
	e.t.If = append(e.t.If, Unchanged(e.c.kv(key)))
	e.t.Then = append(e.t.Then, Delete(key))
}

func (e *iscsiEdit) putTarget(t *ISCSITarget) { t.V = Format; e.put(ISCSITargetKey(t.Name), t) }

func (e *iscsiEdit) putAccount(a *ISCSIAccount) { a.V = Format; e.put(ISCSIAccountKey(a.Name), a) }

// putAuth stores the authentication settings that e.c has for a target or for discovery.
func (e *iscsiEdit) putAuth(target string) {
	if target == ISCSIDiscovery {
		e.put(ISCSIDiscoveryKey, discoveryValue{Format, e.c.Discovery})
		return
	}
	e.putTarget(e.c.Targets[target])
}

// putUses stores a volume's list of targets, even if it is empty. A volume without this key gets an
// automatic target, which could admit initiators that the volume's last target kept out. Snapshots have no
// automatic targets, so their empty lists are deleted.
func (e *iscsiEdit) putUses(id block.VolumeID, targets []string) {
	if e.c.Snapshots[id] && len(targets) == 0 {
		e.remove(ISCSIUsesKey(id))
		return
	}
	e.put(ISCSIUsesKey(id), ISCSIUses{Format, targets, e.c.Snapshots[id]})
}

// changeISCSI calls change with the current configuration, and repeats this until the result is
// written in one transaction.
func changeISCSI(ctx context.Context, s Store, what string, change func(c *ISCSIConfig, e *iscsiEdit) error) error {
	return attempt(ctx, what, func() (bool, error) {
		c, err := LoadISCSI(ctx, s)
		if err != nil {
			return false, err
		}
		e := &iscsiEdit{c: c}
		if err := change(c, e); err != nil || len(e.t.Then) == 0 {
			return err == nil, err
		}
		r, err := s.Txn(ctx, e.t)
		return r.Succeeded, err
	})
}

// with returns a sorted copy of list that includes the given string, or list itself if it already contains
// the string.
func with(list []string, one string) []string {
	if slices.Contains(list, one) {
		return list
	}
	list = append(slices.Clone(list), one)
	slices.Sort(list)
	return list
}

func without(list []string, one string) []string {
	return slices.DeleteFunc(slices.Clone(list), func(s string) bool { return s == one })
}

// CreateISCSITarget creates a target that has no LUNs yet. rules say which initiators it admits. It fails with
// Exists if the name is taken.
func CreateISCSITarget(ctx context.Context, s Store, name string, rules ...ISCSIRule) (out ISCSITarget, err error) {
	if err := CheckISCSITargetName(name); err != nil {
		return out, err
	}
	for i := range rules {
		if err := rules[i].normal(); err != nil {
			return out, err
		}
	}
	err = changeISCSI(ctx, s, "create the target", func(c *ISCSIConfig, e *iscsiEdit) error {
		switch {
		case c.Targets[name] != nil:
			return block.Errorf(block.Exists, "there is a target %q already", name)
		case len(c.Targets) >= MaxISCSITargets:
			return block.Errorf(block.NoSpace, "there are %d targets, which is the limit", len(c.Targets))
		}
		out = ISCSITarget{Name: name, Rules: rules}
		e.putTarget(&out)
		return nil
	})
	return out, err
}

// RemoveISCSITarget removes a target. Its accounts and volumes stay.
func RemoveISCSITarget(ctx context.Context, s Store, name string) error {
	return changeISCSI(ctx, s, "remove the target", func(c *ISCSIConfig, e *iscsiEdit) error {
		t, err := c.Target(name)
		if err != nil {
			return err
		}
		for _, l := range t.LUNs {
			e.putUses(l.Volume, without(c.Uses[l.Volume], name))
		}
		for _, account := range append(slices.Clone(t.Accounts), t.Mutual) {
			if a := c.Accounts[account]; a != nil {
				a.Targets = without(a.Targets, name)
				e.putAccount(a)
			}
		}
		e.remove(ISCSITargetKey(name))
		return nil
	})
}

// AnyLUN makes AddISCSILUN choose the lowest free LUN.
const AnyLUN = -1

// AddISCSILUN adds a volume to a target, under a given LUN or AnyLUN. It fails with Exists if the LUN is
// taken or the volume is already in the target.
func AddISCSILUN(ctx context.Context, s Store, target string, id block.VolumeID,
	number int) (out ISCSITarget, lun uint16, err error) {
	return addLUN(ctx, s, target, id, number, func(e *iscsiEdit) (string, error) {
		v, volume, err := readVolume(ctx, s, id)
		if err == nil && v.State == Deleting {
			err = block.Errorf(block.NotFound, "volume %q is being deleted", v.Name)
		}
		e.mark(v, volume)
		return v.Name, err
	})
}

// addLUN adds a volume or a snapshot to a target. The callback pin returns the name of that volume or
// snapshot, and adds conditions that make the edit fail if the volume or snapshot is removed concurrently.
func addLUN(ctx context.Context, s Store, target string, id block.VolumeID, number int,
	pin func(*iscsiEdit) (name string, err error)) (out ISCSITarget, lun uint16, err error) {
	if number > MaxLUN || number < AnyLUN {
		return out, 0, block.Errorf(block.Invalid, "LUN %d: use 0 to %d", number, MaxLUN)
	}
	err = changeISCSI(ctx, s, "add the LUN", func(c *ISCSIConfig, e *iscsiEdit) error {
		t, err := c.Target(target)
		if err != nil {
			return err
		}
		name, err := pin(e)
		if err != nil {
			return err
		}
		if lun, err = t.freeLUN(number, id, name); err != nil {
			return err
		}
		if len(c.Uses[id]) >= MaxVolumeTargets {
			return block.Errorf(block.NoSpace, "volume %q is in %d targets, which is the limit",
				name, MaxVolumeTargets)
		}
		t.LUNs = append(t.LUNs, ISCSILUN{lun, id})
		slices.SortFunc(t.LUNs, func(a, b ISCSILUN) int { return int(a.Number) - int(b.Number) })
		out = *t
		e.putTarget(t)
		e.putUses(id, with(c.Uses[id], target))
		return nil
	})
	return out, lun, err
}

// freeLUN returns the LUN to assign to a volume: the requested one, or the lowest free one if AnyLUN is
// requested.
func (t *ISCSITarget) freeLUN(number int, id block.VolumeID, name string) (uint16, error) {
	if len(t.LUNs) >= MaxTargetLUNs {
		return 0, block.Errorf(block.NoSpace, "target %q has %d LUNs, which is the limit", t.Name, MaxTargetLUNs)
	}
	free := 0
	for _, l := range t.LUNs {
		if l.Volume == id {
			return 0, block.Errorf(block.Exists, "volume %q is LUN %d of target %q already", name, l.Number, t.Name)
		}
		if int(l.Number) == number {
			return 0, block.Errorf(block.Exists,
				"target %q has a LUN %d already: volume %s; without a number the volume gets the next free one",
				t.Name, number, l.Volume)
		}
		if int(l.Number) == free {
			free++
		}
	}
	if number == AnyLUN {
		number = free
	}
	return uint16(number), nil
}

// SetISCSIRedirect sets whether initiators are sent to the gateway that owns the volumes.
func SetISCSIRedirect(ctx context.Context, s Store, target string, on bool) error {
	return changeISCSI(ctx, s, "change the redirection", func(c *ISCSIConfig, e *iscsiEdit) error {
		t, err := c.Target(target)
		if err != nil || t.Redirect == on {
			return err
		}
		t.Redirect = on
		e.putTarget(t)
		return nil
	})
}

// RemoveISCSILUN removes a LUN from a target. Rules that name the LUN stay unchanged.
func RemoveISCSILUN(ctx context.Context, s Store, target string, number uint16) (out ISCSITarget, err error) {
	err = changeISCSI(ctx, s, "remove the LUN", func(c *ISCSIConfig, e *iscsiEdit) error {
		t, err := c.Target(target)
		if err != nil {
			return err
		}
		i := slices.IndexFunc(t.LUNs, func(l ISCSILUN) bool { return l.Number == number })
		if i < 0 {
			return block.Errorf(block.NotFound, "target %q has no LUN %d", target, number)
		}
		id := t.LUNs[i].Volume
		t.LUNs = slices.Delete(t.LUNs, i, i+1)
		out = *t
		e.putTarget(t)
		e.putUses(id, without(c.Uses[id], target))
		return nil
	})
	return out, err
}

// PutISCSIRule adds a rule to a target. If there already is a rule for the same initiators, it
// replaces that rule's list of LUNs.
func PutISCSIRule(ctx context.Context, s Store, target string, rule ISCSIRule) (out ISCSITarget, err error) {
	if err := rule.normal(); err != nil {
		return out, err
	}
	err = changeISCSI(ctx, s, "add the rule", func(c *ISCSIConfig, e *iscsiEdit) error {
		t, err := c.Target(target)
		if err != nil {
			return err
		}
		if i := t.rule(rule); i >= 0 {
			t.Rules[i] = rule
		} else if len(t.Rules) >= MaxTargetRules {
			return block.Errorf(block.NoSpace, "target %q has %d rules, which is the limit", target, MaxTargetRules)
		} else {
			t.Rules = append(t.Rules, rule)
		}
		out = *t
		e.putTarget(t)
		return nil
	})
	return out, err
}

// rule returns the index of the rule for the same initiators, or -1.
func (t *ISCSITarget) rule(r ISCSIRule) int {
	return slices.IndexFunc(t.Rules, func(o ISCSIRule) bool { return o.Initiator == r.Initiator && o.CIDR == r.CIDR })
}

// RemoveISCSIRule removes the rule for the same initiators as rule.
func RemoveISCSIRule(ctx context.Context, s Store, target string, rule ISCSIRule) (out ISCSITarget, err error) {
	if err := rule.normal(); err != nil {
		return out, err
	}
	err = changeISCSI(ctx, s, "remove the rule", func(c *ISCSIConfig, e *iscsiEdit) error {
		t, err := c.Target(target)
		if err != nil {
			return err
		}
		i := t.rule(rule)
		if i < 0 {
			return block.Errorf(block.NotFound, "target %q has no rule about %s", target, rule.Subject())
		}
		t.Rules = slices.Delete(t.Rules, i, i+1)
		out = *t
		e.putTarget(t)
		return nil
	})
	return out, err
}

// CheckNoLUN returns an error of kind Busy if the volume or one of its snapshots is a LUN of a
// target.
func CheckNoLUN(ctx context.Context, s Store, v VolumeMeta) error {
	kv, err := s.Get(ctx, ISCSIUsesKey(v.ID))
	if err != nil {
		return err
	}
	return checkUses(ctx, s, v, kv)
}

// checkUses refuses to delete a volume that is in a target, or that has a snapshot in one.
func checkUses(ctx context.Context, s Store, v VolumeMeta, kv KV) error {
	u, err := DecodeISCSIUses(kv)
	if err != nil {
		return err
	}
	if len(u.Targets) == 0 {
		all, err := GetSnapshots(ctx, s, v.ID)
		if err != nil {
			return err
		}
		return CheckNoSnapshotLUN(ctx, s, v.ID, all.Snapshots...)
	}
	return block.Errorf(block.Busy,
		"volume %q is a LUN of iSCSI target %s: take it out with `firn iscsi lun rm %s %s` first", v.Name,
		strings.Join(u.Targets, ", "), u.Targets[0], v.Name)
}
