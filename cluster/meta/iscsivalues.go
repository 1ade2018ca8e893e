package meta

import (
	"crypto/subtle"
	"log/slog"
	"net/netip"
	"regexp"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
)

// Limits of iSCSI targets. Each change is one transaction of at most MaxTxnOps operations, and a
// target changes together with its LUNs and accounts.
const (
	MaxISCSITargets  = 1024
	MaxISCSIAccounts = 256
	// Per target.
	MaxTargetLUNs     = 64
	MaxTargetRules    = 64
	MaxTargetAccounts = 16
	// MaxAccountTargets bounds the targets that an account is assigned to. MaxVolumeTargets bounds the
	// targets that contain a volume.
	MaxAccountTargets = 256
	MaxVolumeTargets  = 16
	// MaxLUN is the highest number of a LUN.
	MaxLUN = 1<<14 - 1
	// MinSecretBytes and MaxSecretBytes bound a CHAP secret (RFC 7143, 12.1.3).
	MinSecretBytes = 12
	MaxSecretBytes = 255
	maxISCSIName   = 223
)

// ISCSIDiscovery can be passed in place of a target name to select discovery sessions. It is not a valid iSCSI name.
const ISCSIDiscovery = "discovery"

// Secret is a CHAP secret. It is hidden when printed or logged, even as part of another value.
type Secret string

const noSecret = "(secret)"

// String hides the secret.
func (Secret) String() string { return noSecret }

// GoString hides the secret.
func (Secret) GoString() string { return noSecret }

// LogValue hides the secret.
func (Secret) LogValue() slog.Value { return slog.StringValue(noSecret) }

// Reveal returns the secret, for CHAP.
func (s Secret) Reveal() string { return string(s) }

func (s Secret) equal(t Secret) bool { return subtle.ConstantTimeCompare([]byte(s), []byte(t)) == 1 }

// CheckSecret returns an error of kind Invalid if s is not a valid CHAP secret. The error does not
// reveal s.
func CheckSecret(s Secret) error {
	switch {
	case len(s) < MinSecretBytes:
		return block.Errorf(block.Invalid, "the secret has %d bytes: CHAP needs at least %d, best drawn at random",
			len(s), MinSecretBytes)
	case len(s) > MaxSecretBytes:
		return block.Errorf(block.Invalid, "the secret has %d bytes, at most %d are allowed", len(s), MaxSecretBytes)
	case strings.ContainsFunc(string(s), func(r rune) bool { return r < ' ' || r > '~' }):
		return block.Errorf(block.Invalid,
			"the secret has characters other than printable ASCII, which initiators encode differently")
	}
	return nil
}

// ISCSIAuth sets how initiators authenticate.
type ISCSIAuth struct {
	// CHAP is set once an account was assigned, and stays set when the last account is removed;
	// then nobody can log in. Without CHAP no authentication is needed.
	CHAP bool `json:"chap,omitempty"`
	// Accounts lists the accounts that may log in, sorted.
	Accounts []string `json:"accounts,omitempty"`
	// Mutual is the account with which the target authenticates itself, or empty.
	Mutual string `json:"mutual,omitempty"`
}

// ISCSILUN is a volume or a snapshot, and its LUN.
type ISCSILUN struct {
	Number uint16         `json:"lun"`
	Volume block.VolumeID `json:"volume"`
}

// ISCSIRule admits initiators by name and network. An empty field matches all.
type ISCSIRule struct {
	Initiator string `json:"initiator,omitempty"`
	// CIDR has no bits set beyond its prefix length.
	CIDR string `json:"cidr,omitempty"`
	// LUNs lists the LUNs that matching initiators see, in ascending order; nil means all.
	LUNs []uint16 `json:"luns,omitempty"`
}

// Matches reports whether the rule applies to an initiator.
func (r *ISCSIRule) Matches(initiator string, from netip.Addr) bool {
	if r.Initiator != "" && r.Initiator != initiator {
		return false
	}
	if r.CIDR == "" {
		return true
	}
	p, err := netip.ParsePrefix(r.CIDR)
	return err == nil && p.Contains(from.Unmap().WithZone(""))
}

