package meta

import (
	"cmp"
	"encoding/json"
	"hash/crc32"
	"slices"
	"time"

	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

// Limits of the access rules.
const (
	MaxGrants = 32768
	// MaxVolumeGrants bounds the grants for one UUID, which the volume's owner may add.
	MaxVolumeGrants = 1024
	MaxTokens       = 1024
	// MaxRevocations includes those that were undone, which are remembered for good.
	MaxRevocations = 8192

	// ruleParts is the number of keys that the rules are spread over. It is part of the format.
	ruleParts = 64
	// sessionPart follows them. Older builds do not read it, and its many removals move no horizon of grants.
	sessionPart = ruleParts
	accessParts = ruleParts + 1
	// maxPartBytes is the size at which a part takes no more grants. The rest of a value is left for revoking.
	maxPartBytes = MaxValueBytes / 2
	// keptRemovals is how many removed grants and tokens a part remembers one by one.
	keptRemovals = 32
)

// The kinds of entries.
const (
	kindGrant   = "grant"
	kindToken   = "token"
	kindRevoked = "revoked"
	kindMode    = "mode"
	kindInvited = "invited"
	kindSession = "session"
)

// AccessEntry is one of the access rules, or its removal.
type AccessEntry struct {
	// These fields identify the entry.
	Kind    string        `json:"kind"`
	Who     string        `json:"who,omitempty"`
	Role    authz.Role    `json:"role,omitempty"`
	Pattern authz.Pattern `json:"pattern,omitempty"`
	For     string        `json:"for,omitempty"`
	Hash    string        `json:"hash,omitempty"`

	Mode authz.Mode `json:"mode,omitempty"`
	// Session is a sessionRecord in JSON.
	Session string `json:"session,omitempty"`
	// Expires is in seconds since 1970.
	Expires int64 `json:"expires,omitempty"`
	Gone    bool  `json:"gone,omitempty"`
	// Stamp orders the versions of an entry. It is above all earlier stamps of its part, whatever the clock says,
	// and otherwise the time in milliseconds since 1970.
	Stamp int64 `json:"stamp"`
}

// GrantEntry returns the entry of a grant.
func GrantEntry(g authz.Grant) AccessEntry {
	return AccessEntry{Kind: kindGrant, Who: g.Who, Role: g.Role, Pattern: g.Pattern, For: g.For}
}

// TokenEntry returns the entry of a token.
func TokenEntry(t authz.Token) AccessEntry {
	return AccessEntry{Kind: kindToken, Who: t.Name, Hash: t.Fingerprint, Expires: t.Expires.Unix()}
}

// RevokedEntry returns the entry that revokes a name or a fingerprint.
func RevokedEntry(who string) AccessEntry { return AccessEntry{Kind: kindRevoked, Who: who} }

// ModeEntry returns the entry that sets the mode.
func ModeEntry(m authz.Mode) AccessEntry { return AccessEntry{Kind: kindMode, Mode: m} }

// InvitedEntry returns the entry that makes Report the default mode. It cannot replace a mode that was set, not even
// one that a restored store has forgotten.
func InvitedEntry() AccessEntry { return AccessEntry{Kind: kindInvited} }

// Removal returns the entry that removes e.
func (e AccessEntry) Removal() AccessEntry {
	e.Gone = true
	return e
}

// opens reports whether the entry lets somebody in. It is safe to lose such an entry, and no other.
func (e AccessEntry) opens() bool {
	return e.Kind == kindGrant || e.Kind == kindToken || e.Kind == kindSession
}

// part returns the number of the entry's part. The mode is in part 0, and all grants for a UUID are in the same one.
func (e AccessEntry) part() int {
	if e.Kind == kindSession {
		return sessionPart
	}
	key := string(e.Pattern)
	if _, byID := e.Pattern.ID(); !byID {
		key += e.Who
	}
	return int(crc32.ChecksumIEEE([]byte(key)) % ruleParts)
}

func compareEntries(a, b AccessEntry) int {
	return cmp.Or(cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.Who, b.Who), cmp.Compare(a.Role, b.Role),
		cmp.Compare(a.Pattern, b.Pattern), cmp.Compare(a.For, b.For), cmp.Compare(a.Hash, b.Hash))
}

// strictness decides between versions of an entry that have the same stamp.
func (e AccessEntry) strictness() int {
	if e.Gone != e.opens() {
		return -2
	}
	return -slices.Index([]authz.Mode{authz.Report, authz.Open}, e.Mode)
}

