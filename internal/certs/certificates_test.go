package certs

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/credentials"
)

// signer is an authority that writes certificates to files.
type signer struct {
	t    *testing.T
	cert *x509.Certificate
	key  *ecdsa.PrivateKey
}

func newSigner(t *testing.T, until time.Time, uses ...x509.ExtKeyUsage) *signer {
	s := &signer{t: t}
	s.cert, s.key = s.sign(&x509.Certificate{IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
		NotAfter: until, ExtKeyUsage: uses})
	return s
}

func (s *signer) sign(c *x509.Certificate) (*x509.Certificate, *ecdsa.PrivateKey) {
	s.t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		s.t.Fatal(err)
	}
	c.SerialNumber, c.Subject = big.NewInt(time.Now().UnixNano()), pkix.Name{CommonName: "test"}
	by, with := s.cert, s.key
	if c.IsCA {
		by, with = c, key
	}
	der, err := x509.CreateCertificate(rand.Reader, c, by, &key.PublicKey, with)
	if err != nil {
		s.t.Fatal(err)
	}
	cert, err := x509.ParseCertificate(der)
	if err != nil {
		s.t.Fatal(err)
	}
	return cert, key
}

// renew writes a new certificate for 127.0.0.1 to files. Without uses, it may be used for everything.
func (s *signer) renew(files Files, until time.Time, uses ...x509.ExtKeyUsage) {
	s.t.Helper()
	cert, key := s.sign(&x509.Certificate{NotAfter: until, IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		ExtKeyUsage: uses})
	keyDER, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		s.t.Fatal(err)
	}
	for path, b := range map[string]*pem.Block{files.CA: {Type: "CERTIFICATE", Bytes: s.cert.Raw},
		files.Cert: {Type: "CERTIFICATE", Bytes: cert.Raw}, files.Key: {Type: "PRIVATE KEY", Bytes: keyDER}} {
		if err := os.WriteFile(path+".new", pem.EncodeToMemory(b), 0o600); err != nil {
			s.t.Fatal(err)
		}
		if err := os.Rename(path+".new", path); err != nil {
			s.t.Fatal(err)
		}
	}
}

func newFiles(t *testing.T) Files {
	dir := t.TempDir()
	return Files{Cert: filepath.Join(dir, "cert.pem"), Key: filepath.Join(dir, "key.pem"),
		CA: filepath.Join(dir, "ca.pem")}
}

