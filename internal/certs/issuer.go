package certs

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"net"
	"net/url"
	"time"

	"firn.io/firn/internal/block"
)

// Certificates are valid from the distant past, so that a clock which is behind refuses none. An authority has the
// date that RFC 5280 gives to certificates without an end.
var (
	validFrom = time.Unix(0, 0)
	noExpiry  = time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC)
)

// Issuer is a certificate authority with its key.
type Issuer struct{ pair tls.Certificate }

// NewKey returns a private key, and its PEM block.
func NewKey() (crypto.Signer, []byte, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, err
	}
	der, err := x509.MarshalPKCS8PrivateKey(key)
	return key, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), err
}

// NewAuthority returns the certificate and the key of a new authority, for ParseIssuer.
func NewAuthority(name string) (string, error) {
	key, keyText, err := NewKey()
	if err != nil {
		return "", err
	}
	t := &x509.Certificate{Subject: pkix.Name{CommonName: name}, NotBefore: validFrom, NotAfter: noExpiry,
		IsCA: true, BasicConstraintsValid: true, MaxPathLenZero: true, KeyUsage: x509.KeyUsageCertSign}
	der, err := x509.CreateCertificate(rand.Reader, t, t, key.Public(), key)
	return string(append(certificatePEM(der), keyText...)), err
}

// ParseIssuer reads what NewAuthority has returned.
func ParseIssuer(text string) (*Issuer, error) {
	pair, err := tls.X509KeyPair([]byte(text), []byte(text))
	if err != nil {
		return nil, block.Wrap(block.Corrupt, err, "the cluster's certificate authority")
	}
	return &Issuer{pair}, nil
}

// Certificate returns the authority's own certificate.
func (i *Issuer) Certificate() *x509.Certificate { return i.pair.Leaf }

// PEM returns the authority's own certificate, without the key.
func (i *Issuer) PEM() []byte { return certificatePEM(i.pair.Leaf.Raw) }

// Subject describes a certificate that is to be issued.
type Subject struct {
	Name string
	URI  *url.URL
	// Hosts are names and addresses. Without any, the certificate is for a client only.
	Hosts   []string
	Key     crypto.PublicKey
	Expires time.Time
}

// Issue returns a certificate followed by that of the authority, as PEM.
func (i *Issuer) Issue(s Subject) ([]byte, error) {
	t := &x509.Certificate{Subject: pkix.Name{CommonName: s.Name}, URIs: []*url.URL{s.URI},
		NotBefore: validFrom, NotAfter: s.Expires, BasicConstraintsValid: true,
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}}
	if len(s.Hosts) > 0 {
		t.ExtKeyUsage = append(t.ExtKeyUsage, x509.ExtKeyUsageServerAuth)
	}
	for _, host := range s.Hosts {
		if ip := net.ParseIP(host); ip != nil {
			t.IPAddresses = append(t.IPAddresses, ip)
		} else {
			t.DNSNames = append(t.DNSNames, host)
		}
	}
	der, err := x509.CreateCertificate(rand.Reader, t, i.pair.Leaf, s.Key, i.pair.PrivateKey)
	if err != nil {
		return nil, block.Wrap(block.Invalid, err, "issue a certificate to %s", s.Name)
	}
	return append(certificatePEM(der), i.PEM()...), nil
}

func certificatePEM(der []byte) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: pemCertificate, Bytes: der})
}
