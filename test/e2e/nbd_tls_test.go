//go:build e2e || system || long

package e2e

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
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

	"firn.io/firn/iscsi/iscsitest"
	"firn.io/firn/test/process"
)

// authority signs certificates. It writes them to files with the names that programs with GnuTLS
// (libnbd, QEMU, nbdkit) expect: ca-cert.pem, client-cert.pem, and so on.
type authority struct {
	t    testing.TB
	cert *x509.Certificate
	key  *ecdsa.PrivateKey
	der  []byte
	// leaf is the key of all certificates that the authority signs. So a renewed certificate matches
	// its key file at any moment.
	leaf *ecdsa.PrivateKey
	// life is how long new certificates are valid.
	life time.Duration
}

func newAuthority(t testing.TB) *authority {
	t.Helper()
	a := &authority{t: t, life: time.Hour}
	var err error
	for _, key := range []**ecdsa.PrivateKey{&a.key, &a.leaf} {
		if *key, err = ecdsa.GenerateKey(elliptic.P256(), rand.Reader); err != nil {
			t.Fatal(err)
		}
	}
	if a.der, err = a.sign("authority", true); err == nil {
		a.cert, err = x509.ParseCertificate(a.der)
	}
	if err != nil {
		t.Fatal(err)
	}
	return a
}

func (a *authority) sign(name string, ca bool) (der []byte, err error) {
	c := &x509.Certificate{SerialNumber: big.NewInt(time.Now().UnixNano()), Subject: pkix.Name{CommonName: name},
		IsCA: ca, BasicConstraintsValid: true,
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(a.life),
		KeyUsage:    x509.KeyUsageDigitalSignature,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}}
	parent, key := a.cert, a.leaf
	if ca {
		c.KeyUsage, c.ExtKeyUsage, c.IPAddresses = x509.KeyUsageCertSign, nil, nil
		parent, key = c, a.key
	}
	return x509.CreateCertificate(rand.Reader, c, parent, &key.PublicKey, a.key)
}

// dir creates a folder with a certificate for an owner ("client" or "server") with the given
// name.
func (a *authority) dir(owner, name string) string {
	a.t.Helper()
	dir := a.t.TempDir()
	if err := a.renew(dir, owner, name); err != nil {
		a.t.Fatal(err)
	}
	return dir
}

// renew writes a new certificate, and that of the authority, to the owner's folder.
func (a *authority) renew(dir, owner, name string) error {
	der, err := a.sign(name, false)
	if err != nil {
		return err
	}
	keyDER, err := x509.MarshalPKCS8PrivateKey(a.leaf)
	if err != nil {
		return err
	}
	for file, b := range map[string]*pem.Block{
		"ca-cert.pem": {Type: "CERTIFICATE", Bytes: a.der}, owner + "-cert.pem": {Type: "CERTIFICATE", Bytes: der},
		owner + "-key.pem": {Type: "PRIVATE KEY", Bytes: keyDER},
	} {
		at := filepath.Join(dir, file)
		if err := os.WriteFile(at+".new", pem.EncodeToMemory(b), 0o600); err != nil {
			return err
		}
		if err := os.Rename(at+".new", at); err != nil {
			return err
		}
	}
	return nil
}

