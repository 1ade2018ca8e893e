package console

import (
	"crypto/tls"
	"crypto/x509"
	"net"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/grpc/credentials"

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

// TLSFlags are the flags for mutual TLS between nodes and gateways, and for the admin API.
type TLSFlags struct {
	Cert, Key, CA string
	insecure      bool
	opened        *Certificates
}

// Register adds the flags to cmd and to the commands below it.
func (t *TLSFlags) Register(cmd *cobra.Command) { t.RegisterOn(cmd.PersistentFlags()) }

// RegisterOn adds the flags only to f, not to the commands below it.
func (t *TLSFlags) RegisterOn(f *pflag.FlagSet) {
	f.StringVar(&t.Cert, "tls-cert", "", "PEM certificate for connections within the cluster, as server and as client")
	f.StringVar(&t.Key, "tls-key", "", "PEM key of --tls-cert")
	f.StringVar(&t.CA, "tls-ca", "", "PEM authorities of the other side's certificate")
	f.BoolVar(&t.insecure, "insecure", false, "allow connections beyond this machine without TLS")
}

// Open reads the files. It always returns the same Certificates, or nil if no file was named.
func (t *TLSFlags) Open() (*Certificates, error) {
	if t.opened != nil || t.Cert == "" && t.Key == "" && t.CA == "" {
		return t.opened, nil
	}
	if t.Cert == "" || t.Key == "" || t.CA == "" {
		return nil, block.Errorf(block.Invalid, "--tls-cert, --tls-key and --tls-ca must be given together")
	}
	opened, err := CertFiles{t.Cert, t.Key, t.CA}.Open("gRPC", tls.VersionTLS13)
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
func (t *TLSFlags) CheckServer(flag, addr string) error {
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

// Insecure reports whether --insecure was given.
func (t *TLSFlags) Insecure() bool { return t.insecure }

// Guard refuses an address that other machines can reach, unless there is TLS or --insecure.
func (t *TLSFlags) Guard(flag, addr string) error {
	if t.Cert != "" || t.insecure || IsLoopback(addr) {
		return nil
	}
	return block.Errorf(block.Invalid,
		"%s %s is reachable from other machines: use --tls-cert, --tls-key and --tls-ca, or --insecure on a network that you trust", flag, addr)
}

// Creds returns credentials to serve on addr or to call it. flag is the flag that addr came from, for messages.
func (t *TLSFlags) Creds(flag, addr string) (credentials.TransportCredentials, error) {
	certificates, err := t.Open()
	if err == nil && certificates == nil {
		err = t.Guard(flag, addr)
	}
	return certificates.Creds(), err
}