// latest sorts entries, and keeps only the latest version of each.
func latest(entries []AccessEntry) []AccessEntry {
	slices.SortFunc(entries, func(a, b AccessEntry) int {
		return cmp.Or(compareEntries(a, b), cmp.Compare(b.Stamp, a.Stamp), b.strictness()-a.strictness(),
			cmp.Compare(a.Expires, b.Expires), cmp.Compare(a.Mode, b.Mode))
	})
	return slices.CompactFunc(entries, func(a, b AccessEntry) bool { return compareEntries(a, b) == 0 })
}

// accessPart is the value of one key. Its entries are sorted, and never modified.
type accessPart struct {
	V int `json:"v"`
	// Horizon stands for the removals that are no longer listed: a grant or token with a stamp up to it was removed,
	// unless it is among the entries.
	Horizon int64         `json:"horizon,omitempty"`
	Entries []AccessEntry `json:"entries,omitempty"`
}

func (p accessPart) equal(o accessPart) bool {
	return p.Horizon == o.Horizon && slices.Equal(p.Entries, o.Entries)
}

func (p accessPart) find(e AccessEntry) (AccessEntry, bool) {
	if i, found := slices.BinarySearchFunc(p.Entries, e, compareEntries); found {
		return p.Entries[i], true
	}
	return AccessEntry{}, false
}

// dropped reports whether e is behind the horizon, and not listed.
func (p accessPart) dropped(e AccessEntry) bool {
	_, listed := p.find(e)
	return e.opens() && e.Stamp <= p.Horizon && !listed
}

func (p accessPart) merge(o accessPart) accessPart {
	if p.equal(o) {
		return o
	}
	return accessPart{V: Format, Horizon: max(p.Horizon, o.Horizon),
		Entries: slices.DeleteFunc(latest(slices.Concat(p.Entries, o.Entries)),
			func(e AccessEntry) bool { return p.dropped(e) || o.dropped(e) })}
}

func (p accessPart) with(changes []AccessEntry, now int64) accessPart {
	stamp := max(now, p.Horizon+1)
	for _, e := range p.Entries {
		stamp = max(stamp, e.Stamp+1)
	}
	entries := slices.Clone(p.Entries)
	for _, e := range changes {
		was, _ := p.find(e)
		// What closes the cluster is stamped anew even if it is there: a server that is down may know its undoing.
		if e.Stamp = was.Stamp; e != was || e.Kind == kindMode || e.Kind == kindRevoked {
			e.Stamp = stamp
			entries = append(entries, e)
		}
	}
	entries = latest(entries)
	var removals []int64
	for _, e := range entries {
		if e.Gone && e.opens() {
			removals = append(removals, e.Stamp)
		}
	}
	if slices.Sort(removals); len(removals) > keptRemovals {
		p.Horizon = max(p.Horizon, removals[len(removals)-keptRemovals-1])
	}
	return accessPart{V: Format, Horizon: p.Horizon, Entries: slices.DeleteFunc(entries,
		func(e AccessEntry) bool { return e.Gone && e.opens() && e.Stamp <= p.Horizon })}
}

// Access is all that a cluster stores about access, with enough of its history to merge two copies (decision 35).
// The zero value is an open cluster. Its methods do not modify it.
type Access struct{ parts [accessParts]accessPart }

// Equal reports whether a and b have the same entries.
func (a Access) Equal(b Access) bool {
	return slices.EqualFunc(a.parts[:], b.parts[:], accessPart.equal)
}

// Removed reports whether a remembers the removal of an entry.
func (a Access) Removed(e AccessEntry) bool {
	was, _ := a.parts[e.part()].find(e)
	return was.Gone
}

// Merge returns the latest version of each entry of a and b. So merging with an older copy changes nothing.
func (a Access) Merge(b Access) Access {
	for i := range a.parts {
		a.parts[i] = a.parts[i].merge(b.parts[i])
	}
	return a
}

