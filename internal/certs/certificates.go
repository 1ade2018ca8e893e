// Package certs reads certificates and keys from PEM files, and follows their renewal.
package certs

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"log/slog"
	"net"
	"os"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"firn.io/firn/internal/block"
)

// Files names PEM files: a certificate, its key, and the authorities that sign the other side's
// certificates.
type Files struct{ Cert, Key, CA string }

// Certificates are the PEM files for one use of TLS, on both sides of a connection. Each new
// connection checks whether the files have changed; existing connections are not affected. If the
// new files cannot be used, perhaps because they are half written, the old contents stay in force.
// All methods except Config and PeerExpiry accept a nil receiver, which means no TLS.
type Certificates struct {
	files Files
	use   string // for messages: "gRPC", "NBD", "etcd"
	least uint16 // minimum version of TLS
	// verify, unless it is nil, may refuse a peer that the authorities vouch for.
	verify func(tls.ConnectionState) error

	mu  sync.Mutex
	log *slog.Logger
	// host is the name that a renewed certificate must contain. If host is empty, the name is not checked.
	host string
	// uses lists the extended key usages that a renewed certificate must allow.
	uses []x509.ExtKeyUsage
	seen [3]fileStamp // stamps of the files that config was made from
	// config is replaced, never modified.
	config      *tls.Config
	authorities []*x509.Certificate
	creds       credentials.TransportCredentials
	// trouble is why changed files are not in force, or nil.
	trouble error
}

// fileStamp changes when a file is written or replaced.
type fileStamp struct {
	at    time.Time
	bytes int64
	file  os.FileInfo
}

func stampOf(path string) fileStamp {
	info, err := os.Stat(path)
	if err != nil {
		return fileStamp{}
	}
	return fileStamp{info.ModTime(), info.Size(), info}
}

func (s fileStamp) same(as fileStamp) bool {
	if s.file == nil || as.file == nil {
		return s.file == as.file
	}
	return s.at.Equal(as.at) && s.bytes == as.bytes && os.SameFile(s.file, as.file)
}

// Open reads the files. The parameter "use" names their purpose in messages, and "least" is the minimum TLS
// version.
func (f Files) Open(use string, least uint16) (*Certificates, error) {
	return f.OpenVerifying(use, least, nil)
}

// OpenVerifying is like Open. Each handshake also calls verify, after the usual checks.
func (f Files) OpenVerifying(use string, least uint16, verify func(tls.ConnectionState) error) (*Certificates,
	error) {
	c := &Certificates{files: f, use: use, least: least, verify: verify, log: slog.New(slog.DiscardHandler)}
	c.mu.Lock()
	defer c.mu.Unlock()
	return c, c.read()
}

// read creates the TLS configuration from the files. c.mu must be locked.
func (c *Certificates) read() error {
	seen := c.stamps() // stamp before reading, so that a file that changes meanwhile is read again next time
	config := &tls.Config{MinVersion: c.least, VerifyConnection: c.verify}
	var authorities []*x509.Certificate
	if c.files.CA != "" {
		var err error
		if authorities, err = loadAuthorities(c.files.CA); err != nil {
			return block.Wrap(block.Invalid, err, "TLS authorities for %s", c.use)
		}
		pool := x509.NewCertPool()
		for _, a := range authorities {
			pool.AddCert(a)
		}
		config.RootCAs, config.ClientCAs, config.ClientAuth = pool, pool, tls.RequireAndVerifyClientCert
	}
	if c.files.Cert != "" {
		pair, err := loadCertificate(c.files.Cert, c.files.Key)
		if err != nil {
			return block.Wrap(block.Invalid, err, "TLS certificate for %s", c.use)
		}
		if err := names(pair.Leaf, c.host); err != nil {
			return block.Wrap(block.Invalid, err, "%s does not name %s, the address at which others reach this process",
				c.files.Cert, c.host)
		}
		if leaf := pair.Leaf; c.config != nil && Current(c.config.Certificates[0].Leaf) && !Current(leaf) {
			return block.Errorf(block.Invalid, "%s is only valid from %s to %s: check the clocks here and at its issuer",
				c.files.Cert, leaf.NotBefore.Format(time.RFC3339), leaf.NotAfter.Format(time.RFC3339))
		}
		for _, use := range c.uses {
			if err := allows(c.files.Cert, pair, config.RootCAs, use); err != nil {
				return err
			}
		}
		config.Certificates = []tls.Certificate{*pair}
	}
	c.seen, c.config, c.authorities, c.creds = seen, config, authorities, c.newCreds(config)
	return nil
}

