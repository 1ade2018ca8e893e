package meta

import (
	"encoding/json"
	"time"

	"firn.io/firn/internal/authz"
)

// MaxSessions bounds the sessions of the console, with the links that are not used yet.
const MaxSessions = 1024

// sessionRecord is an authz.Session without its fingerprint and expiry. Times are in seconds.
type sessionRecord struct {
	Lasts        int64      `json:"lasts,omitempty"`
	Limit        authz.Role `json:"limit"`
	Names        []string   `json:"names,omitempty"`
	Proof        string     `json:"proof,omitempty"`
	ProofExpires int64      `json:"proof_expires,omitempty"`
	Token        bool       `json:"token,omitempty"`
	Carried      authz.Role `json:"carried,omitempty"`
	Strict       bool       `json:"strict,omitempty"`
	OnServer     bool       `json:"on_server,omitempty"`
}

// SessionEntry returns the entry of a session or link.
func SessionEntry(s authz.Session) AccessEntry {
	m := s.Maker
	r := sessionRecord{Lasts: int64(s.Lasts / time.Second), Limit: m.Limit, Names: m.Names, Proof: m.Fingerprint,
		Token: m.Token, Carried: m.Carried, Strict: m.Strict, OnServer: m.OnServer}
	if !m.Expires.IsZero() {
		r.ProofExpires = m.Expires.Unix()
	}
	return AccessEntry{Kind: kindSession, Hash: s.Fingerprint, Expires: s.Expires.Unix(), Session: string(encode(r))}
}

// session is the inverse of SessionEntry. A record that cannot be read gives a session that has expired.
func (e AccessEntry) session() authz.Session {
	var r sessionRecord
	if json.Unmarshal([]byte(e.Session), &r) != nil || r.Limit == "" {
		return authz.Session{Fingerprint: e.Hash}
	}
	s := authz.Session{Fingerprint: e.Hash, Expires: time.Unix(e.Expires, 0),
		Lasts: time.Duration(r.Lasts) * time.Second,
		Maker: authz.Principal{Limit: r.Limit, Names: r.Names, Fingerprint: r.Proof, Token: r.Token,
			Carried: r.Carried, Strict: r.Strict, OnServer: r.OnServer}}
	if r.ProofExpires != 0 {
		s.Maker.Expires = time.Unix(r.ProofExpires, 0)
	}
	return s
}