// With returns a after some changes. It fails with NoSpace if they add something beyond its limit.
func (a Access) With(now time.Time, changes ...AccessEntry) (Access, error) {
	var byPart [accessParts][]AccessEntry
	for _, e := range changes {
		byPart[e.part()] = append(byPart[e.part()], e)
	}
	next := a
	for i, some := range byPart {
		if len(some) == 0 {
			continue
		}
		next.parts[i] = a.parts[i].with(some, now.UnixMilli())
		added := slices.DeleteFunc(some, func(e AccessEntry) bool {
			was, listed := a.parts[i].find(e)
			return e.Gone || listed && !was.Gone
		})
		if err := next.checkLimits(next.parts[i], added); err != nil {
			return a, err
		}
	}
	return next, nil
}

// checkLimits checks the limits of the entries that were added to the part p.
func (a Access) checkLimits(p accessPart, added []AccessEntry) error {
	kinds, patterns, bytes := map[string]int{}, map[authz.Pattern]int{}, len(encode(p))
	for e := range a.entries {
		if !e.Gone || !e.opens() {
			kinds[e.Kind]++
		}
	}
	for _, e := range p.Entries {
		if _, byID := e.Pattern.ID(); byID && !e.Gone {
			patterns[e.Pattern]++
		}
	}
	for _, e := range added {
		switch n := kinds[e.Kind]; {
		case e.Kind == kindGrant && (n > MaxGrants || patterns[e.Pattern] > MaxVolumeGrants || bytes > maxPartBytes):
			return block.Errorf(block.NoSpace,
				"there is no room for this grant (at most %d, and %d for one UUID): take some back with `firn access revoke`, or use patterns",
				MaxGrants, MaxVolumeGrants)
		case e.Kind == kindToken && n > MaxTokens:
			return block.Errorf(block.NoSpace, "there are %d tokens, which is the limit: remove some with `firn token rm`",
				MaxTokens)
		case e.Kind == kindSession && (n > MaxSessions || bytes > maxPartBytes):
			return block.Errorf(block.NoSpace,
				"there is no room for another session of the console (at most %d): an admin ends all with `firn console --sign-out-all`",
				MaxSessions)
		case e.Kind == kindRevoked && n > MaxRevocations:
			return block.Errorf(block.NoSpace, "%d names were revoked, which is the limit: take back the grants instead",
				MaxRevocations)
		}
	}
	return nil
}

func (a Access) entries(yield func(AccessEntry) bool) {
	for _, p := range a.parts {
		for _, e := range p.Entries {
			if !yield(e) {
				return
			}
		}
	}
}

// Rules returns the rules in force, in no particular order.
func (a Access) Rules() (r authz.Rules) {
	unset := authz.Open
	for e := range a.entries {
		switch {
		case e.Gone:
		case e.Kind == kindGrant:
			r.Grants = append(r.Grants, authz.Grant{Who: e.Who, Role: e.Role, Pattern: e.Pattern, For: e.For})
		case e.Kind == kindToken:
			r.Tokens = append(r.Tokens, authz.Token{Name: e.Who, Fingerprint: e.Hash, Expires: time.Unix(e.Expires, 0)})
		case e.Kind == kindSession:
			r.Sessions = append(r.Sessions, e.session())
		case e.Kind == kindRevoked:
			r.Revoked = append(r.Revoked, e.Who)
		case e.Kind == kindMode:
			r.Mode = cmp.Or(e.Mode, authz.Enforce)
		case e.Kind == kindInvited:
			unset = authz.Report
		}
	}
	r.Mode = cmp.Or(r.Mode, unset)
	return r
}

// accessCopy is the content of a server's file.
type accessCopy struct {
	V     int             `json:"v"`
	CRC   uint32          `json:"crc"`
	Parts json.RawMessage `json:"parts"`
}

// MaxAccessCopyBytes bounds the result of EncodeAccessCopy.
const MaxAccessCopyBytes = (accessParts + 1) * MaxValueBytes

// EncodeAccessCopy returns the form in which servers keep a on their disks.
func EncodeAccessCopy(a Access) []byte {
	parts := encode(a.parts)
	return encode(accessCopy{V: Format, CRC: crc32.ChecksumIEEE(parts), Parts: parts})
}

// DecodeAccessCopy is the inverse of EncodeAccessCopy.
func DecodeAccessCopy(text []byte) (a Access, _ error) {
	var c accessCopy
	if json.Unmarshal(text, &c) != nil || c.V != Format || crc32.ChecksumIEEE(c.Parts) != c.CRC ||
		json.Unmarshal(c.Parts, &a.parts) != nil {
		return Access{}, block.Errorf(block.Corrupt, "the file is damaged, or was written by a newer build")
	}
	return a, nil
}
