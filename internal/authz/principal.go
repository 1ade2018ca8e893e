// Package authz decides who may do what. Each door of a server (the API, NBD, iSCSI, shared files, the status page
// and the nodes' port) finds the Principal of a connection, and asks the server's Guard.
//
// The package stores nothing and knows no protocol.
package authz

import (
	"context"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"slices"
	"strings"
	"time"
)

// Anonymous is the name of a client that has proved nothing. What is granted to it is granted to everybody.
const Anonymous = "anonymous"

// Prefixes keep names from different sources apart. Names in certificates and of tokens have none.
const (
	UserPrefix        = "user:"   // a local user
	GroupPrefix       = "group:"  // a group of a local user
	CHAPPrefix        = "chap:"   // an iSCSI account
	FingerprintPrefix = "sha256:" // one certificate or token
)

// Principal is who is at the other end of a connection. The zero value is anonymous.
type Principal struct {
	// Names are those that the client has proved. Grants to any of them count. The first is the one to show.
	Names []string
	// Fingerprint identifies the certificate or token, if there is one. It begins with FingerprintPrefix.
	Fingerprint string
	// Token is set if the proof is a token. It then counts only while the policy lists it.
	Token bool
	// Expires is when the proof ends, or zero.
	Expires time.Time
	// Builtin is a role for all volumes that needs no grant and cannot be revoked: Member for a joined server,
	// and Admin for root and the other users of --local-users.
	Builtin Role
	// Carried is a role for all volumes that the cluster has written into the certificate. It can be revoked.
	Carried Role
	// Uses are the volumes for which --nbd-allow of this gateway gives the role User: names in lower case, or All.
	Uses []string
	// Strict subjects the principal to its grants in every mode.
	Strict bool
	// Session is the fingerprint of the session through which the principal acts, or empty.
	Session string
	// Limit, unless it is empty, takes away in every mode the rights that this role lacks.
	Limit Role
	// OnServer says that a session was asked for on a server, by somebody who may use the calls for servers only.
	OnServer bool
	// From is the client's address, for the audit log.
	From string
	// Own marks the server itself. Its requests are steps of what somebody has ordered, and are not audited.
	Own bool
}

// Self returns the principal of a server's requests to itself.
func Self() Principal { return Principal{Names: []string{"firn:self"}, Builtin: Admin, Own: true} }

// String returns the name to show.
func (p Principal) String() string {
	switch {
	case len(p.Names) > 0:
		return p.Names[0]
	case p.Fingerprint != "":
		return p.Fingerprint
	}
	return Anonymous
}

// Fingerprint returns the fingerprint of a token, or of a certificate in DER.
func Fingerprint(proof []byte) string {
	sum := sha256.Sum256(proof)
	return FingerprintPrefix + hex.EncodeToString(sum[:])
}

// OfCertificate returns the holder of a certificate that the caller has verified. Names with a colon are left out,
// so that no certificate passes for a local user or an account.
func OfCertificate(c *x509.Certificate, from string) Principal {
	p := Principal{Fingerprint: Fingerprint(c.Raw), From: from}
	for _, name := range append([]string{c.Subject.CommonName}, c.DNSNames...) {
		if name != "" && !strings.Contains(name, ":") && !slices.Contains(p.Names, name) {
			p.Names = append(p.Names, name)
		}
	}
	return p
}

type principalKey struct{}

// With returns a context that carries the principal of a request.
func With(ctx context.Context, p Principal) context.Context {
	return context.WithValue(ctx, principalKey{}, p)
}

// From returns the principal of a request. It reports false for work that the server does by itself.
func From(ctx context.Context) (Principal, bool) {
	p, ok := ctx.Value(principalKey{}).(Principal)
	return p, ok
}