func open(t *testing.T, files Files) *Certificates {
	t.Helper()
	c, err := files.Open("test", tls.VersionTLS13)
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// meet returns the error of a TLS handshake between a gRPC client and a server.
func meet(t *testing.T, client, server credentials.TransportCredentials) error {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	served := make(chan error, 1)
	go func() {
		nc, err := l.Accept()
		if err == nil {
			defer nc.Close()
			_, _, err = server.ServerHandshake(nc)
		}
		served <- err
	}()
	nc, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	_, _, err = client.ClientHandshake(context.Background(), l.Addr().String(), nc)
	nc.Close()
	if serverErr := <-served; err == nil {
		err = serverErr
	}
	return err
}

// TestCertificatesAreRenewed checks that credentials opened before their files were replaced work
// with a peer that has only the new files, in both directions, even if the authority has changed.
func TestCertificatesAreRenewed(t *testing.T) {
	t.Parallel()
	now := time.Now()
	old, files := newSigner(t, now.Add(time.Hour)), newFiles(t)
	old.renew(files, now.Add(time.Minute))
	running := open(t, files)
	creds := running.Creds()
	if err := meet(t, creds, creds); err != nil {
		t.Fatalf("before: %v", err)
	}
	unchanged := newFiles(t)
	old.renew(unchanged, now.Add(time.Minute))
	newSigner(t, now.Add(time.Hour)).renew(files, now.Add(time.Minute))
	begun := open(t, files).Creds()
	for name, err := range map[string]error{"client": meet(t, creds, begun), "server": meet(t, begun, creds),
		"listener": meet(t, begun, credentials.NewTLS(running.Listening()))} {
		if err != nil {
			t.Errorf("a %s that was there before the renewal: %v", name, err)
		}
	}
	if err := meet(t, open(t, unchanged).Creds(), creds); err == nil {
		t.Error("an authority that was taken away is still believed")
	}

	// A half-written file changes nothing and is reported.
	whole, err := os.ReadFile(files.Cert)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(files.Cert, whole[:len(whole)/2], 0o600); err != nil {
		t.Fatal(err)
	}
	if err := meet(t, creds, begun); err != nil {
		t.Errorf("half a file: %v", err)
	}
	if e := running.Expiries(); len(e) != 2 || e[0].Trouble == nil ||
		!strings.Contains(e[0].Trouble.Error(), files.Cert) {
		t.Errorf("half a file: %+v", e)
	}
	if err := os.WriteFile(files.Cert, whole, 0o600); err != nil {
		t.Fatal(err)
	}
	if e := running.Expiries(); len(e) != 2 || e[0].Trouble != nil {
		t.Errorf("the whole file: %+v", e)
	}

	// A certificate that others would reject is not used either.
	if err := running.MustName("10.0.0.1"); err == nil {
		t.Error("10.0.0.1 is not named, and no error")
	}
	if err := running.MustName("127.0.0.1"); err != nil {
		t.Error(err)
	}
}

// TestExpiries checks that a certificate expires no later than its authority, and that an expired
// certificate is visible from outside.
func TestExpiries(t *testing.T) {
	t.Parallel()
	now := time.Now().Truncate(time.Second)
	for name, c := range map[string]struct{ authority, cert, want time.Duration }{
		"certificate first": {2 * time.Hour, time.Hour, time.Hour},
		"authority first":   {time.Hour, 2 * time.Hour, time.Hour},
		"expired":           {time.Hour, -time.Hour, -time.Hour},
	} {
		files := newFiles(t)
		newSigner(t, now.Add(c.authority)).renew(files, now.Add(c.cert))
		own := open(t, files)
		if e := own.Expiries(); len(e) != 2 || !e[0].At.Equal(now.Add(c.want)) || !e[1].At.Equal(now.Add(c.authority)) {
			t.Errorf("%s: %+v", name, e)
		}
		l, err := tls.Listen("tcp", "127.0.0.1:0", own.Listening())
		if err != nil {
			t.Fatal(err)
		}
		over := make(chan struct{})
		go func() {
			defer close(over)
			if nc, err := l.Accept(); err == nil {
				_ = nc.(*tls.Conn).Handshake() // the client reports the error
				nc.Close()
			}
		}()
		if at, err := own.PeerExpiry(t.Context(), l.Addr().String()); err != nil || !at.Equal(now.Add(c.want)) {
			t.Errorf("%s, from outside: %v, %v", name, at, err)
		}
		l.Close()
		<-over
	}
}

// TestUses checks that a certificate which others would refuse is not used, from the start or later,
// and that the error names the missing usage.
func TestUses(t *testing.T) {
	t.Parallel()
	until := time.Now().Add(time.Hour)
	server, client := x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth
	for _, c := range []struct {
		name            string
		authority, cert []x509.ExtKeyUsage
		lacks           string // as a client and server
	}{
		{"for everything", nil, nil, ""},
		{"for both", nil, []x509.ExtKeyUsage{server, client}, ""},
		{"for any use", nil, []x509.ExtKeyUsage{x509.ExtKeyUsageAny}, ""},
		{"for servers only", nil, []x509.ExtKeyUsage{server}, "lacks clientAuth; create it"},
		{"for clients only", nil, []x509.ExtKeyUsage{client}, "lacks serverAuth; create it"},
		{"of an authority for servers only", []x509.ExtKeyUsage{server}, nil, "lacks clientAuth); use another authority"},
	} {
		files := newFiles(t)
		signer := newSigner(t, until, c.authority...)
		signer.renew(files, until, c.cert...)
		flags := Mutual{Cert: files.Cert, Key: files.Key, CA: files.CA}
		err := flags.CheckServer("--listen", "127.0.0.1:7410")
		if c.lacks == "" && err != nil || c.lacks != "" && (err == nil || !strings.Contains(err.Error(), c.lacks)) {
			t.Errorf("%s: %v; want %q", c.name, err, c.lacks)
		}
		if peer := open(t, files).Creds(); (meet(t, peer, peer) == nil) != (c.lacks == "") {
			t.Errorf("%s: other processes do not agree", c.name)
		}
		if err != nil {
			continue
		}
		signer.renew(files, until, server)
		if e := flags.opened.Expiries(); e[0].Trouble == nil || !strings.Contains(e[0].Trouble.Error(), "clientAuth") {
			t.Errorf("%s, and renewed for servers only: %+v", c.name, e)
		}
	}
}

func TestExpiredCertificateReplacesNoGoodOne(t *testing.T) {
	later := time.Now().Add(time.Hour)
	s, files := newSigner(t, later), newFiles(t)
	s.renew(files, later)
	c := open(t, files)
	good := c.Own().Leaf
	s.renew(files, time.Unix(1, 0))
	if !c.IsOwn(good) || c.Expiries()[0].Trouble == nil {
		t.Errorf("in force: %+v", c.Expiries())
	}
	if Current(&x509.Certificate{NotBefore: later, NotAfter: later}) {
		t.Error("a certificate counts before its start")
	}
}
