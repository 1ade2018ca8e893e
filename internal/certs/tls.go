package certs

import (
	"crypto/tls"
	"crypto/x509"
	"net"
	"strings"

	"google.golang.org/grpc/credentials"

	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
)

// loadCertificate reads a certificate, the certificates that signed it, and its key.
func loadCertificate(cert, key string) (*tls.Certificate, error) {
	_, certText, err := readPEM(cert, pemCertificate)
	if err != nil {
		return nil, err
	}
	_, keyText, err := readPEM(key, pemKey)
	if err != nil {
		return nil, err
	}
	pair, err := tls.X509KeyPair(certText, keyText)
	if err != nil {
		return nil, block.Wrap(block.Invalid, err, "%s with the key %s", cert, key)
	}
	return &pair, nil
}

// loadAuthorities reads all CA certificates in a file. A peer's certificate is trusted if one of them signed it.
func loadAuthorities(path string) (out []*x509.Certificate, err error) {
	blocks, _, err := readPEM(path, pemCertificate)
	if err != nil {
		return nil, err
	}
	for i, b := range blocks {
		if !strings.HasSuffix(b.Type, pemCertificate) {
			continue
		}
		c, err := x509.ParseCertificate(b.Bytes)
		if err != nil {
			return nil, block.Wrap(block.Invalid, err, "%s: PEM block %d", path, i+1)
		}
		out = append(out, c)
	}
	return out, nil
}

// Mutual holds the settings of mutual TLS between nodes and gateways, and for the admin API.
type Mutual struct {
	Cert, Key, CA string
	// Insecure allows connections beyond this machine without TLS.
	Insecure bool
	opened   *Certificates
}

// Open reads the files. It always returns the same Certificates, or nil if no file was named.
func (t *Mutual) Open() (*Certificates, error) {
	if t.opened != nil || t.Cert == "" && t.Key == "" && t.CA == "" {
		return t.opened, nil
	}
	if t.Cert == "" || t.Key == "" || t.CA == "" {
		return nil, block.Errorf(block.Invalid, "--tls-cert, --tls-key and --tls-ca must be given together")
	}
	opened, err := Files{t.Cert, t.Key, t.CA}.Open(useGRPC, tls.VersionTLS13)
	if err == nil { // nodes and gateways are clients of each other, too
		err = opened.MustAllow(x509.ExtKeyUsageClientAuth)
	}
	if err != nil {
		return nil, err
	}
	t.opened = opened
	return opened, nil
}

// CheckServer returns an error if other processes would reject this server's certificate: because it does not
// name addr, or because it is for clients only. flag names the listener, and addr is where the others reach
// it.
func (t *Mutual) CheckServer(flag, addr string) error {
	certificates, err := t.Open()
	if err != nil || certificates == nil {
		return err
	}
	host, _, err := net.SplitHostPort(addr)
	if err != nil {
		return block.Wrap(block.Invalid, err, "%s %s", flag, addr)
	}
	if err := certificates.MustName(host); err != nil {
		kind := "DNS"
		if net.ParseIP(host) != nil {
			kind = "IP"
		}
		return block.Errorf(block.Invalid,
			"others reach %s at %s, but %s does not name that address (%v): create it with subjectAltName=%s:%s",
			flag, addr, t.Cert, err, kind, host)
	}
	return certificates.MustAllow(x509.ExtKeyUsageServerAuth)
}

// Guard refuses an address that other machines can reach, unless there is TLS or --insecure.
func (t *Mutual) Guard(flag, addr string) error {
	if t.Cert != "" || t.Insecure || address.IsLoopback(addr) {
		return nil
	}
	return block.Errorf(block.Invalid,
		"%s %s is reachable from other machines: use --tls-cert, --tls-key and --tls-ca, or --insecure on a network that you trust", flag, addr)
}

// Creds returns credentials to serve on addr or to call it. flag is the flag that addr came from, for messages.
func (t *Mutual) Creds(flag, addr string) (credentials.TransportCredentials, error) {
	certificates, err := t.Open()
	if err == nil && certificates == nil {
		err = t.Guard(flag, addr)
	}
	return certificates.Creds(), err
}

// TokenCreds returns credentials for a client with a token, which needs no certificate of its own.
func (t *Mutual) TokenCreds() (credentials.TransportCredentials, error) {
	open := t.Open
	if t.Cert == "" && t.Key == "" && t.CA != "" {
		open = func() (*Certificates, error) { return Files{CA: t.CA}.Open("gRPC", tls.VersionTLS13) }
	}
	certificates, err := open()
	if err != nil {
		return nil, err
	}
	return certificates.Creds(), nil
}
