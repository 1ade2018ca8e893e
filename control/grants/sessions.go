package grants

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"slices"
	"strings"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

const (
	// linkMinutes is how long a link can be opened.
	linkMinutes = 10
	// sessionTime is how long a session lasts, unless its link says otherwise.
	sessionTime    = 12 * time.Hour
	maxSessionDays = 30
	// maxSessionsOfOne bounds the sessions of one name, and also its links. The one that would end first makes room.
	maxSessionsOfOne = 32
)

// Sessions makes and ends the sessions of the console (decision 42).
type Sessions struct{ *Keeper }

// Sessions returns the sessions among the keeper's rules.
func (k *Keeper) Sessions() Sessions { return Sessions{k} }

// Link returns a secret that SignIn takes once. The session will have those rights of maker that limit has, and last
// for so many seconds. Both may be zero.
func (s Sessions) Link(ctx context.Context, maker authz.Principal, limit authz.Role,
	seconds int64) (secret string, link authz.Session, _ error) {
	switch limit = cmp.Or(limit, authz.Admin); {
	case maker.Session != "":
		return "", link, block.Errorf(block.Denied, "a session cannot make another, which would outlast it: run `firn console`")
	case limit == authz.Member || !slices.Contains(authz.Roles, limit):
		return "", link, block.Errorf(block.Invalid,
			"%.40q is no role for a session: use viewer, read, use, backup, owner or admin", limit)
	case seconds < 0 || seconds > maxSessionDays*24*60*60:
		return "", link, block.Errorf(block.Invalid, "a session lasts for 1 s to %d days: give another --expires",
			maxSessionDays)
	}
	secret = authz.LinkPrefix + rand.Text()
	link = newSession(secret, maker.Delegate(limit), linkMinutes*time.Minute)
	link.Lasts = cmp.Or(time.Duration(seconds)*time.Second, sessionTime)
	return secret, link, s.Change(ctx,
		func(rules authz.Rules) ([]meta.AccessEntry, error) { return addSession(rules, link), nil }, nil)
}

func newSession(secret string, maker authz.Principal, life time.Duration) authz.Session {
	end := time.Now().Add(life)
	if !maker.Expires.IsZero() && maker.Expires.Before(end) {
		end = maker.Expires
	}
	return authz.Session{Fingerprint: authz.Fingerprint([]byte(secret)), Expires: end, Maker: maker}
}

// addSession returns the entries that store a session, make room for it, and remove those that have expired.
func addSession(rules authz.Rules, added authz.Session) []meta.AccessEntry {
	entries, kept := []meta.AccessEntry{meta.SessionEntry(added)}, 1
	for _, old := range slices.SortedFunc(slices.Values(rules.Sessions),
		func(a, b authz.Session) int { return b.Expires.Compare(a.Expires) }) {
		rival := old.Maker.String() == added.Maker.String() && old.IsLink() == added.IsLink()
		if rival {
			kept++
		}
		if !time.Now().Before(old.Expires) || rival && kept > maxSessionsOfOne {
			entries = append(entries, meta.SessionEntry(old).Removal())
		}
	}
	return entries
}

// SignIn returns the secret of a new session. proof is a token, or a link or its secret, which is used up.
func (s Sessions) SignIn(ctx context.Context, proof, from string) (secret string, err error) {
	var link authz.Session
	defer func() { s.audit("SignIn", link.Principal(from), err) }()
	if at := strings.Index(proof, authz.LinkPrefix); at >= 0 {
		proof = strings.Join(strings.Fields(proof[at:]), "")
	} else if proof, err = authz.ParseToken(proof); err != nil {
		return "", err
	}
	secret = authz.NewToken()
	err = s.Change(ctx, func(rules authz.Rules) (entries []meta.AccessEntry, err error) {
		p := s.guard.Policy()
		if p.OfToken(secret, from).Session != "" {
			return nil, nil // an earlier attempt was stored, and its answer lost
		}
		if link, err = redeem(p, proof); err != nil {
			return nil, err
		}
		entries = addSession(rules, newSession(secret, link.Maker, link.Lasts))
		if link.Fingerprint != "" {
			entries = append(entries, meta.SessionEntry(link).Removal())
		}
		return entries, nil
	}, nil)
	if err != nil {
		return "", err
	}
	return secret, nil
}

// redeem returns the link whose secret is proof. For a token, it makes up one without a fingerprint.
func redeem(p *authz.Policy, proof string) (authz.Session, error) {
	if strings.HasPrefix(proof, authz.LinkPrefix) {
		fingerprint := authz.Fingerprint([]byte(proof))
		for _, link := range p.Rules().Sessions {
			if link.Fingerprint == fingerprint && time.Now().Before(link.Expires) {
				return link, p.Valid(link.Maker, time.Now())
			}
		}
		return authz.Session{}, block.Errorf(block.Denied,
			"this link was used already, is older than %d minutes, or is of another cluster: `firn console` prints a new one",
			linkMinutes)
	}
	who := p.OfToken(proof, "")
	if who.Session != "" || who.Fingerprint == "" {
		return authz.Session{}, block.Errorf(block.Denied,
			"the token was removed, or is of another cluster: ask an admin for a new one")
	}
	err := p.Valid(who, time.Now())
	if err == nil && !p.HasGrant(who) {
		err = block.Errorf(block.Denied, "%q has no role yet: an admin gives it one with `firn access grant`", who)
	}
	return authz.Session{Maker: who.Delegate(authz.Admin), Lasts: sessionTime}, err
}

// SignOut ends the session through which who acts.
func (s Sessions) SignOut(ctx context.Context, who authz.Principal) error {
	err := s.end(ctx, func(o authz.Session) bool { return o.Fingerprint == who.Session })
	s.audit("SignOut", who, err)
	return err
}

// SignOutAll ends all sessions and links.
func (s Sessions) SignOutAll(ctx context.Context) error {
	return s.end(ctx, func(authz.Session) bool { return true })
}

func (s Sessions) end(ctx context.Context, match func(authz.Session) bool) error {
	return s.Change(ctx, func(rules authz.Rules) (removals []meta.AccessEntry, _ error) {
		for _, o := range rules.Sessions {
			if match(o) {
				removals = append(removals, meta.SessionEntry(o).Removal())
			}
		}
		return removals, nil
	}, nil)
}

func (s Sessions) audit(action string, who authz.Principal, err error) {
	e := authz.Event{Request: authz.Request{Who: who, Door: "page", Action: action}, Result: authz.Done, Err: err}
	// What fails before anybody is known counts as refused, so that strangers cannot crowd out the changes.
	if err != nil && (who.Limit == "" || errors.Is(err, block.Denied)) {
		e.Result = authz.Refused
	} else if err != nil {
		e.Result = authz.Failed
	}
	s.guard.Audit(e)
}