// TestNBDTLS connects clients that use GnuTLS to Firn's server. The server must refuse clients
// without a certificate, clients whose certificate is for other volumes, and connections without
// TLS.
func TestNBDTLS(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	a := newAuthority(t)
	server, alice, bob, admin := a.dir("server", "127.0.0.1"), a.dir("client", "alice"),
		a.dir("client", "bob"), a.dir("client", "admin")
	stranger := newAuthority(t).dir("client", "alice")
	s := process.Up(t, dir+"/data", "--volume", "hers=64M", "--volume", "both=64M", "--iscsi", process.Addr(t),
		"--nbd-tls-cert", server+"/server-cert.pem", "--nbd-tls-key", server+"/server-key.pem",
		"--nbd-tls-ca", server+"/ca-cert.pem", "--nbd-allow", "hers=alice", "--nbd-allow", "both=alice",
		"--nbd-allow", "both=bob", "--nbd-allow", "later=bob", "--nbd-allow", "*=admin")
	uri := func(volume, certificates string) string {
		return "nbds://" + s.NBD + "/" + volume + "?tls-certificates=" + certificates
	}
	image(t, dir+"/in.img", 64<<20, 7)
	process.Run(t, "nbdcopy", "--connections=2", dir+"/in.img", uri("hers", alice))
	process.Run(t, "nbdcopy", uri("hers", alice), dir+"/out.img")
	process.Run(t, "cmp", dir+"/in.img", dir+"/out.img")

	if r := process.Try(t, process.Firn, "volume", "import", dir+"/in.img", "plain", "--api", s.API); r.Exit != 6 ||
		!strings.Contains(r.Stderr, "--nbd-tls-ca switches TLS on") {
		t.Errorf("an import without TLS: exit %d, %s", r.Exit, r.Stderr)
	}
	s.Command("volume", "import", dir+"/in.img", "new", "--nbd-tls-ca", admin+"/ca-cert.pem",
		"--nbd-tls-cert", admin+"/client-cert.pem", "--nbd-tls-key", admin+"/client-key.pem")
	process.Run(t, "nbdcopy", uri("new", admin), dir+"/new.img")
	process.Run(t, "cmp", dir+"/in.img", dir+"/new.img")

	s.Command("volume", "import", dir+"/in.img", "Later", "--nbd-tls-ca", bob+"/ca-cert.pem",
		"--nbd-tls-cert", bob+"/client-cert.pem", "--nbd-tls-key", bob+"/client-key.pem")

	host, port, _ := strings.Cut(s.NBD, ":")
	qemu := []string{"--object", "tls-creds-x509,id=tls,endpoint=client,dir=" + alice,
		"--image-opts", "driver=nbd,host=" + host + ",port=" + port + ",export=both,tls-creds=tls"}
	process.Run(t, "qemu-io", append(qemu, "-c", "write -P 0x5a 1M 2M", "-c", "flush", "-c", "read -P 0x5a 1M 2M",
		"-c", "read -P 0 0 1M")...)
	process.Run(t, "qemu-img", append(append([]string{"convert"}, qemu...), "-O", "raw", dir+"/both.img")...)
	process.Run(t, "qemu-io", "-f", "raw", "-c", "read -P 0x5a 1M 2M", dir+"/both.img")
	// nbdkit's own NBD client, which programs without TLS support can use as a proxy.
	process.Run(t, "nbdkit", "-U", "-", "nbd", "hostname="+host, "port="+port, "export=hers", "tls=require",
		"tls-certificates="+alice, "--run", "nbdcopy $uri "+dir+"/again.img && cmp "+dir+"/in.img "+dir+"/again.img")

	for _, c := range []struct{ name, uri, want string }{
		{"in the clear", s.URI("hers"), "not supported"},
		{"another's volume", uri("hers", bob), "hers"},
		{"another authority", uri("hers", stranger), ""},
	} {
		r := process.Try(t, "nbdinfo", c.uri)
		if r.Exit == 0 || !strings.Contains(strings.ToLower(r.Stderr), c.want) {
			t.Errorf("%s: exit %d, %s%s", c.name, r.Exit, r.Stdout, r.Stderr)
		}
	}
	(&iscsiServer{Role: s, t: t}).denied(0x0202, iscsitest.Login{Initiator: hostA, Target: iqn + "hers"})
	if out := s.Command("iscsi", "target", "ls"); !strings.Contains(out, "--nbd-allow of gateway up closes all volumes") {
		t.Errorf("the list of targets: %s", out)
	}
	list := process.Run(t, "nbdinfo", "--list", uri("", bob))
	if !strings.Contains(list, `export="both"`) || strings.Contains(list, `export="hers"`) {
		t.Errorf("bob is shown %s", list)
	}
	process.Run(t, "nbdinfo", "--size", uri("BOTH", bob))

	// After a rename, `firn attach` asks by UUID.
	_, id, _ := strings.Cut(process.Run(t, "nbdinfo", uri("hers", alice)), "Firn volume ")
	id, _, _ = strings.Cut(id, "\n")
	process.Run(t, "nbdinfo", "--size", uri(id, alice))
	if process.Try(t, "nbdinfo", "--size", uri(id, bob)).Exit == 0 {
		t.Error("the UUID opens another's volume")
	}
}