// Current reports whether c is valid by this machine's clock.
func Current(c *x509.Certificate) bool {
	now := time.Now()
	return !now.Before(c.NotBefore) && !now.After(c.NotAfter)
}

func names(leaf *x509.Certificate, host string) error {
	if host == "" {
		return nil
	}
	return leaf.VerifyHostname(host)
}

func (c *Certificates) stamps() [3]fileStamp {
	return [3]fileStamp{stampOf(c.files.Cert), stampOf(c.files.Key), stampOf(c.files.CA)}
}

// LogTo sets the logger that reports when changed files take effect or cannot be used. c may be nil.
func (c *Certificates) LogTo(log *slog.Logger) {
	if c != nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.log = log
	}
}

// renew reads the files again if they have changed. c.mu must be locked.
func (c *Certificates) renew() {
	now := c.stamps()
	if now[0].same(c.seen[0]) && now[1].same(c.seen[1]) && now[2].same(c.seen[2]) {
		c.trouble = nil
		return
	}
	err := c.read()
	switch {
	case err == nil:
		c.log.Info("changed certificates are in use", "part", c.use)
	case c.trouble == nil || c.trouble.Error() != err.Error():
		c.log.Warn("changed certificates cannot be used; the old ones stay in force", "part", c.use, "err", err)
	}
	c.trouble = err
}

// Config returns the configuration for the next connection, for either side. It is shared: clone it
// before changing it.
func (c *Certificates) Config() *tls.Config {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.renew()
	return c.config
}

// Listening returns a configuration for a listener. Each new connection uses the current contents of the files.
func (c *Certificates) Listening() *tls.Config {
	if c == nil {
		return nil
	}
	return &tls.Config{MinVersion: c.least,
		GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) { return c.Config(), nil }}
}

// Creds returns credentials for gRPC servers and clients.
func (c *Certificates) Creds() credentials.TransportCredentials {
	if c == nil {
		return insecure.NewCredentials() // on loopback, or with --insecure
	}
	return renewedCreds{c}
}

func (c *Certificates) credsNow() credentials.TransportCredentials {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.renew()
	return c.creds
}

// renewedCreds are credentials that check the files at each handshake.
type renewedCreds struct{ of *Certificates }

// ClientHandshake implements credentials.TransportCredentials.
func (r renewedCreds) ClientHandshake(ctx context.Context, authority string,
	nc net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return r.of.credsNow().ClientHandshake(ctx, authority, nc)
}

// ServerHandshake implements credentials.TransportCredentials.
func (r renewedCreds) ServerHandshake(nc net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return r.of.credsNow().ServerHandshake(nc)
}

// Info implements credentials.TransportCredentials.
func (r renewedCreds) Info() credentials.ProtocolInfo { return r.of.credsNow().Info() }

// Clone implements credentials.TransportCredentials.
func (r renewedCreds) Clone() credentials.TransportCredentials { return r }

// OverrideServerName implements credentials.TransportCredentials. It is not supported; gRPC has a
// dial option for that.
func (r renewedCreds) OverrideServerName(string) error {
	return block.Errorf(block.Unsupported, "a server's name is always that of its address")
}

