// Package bootstrap lets machines find a cluster and join it without invitations: by a list of peers, and a secret
// that they were all given. docs/internals/protocol/membership.md describes the protocol.
package bootstrap

import (
	"bytes"
	"crypto/ed25519"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/enroll"
	"firn.io/firn/internal/textfmt"
)

// The length of a join secret. Whoever sees a handshake can test guesses, so a password will not do.
const (
	minSecretBytes = 32
	maxSecretBytes = 4096
)

// Kind says what a secret makes of its holder. It is also the name of the secret's file on a server.
type Kind string

// The kinds of secrets. The last two are for the roles of the CSI driver.
const (
	Server     Kind = "server"
	Controller Kind = "controller"
	Node       Kind = "node"
)

// Role returns that of the certificate which the secret leads to.
func (k Kind) Role() enroll.Role {
	if k == Server {
		return enroll.RoleServer
	}
	return enroll.RoleGranted
}

// Secret is a join secret. Both ends of a connection derive one key from it, and prove in the TLS handshake that they
// have that key. The secret itself is never sent.
type Secret struct {
	public ed25519.PublicKey
	pair   tls.Certificate
}

var errOtherSecret = errors.New("it does not have this join secret")

// ReadSecret reads a secret from a file. White space around it is ignored.
func ReadSecret(path string) (*Secret, error) {
	var text []byte
	f, err := os.Open(path)
	if err == nil {
		defer f.Close()
		text, err = io.ReadAll(io.LimitReader(f, maxSecretBytes+1))
	}
	if err != nil {
		return nil, block.Wrap(block.Invalid, err, "cannot read the join secret")
	}
	if len(text) > maxSecretBytes || len(bytes.TrimSpace(text)) < minSecretBytes {
		return nil, block.Errorf(block.Invalid,
			"the join secret in %s must have %d to %d characters: make one with `openssl rand -hex 32`",
			textfmt.QuotePath(path), minSecretBytes, maxSecretBytes)
	}
	return newSecret(bytes.TrimSpace(text))
}

func newSecret(text []byte) (*Secret, error) {
	seed, err := hkdf.Key(sha256.New, text, nil, "firn join secret 1", ed25519.SeedSize)
	if err != nil {
		return nil, err
	}
	key, blank := ed25519.NewKeyFromSeed(seed), &x509.Certificate{}
	der, err := x509.CreateCertificate(rand.Reader, blank, blank, key.Public(), key)
	return &Secret{key.Public().(ed25519.PublicKey), tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}}, err
}

// Name identifies the secret without revealing it. A caller sends it as the TLS server name.
func (s *Secret) Name() string {
	sum := sha256.Sum256(s.public)
	return hex.EncodeToString(sum[:16]) + ".join.firn"
}

func (s *Secret) provenBy(c tls.ConnectionState) bool {
	return len(c.PeerCertificates) > 0 && s.public.Equal(c.PeerCertificates[0].PublicKey)
}

// tls serves for both ends.
func (s *Secret) tls() *tls.Config {
	return &tls.Config{MinVersion: tls.VersionTLS13, ServerName: s.Name(), Certificates: []tls.Certificate{s.pair},
		SessionTicketsDisabled: true, ClientAuth: tls.RequireAnyClientCert, InsecureSkipVerify: true, // verified below
		VerifyConnection: func(c tls.ConnectionState) error {
			if !s.provenBy(c) {
				return block.Wrap(block.Denied, errOtherSecret, "the other side is refused")
			}
			return nil
		}}
}

// Secrets are those that a server accepts. It may be nil.
type Secrets map[Kind]*Secret

// ReadSecrets reads the folder of --join-secrets. Only the secret for servers must be there.
func ReadSecrets(dir string) (Secrets, error) {
	all := Secrets{}
	for _, kind := range []Kind{Server, Controller, Node} {
		s, err := ReadSecret(filepath.Join(dir, string(kind)))
		if errors.Is(err, fs.ErrNotExist) && kind != Server {
			continue
		} else if err != nil {
			return nil, err
		}
		for other, o := range all {
			if o.public.Equal(s.public) {
				return nil, block.Errorf(block.Invalid,
					"the join secrets %s and %s are the same, so any %[2]s could become a %[1]s: make a new one for each",
					other, kind)
			}
		}
		all[kind] = s
	}
	return all, nil
}

// ConfigFor returns the server's end for a caller that names one of the secrets, and otherwise nil.
func (all Secrets) ConfigFor(hello *tls.ClientHelloInfo) *tls.Config {
	for _, s := range all {
		if hello.ServerName == s.Name() {
			return s.tls()
		}
	}
	return nil
}

// Proven returns the kind of the secret that the caller has proved, or "".
func (all Secrets) Proven(c tls.ConnectionState) Kind {
	for kind, s := range all {
		if s.provenBy(c) {
			return kind
		}
	}
	return ""
}

// Refusing returns a server's end that admits nobody, and shows callers that their secret is the reason.
func Refusing() (*tls.Config, error) {
	s, err := newSecret([]byte(rand.Text()))
	if err != nil {
		return nil, err
	}
	return s.tls(), nil
}
