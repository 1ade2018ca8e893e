package enroll

import (
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/base32"
	"encoding/binary"
	"encoding/hex"
	"hash/crc32"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
)

const (
	tokenPrefix = "firn1"
	pinBytes    = 16
	secretBytes = 16
	// maxTokenLength has room for the longest host name.
	maxTokenLength = 512
)

// tokenText has only letters and digits, so that a double click selects all of a token.
var tokenText = base32.NewEncoding("abcdefghijklmnopqrstuvwxyz234567").WithPadding(base32.NoPadding)

// Token is an invitation. The hash of the authority proves the cluster to the newcomer, and the secret proves the
// newcomer to the server at Addr, which alone knows it.
type Token struct {
	Role   Role
	Addr   Address
	pin    [pinBytes]byte
	secret [secretBytes]byte
	// proof and name are set by ProvenToken.
	proof *tls.Config
	name  string
}

// ProvenToken stands in for an invitation where the handshake of proof shows a join secret. A client asks for the
// name. Such a token has no Text.
func ProvenToken(role Role, addr Address, authority *x509.Certificate, proof *tls.Config, name string) Token {
	return Token{Role: role, Addr: addr, pin: pinOf(authority), proof: proof, name: name}
}

// NewToken returns an invitation with a new secret.
func NewToken(role Role, addr Address, authority *x509.Certificate) Token {
	t := Token{Role: role, Addr: addr, pin: pinOf(authority)}
	rand.Read(t.secret[:]) // never fails
	return t
}

func pinOf(authority *x509.Certificate) [pinBytes]byte {
	sum := sha256.Sum256(authority.Raw)
	return [pinBytes]byte(sum[:])
}

// Of reports whether the token invites to the cluster whose servers have this authority.
func (t Token) Of(authority *x509.Certificate) bool { return t.pin == pinOf(authority) }

// Secret returns what the newcomer shows.
func (t Token) Secret() string { return hex.EncodeToString(t.secret[:]) }

// Text returns the line that `firn invite` prints.
func (t Token) Text() string {
	b := slices.Concat([]byte{byte(slices.Index(roles, t.Role))}, t.pin[:], t.secret[:], []byte(t.Addr))
	return tokenPrefix + tokenText.EncodeToString(binary.BigEndian.AppendUint32(b, crc32.ChecksumIEEE(b)))
}

// ParseToken reads what Text has returned. It ignores case and white space, which mail and terminals insert. Its
// errors do not quote the text, which may be most of a secret.
func ParseToken(text string) (t Token, _ error) {
	text, ok := strings.CutPrefix(strings.ToLower(strings.Join(strings.Fields(text), "")), tokenPrefix)
	if !ok || len(text) > maxTokenLength {
		return t, block.Errorf(block.Invalid,
			"that is not an invitation: run `firn invite` on a server of the cluster, and give the line that it prints")
	}
	const fixed = 1 + pinBytes + secretBytes
	b, err := tokenText.DecodeString(text)
	end := len(b) - crc32.Size
	if err == nil && end > fixed && crc32.ChecksumIEEE(b[:end]) == binary.BigEndian.Uint32(b[end:]) &&
		int(b[0]) < len(roles) {
		t = Token{Role: roles[b[0]], pin: [pinBytes]byte(b[1:]), secret: [secretBytes]byte(b[1+pinBytes:])}
		if t.Addr, err = ParseAddress(string(b[fixed:end])); err == nil {
			return t, nil
		}
	}
	return Token{}, block.Errorf(block.Invalid,
		"the invitation is cut off or mistyped: copy the whole line that `firn invite` has printed")
}

// tls trusts the servers of the token's cluster, and nobody else. They send their authority's certificate.
func (t Token) tls() *tls.Config {
	if t.proof != nil {
		return t.proof
	}
	return &tls.Config{MinVersion: tls.VersionTLS13, InsecureSkipVerify: true, // verified below
		VerifyConnection: func(c tls.ConnectionState) error {
			i := slices.IndexFunc(c.PeerCertificates, t.Of)
			if i < 1 {
				return block.Errorf(block.Denied,
					"the invitation is of another cluster than the server at %s: run `firn invite` there again", t.Addr)
			}
			roots := x509.NewCertPool()
			roots.AddCert(c.PeerCertificates[i])
			_, err := c.PeerCertificates[0].Verify(x509.VerifyOptions{Roots: roots, DNSName: t.Addr.Host()})
			if err != nil {
				return block.Errorf(block.Denied,
					"the certificate of the server at %s is not valid here (%v): check the clocks of both machines",
					t.Addr, err)
			}
			return nil
		}}
}