// Subject describes the initiators that the rule applies to.
func (r *ISCSIRule) Subject() string {
	switch {
	case r.Initiator == "" && r.CIDR == "":
		return "any initiator"
	case r.Initiator == "":
		return "any initiator from " + r.CIDR
	case r.CIDR == "":
		return r.Initiator
	}
	return r.Initiator + " from " + r.CIDR
}

// ISCSITarget is a target created by an operator.
type ISCSITarget struct {
	V    int    `json:"v"`
	Name string `json:"name"`
	// LUNs are in ascending order.
	LUNs []ISCSILUN `json:"luns,omitempty"`
	// Rules admit initiators. Without rules nobody may log in.
	Rules []ISCSIRule `json:"rules,omitempty"`
	// Redirect sends initiators to the gateway that owns the volumes.
	Redirect bool `json:"redirect,omitempty"`
	ISCSIAuth
}

// Admits reports whether an initiator may log in, and returns the LUNs that it sees.
func (t *ISCSITarget) Admits(initiator string, from netip.Addr) (luns []ISCSILUN, ok bool) {
	all, seen := false, map[uint16]bool{}
	for i := range t.Rules {
		r := &t.Rules[i]
		if !r.Matches(initiator, from) {
			continue
		}
		ok = true
		all = all || r.LUNs == nil
		for _, n := range r.LUNs {
			seen[n] = true
		}
	}
	if all {
		return t.LUNs, true
	}
	for _, l := range t.LUNs {
		if seen[l.Number] {
			luns = append(luns, l)
		}
	}
	return luns, ok
}

// ISCSIAccount is a CHAP user name with its secret.
type ISCSIAccount struct {
	V      int    `json:"v"`
	Name   string `json:"name"`
	Secret Secret `json:"secret"`
	// Mutual means that targets use the account to authenticate themselves.
	Mutual bool `json:"mutual,omitempty"`
	// Targets are the targets that name the account, sorted. They may include ISCSIDiscovery.
	Targets []string `json:"targets,omitempty"`
}

// ISCSIUses lists the targets that contain a volume. The volume cannot be removed while the list is not
// empty. A volume that was taken out of all targets keeps this key, without targets, until it is removed.
type ISCSIUses struct {
	V       int      `json:"v"`
	Targets []string `json:"targets"`
	// Snapshot means that the key belongs to a snapshot. Such a key is deleted when the snapshot leaves
	// its last target.
	Snapshot bool `json:"snapshot,omitempty"`
}

// CheckISCSIName returns an error of kind Invalid if name is not the normal form of an iSCSI node
// name (RFC 7143, 4.2.7; RFC 3722). It also accepts '_', which appears in names of virtual machines
// and in gotgt's own example.
func CheckISCSIName(name string) error {
	bad := func(why string) error {
		return block.Errorf(block.Invalid,
			"iSCSI name %.80q: %s; use iqn.YEAR-MONTH.DOMAIN:REST, eui. or naa. and hexadecimal digits, in lower case",
			name, why)
	}
	switch {
	case len(name) > maxISCSIName:
		return bad("it is longer than 223 bytes")
	case !strings.HasPrefix(name, "iqn.") && !strings.HasPrefix(name, "eui.") && !strings.HasPrefix(name, "naa.") ||
		len(name) < 5:
		return bad("it begins with none of iqn., eui. and naa.")
	}
	for _, c := range name {
		if !(c >= 'a' && c <= 'z' || c >= '0' && c <= '9' || c == '-' || c == '.' || c == ':' || c == '_') {
			return bad("only a-z, 0-9, '-', '.', ':' and '_' are allowed")
		}
	}
	return nil
}

// CheckISCSITargetName is like CheckISCSIName, but stricter: an iqn. name must have a date and a domain
// (RFC 7143, 4.2.7.4). Initiator names are not held to this rule, because some of them break it.
func CheckISCSITargetName(name string) error {
	if err := CheckISCSIName(name); err != nil {
		return err
	}
	if strings.HasPrefix(name, "iqn.") && !iqnName.MatchString(name) {
		return block.Errorf(block.Invalid,
			"iSCSI name %.80q: after iqn. comes a month and a domain, as in iqn.2026-11.io.firn:vms; a name without iqn. is completed", name)
	}
	return nil
}