// MustName returns an error if the certificate does not name host. Renewed certificates must name
// it too.
func (c *Certificates) MustName(host string) error {
	if c == nil || c.files.Cert == "" {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	err := names(c.config.Certificates[0].Leaf, host)
	if err == nil {
		c.host = host
	}
	return err
}

// MustAllow returns an error if other processes would refuse the certificate as that of a client
// (x509.ExtKeyUsageClientAuth) or of a server (x509.ExtKeyUsageServerAuth). Renewed certificates
// must allow that use too.
func (c *Certificates) MustAllow(use x509.ExtKeyUsage) error {
	if c == nil || c.files.Cert == "" {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	err := allows(c.files.Cert, &c.config.Certificates[0], c.config.RootCAs, use)
	if err == nil && !slices.Contains(c.uses, use) {
		c.uses = append(c.uses, use)
	}
	return err
}

// allows checks the extended key usage of a certificate and of the authorities above it. Many
// authorities sign certificates for servers only.
func allows(file string, pair *tls.Certificate, among *x509.CertPool, use x509.ExtKeyUsage) error {
	var refuses *x509.Certificate
	for _, chain := range chainsOf(pair, among) {
		i := slices.IndexFunc(chain, func(c *x509.Certificate) bool {
			return len(c.ExtKeyUsage)+len(c.UnknownExtKeyUsage) > 0 &&
				!slices.Contains(c.ExtKeyUsage, x509.ExtKeyUsageAny) && !slices.Contains(c.ExtKeyUsage, use)
		})
		if i < 0 {
			return nil
		}
		refuses = chain[i]
	}
	missing, who := "serverAuth", "a server"
	if use == x509.ExtKeyUsageClientAuth {
		missing, who = "clientAuth", "a client"
	}
	if !refuses.Equal(pair.Leaf) {
		return block.Errorf(block.Invalid,
			"%s cannot be used as that of %s: its authority %q may not sign for that (its extendedKeyUsage lacks %s); use another authority",
			file, who, refuses.Subject, missing)
	}
	return block.Errorf(block.Invalid,
		"%s cannot be used as that of %s: its extendedKeyUsage lacks %s; create it with extendedKeyUsage=serverAuth,clientAuth, or without any",
		file, who, missing)
}

// Expiry says when the certificates in a file expire.
type Expiry struct {
	// Use is the file's purpose: "gRPC", "NBD" or "etcd". The field named What is "certificate" or "authorities";
	// one file may be both.
	Use, What, File string
	At              time.Time
	// Trouble is why the changed file is not in force, or nil.
	Trouble error
}

// Expiries returns when the files in force expire. For a certificate, that is the earliest expiry in its
// chain. For a file of authorities, it is the latest expiry among them.
func (c *Certificates) Expiries() (out []Expiry) {
	if c == nil {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.renew()
	if len(c.config.Certificates) > 0 {
		out = append(out, Expiry{c.use, "certificate", c.files.Cert,
			chainsExpiry(chainsOf(&c.config.Certificates[0], c.config.RootCAs)), c.trouble})
	}
	if len(c.authorities) > 0 {
		last := slices.MaxFunc(c.authorities,
			func(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) })
		out = append(out, Expiry{c.use, "authorities", c.files.CA, last.NotAfter, c.trouble})
	}
	return out
}

// chainsOf returns the chains from a certificate to the authorities in the given pool. There may be no such chain,
// because the other side may verify the certificate with different authorities. Then chainsOf returns one chain
// that holds only the certificate.
func chainsOf(pair *tls.Certificate, among *x509.CertPool) [][]*x509.Certificate {
	options := x509.VerifyOptions{Roots: among, Intermediates: x509.NewCertPool(),
		KeyUsages:   []x509.ExtKeyUsage{x509.ExtKeyUsageAny},
		CurrentTime: pair.Leaf.NotBefore} // a time at which the authority was valid too
	for _, der := range pair.Certificate[1:] {
		if signer, err := x509.ParseCertificate(der); err == nil {
			options.Intermediates.AddCert(signer)
		}
	}
	if among != nil {
		if chains, err := pair.Leaf.Verify(options); err == nil {
			return chains
		}
	}
	return [][]*x509.Certificate{{pair.Leaf}}
}

// chainsExpiry returns when the last of the chains expires.
func chainsExpiry(chains [][]*x509.Certificate) (last time.Time) {
	for _, chain := range chains {
		first := slices.MinFunc(chain, func(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) })
		if first.NotAfter.After(last) {
			last = first.NotAfter
		}
	}
	return last
}

// PeerExpiry returns when the certificate of the server at addr expires. It only makes a TLS
// handshake.
func (c *Certificates) PeerExpiry(ctx context.Context, addr string) (time.Time, error) {
	host, _, err := net.SplitHostPort(addr)
	if err != nil {
		return time.Time{}, block.Wrap(block.Invalid, err, "%s", addr)
	}
	config := c.Config().Clone()
	config.ServerName, config.NextProtos = host, []string{"h2"}
	nc, err := (&tls.Dialer{Config: config}).DialContext(ctx, "tcp", addr)
	if err != nil {
		var refused *tls.CertificateVerificationError
		var invalid x509.CertificateInvalidError
		if errors.As(err, &refused) && errors.As(err, &invalid) && invalid.Reason == x509.Expired {
			return invalid.Cert.NotAfter, nil
		}
		return time.Time{}, block.Wrap(block.Unavailable, err, "certificate of %s", addr)
	}
	defer nc.Close()
	return chainsExpiry(nc.(*tls.Conn).ConnectionState().VerifiedChains), nil
}