var iqnName = regexp.MustCompile(`^iqn\.[0-9]{4}-(0[1-9]|1[0-2])\.[a-z0-9-]+(\.[a-z0-9-]+)*(:.+)?$`)

// CheckAccountName returns an error of kind Invalid if name is not a valid account name. It may be
// as long as an iSCSI name, because many sites name accounts after their initiators.
func CheckAccountName(name string) error {
	if name == "" || len(name) > maxISCSIName ||
		strings.ContainsFunc(name, func(r rune) bool { return r <= ' ' || r > '~' || r == '/' || r == '%' }) {
		return block.Errorf(block.Invalid,
			"account name %.80q: use 1 to %d printable ASCII characters other than '/', '%%' and blanks",
			name, maxISCSIName)
	}
	return nil
}

// normal checks a rule and converts it to its normal form.
func (r *ISCSIRule) normal() error {
	if r.Initiator = strings.ToLower(r.Initiator); r.Initiator != "" {
		if err := CheckISCSIName(r.Initiator); err != nil {
			return err
		}
	}
	if r.CIDR != "" {
		p, err := netip.ParsePrefix(r.CIDR)
		if a, notAddr := netip.ParseAddr(r.CIDR); err != nil && notAddr == nil && a.Zone() == "" {
			p, err = a.Prefix(a.BitLen())
		}
		if err != nil || p.Addr().Is4In6() {
			return block.Errorf(block.Invalid,
				"%.80q is no network: write it as 192.0.2.0/24 or 2001:db8::/32, or as one address", r.CIDR)
		}
		r.CIDR = p.Masked().String()
	}
	slices.Sort(r.LUNs)
	r.LUNs = slices.Compact(r.LUNs)
	if len(r.LUNs) > MaxTargetLUNs || len(r.LUNs) > 0 && r.LUNs[len(r.LUNs)-1] > MaxLUN {
		return block.Errorf(block.Invalid, "a rule names at most %d LUNs, up to number %d", MaxTargetLUNs, MaxLUN)
	}
	return nil
}

// DecodeISCSITarget decodes and checks a target.
func DecodeISCSITarget(kv KV) (t ISCSITarget, err error) {
	if err = decode(kv, &t, &t.V); err != nil {
		return ISCSITarget{}, err
	}
	if ISCSITargetKey(t.Name) != kv.Key || len(t.LUNs) > MaxTargetLUNs || len(t.Rules) > MaxTargetRules ||
		len(t.Accounts) > MaxTargetAccounts {
		return ISCSITarget{}, block.Errorf(block.Corrupt, "key %q: a target of another name, or beyond the limits",
			kv.Key)
	}
	for i, l := range t.LUNs {
		if l.Volume.IsZero() || l.Number > MaxLUN || i > 0 && l.Number <= t.LUNs[i-1].Number {
			return ISCSITarget{}, block.Errorf(block.Corrupt, "key %q: a LUN without a volume, or out of order", kv.Key)
		}
	}
	return t, nil
}

// DecodeISCSIAccount decodes and checks an account.
func DecodeISCSIAccount(kv KV) (a ISCSIAccount, err error) {
	if err = decode(kv, &a, &a.V); err == nil && (ISCSIAccountKey(a.Name) != kv.Key || CheckSecret(a.Secret) != nil) {
		err = block.Errorf(block.Corrupt, "key %q: an account of another name, or without a secret", kv.Key)
	}
	return a, err
}

// DecodeISCSIUses decodes the targets of a volume.
func DecodeISCSIUses(kv KV) (u ISCSIUses, err error) {
	if !kv.Exists() {
		return ISCSIUses{}, nil
	}
	err = decode(kv, &u, &u.V)
	return u, err
}

// discoveryValue is the value of ISCSIDiscoveryKey.
type discoveryValue struct {
	V int `json:"v"`
	ISCSIAuth
}

// ISCSITargetKey returns the key of a target.
func ISCSITargetKey(name string) string { return ISCSITargetsPrefix + name }

// ISCSIAccountKey returns the key of an account.
func ISCSIAccountKey(name string) string { return ISCSIAccountsPrefix + name }

// ISCSIUsesKey returns the key that lists the targets of a volume.
func ISCSIUsesKey(id block.VolumeID) string { return ISCSIUsesPrefix + id.String() }
