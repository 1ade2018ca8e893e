package certs

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"math/big"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfile/textfiletest"
)

// authority returns a self-signed certificate and its key.
func authority(t *testing.T, name string) (cert, key string) {
	t.Helper()
	k, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	template := &x509.Certificate{SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: name},
		NotAfter: time.Now().Add(time.Hour), IsCA: true, BasicConstraintsValid: true}
	der, err := x509.CreateCertificate(rand.Reader, template, template, &k.PublicKey, k)
	if err != nil {
		t.Fatal(err)
	}
	keyDER, err := x509.MarshalPKCS8PrivateKey(k)
	if err != nil {
		t.Fatal(err)
	}
	return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})),
		string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: keyDER}))
}

// TestCertificatesAsSaved checks that no authority is lost, however its file was saved, and that
// certificates and keys are read in the same way.
func TestCertificatesAsSaved(t *testing.T) {
	t.Parallel()
	a, aKey := authority(t, "a")
	b, _ := authority(t, "b")
	bundles := textfiletest.SavedAs("# a\n" + a + "# b\n" + b)
	bundles["joined files with marks"] = textfiletest.Mark + textfiletest.Windows(a) +
		textfiletest.Mark + textfiletest.Windows(b)
	bundles["indented"] = "    " + strings.ReplaceAll(a+b, "\n", "\n    ")
	bundles["one that is commented out"] = a + "# " + strings.ReplaceAll(b, "\n", "\n# ") + "\n" + b
	bundles["with its key"] = a + aKey + b
	both := x509.NewCertPool()
	both.AppendCertsFromPEM([]byte(a + b))
	for how, saved := range bundles {
		c, err := Files{CA: textfiletest.Written(t, saved)}.Open("test", tls.VersionTLS12)
		if err != nil || !c.Config().RootCAs.Equal(both) {
			t.Errorf("%s: %v", how, err)
		}
	}
	certs, keys := textfiletest.SavedAs(a), textfiletest.SavedAs(aKey)
	for how := range certs {
		if pair, err := loadCertificate(textfiletest.Written(t, certs[how]),
			textfiletest.Written(t, keys[how])); err != nil ||
			pair.Leaf.Subject.CommonName != "a" {
			t.Errorf("%s: %v", how, err)
		}
	}
}

// TestWrongCertificatesAreNamed checks that the error names the file, says what is wrong with it,
// and how to correct it.
func TestWrongCertificatesAreNamed(t *testing.T) {
	t.Parallel()
	a, aKey := authority(t, "a")
	b, bKey := authority(t, "b")
	der, _ := pem.Decode([]byte(a))
	encrypted := strings.ReplaceAll(aKey, "PRIVATE", "ENCRYPTED PRIVATE")
	cut := a + strings.Join(slices.Collect(strings.Lines(b))[:3], "")
	for name, c := range map[string]struct{ ca, cert, key, want string }{
		"one of two cut off":   {ca: cut, want: "1 of its 2 PEM blocks"},
		"one of two damaged":   {ca: a + strings.Replace(b, "\nMII", "\nMIA", 1), want: "PEM block 2"},
		"binary":               {ca: string(der.Bytes), want: "openssl x509 -inform der"},
		"a key as authority":   {ca: aKey, want: "holds a private key, not a certificate"},
		"nothing of the kind":  {ca: "hello", want: "-----BEGIN"},
		"empty":                {ca: "\n", want: "-----BEGIN"},
		"switched":             {cert: aKey, key: a, want: "holds a private key, not a certificate"},
		"another's key":        {cert: a, key: bKey, want: "does not match"},
		"a key with a phrase":  {cert: a, key: encrypted, want: "openssl pkey -in '"},
		"a certificate as key": {cert: a, key: b, want: "holds a certificate, not a private key"},
	} {
		var err error
		var path string
		if c.ca != "" {
			path = textfiletest.Written(t, c.ca)
			_, err = loadAuthorities(path)
		} else {
			path = textfiletest.Written(t, c.cert)
			_, err = loadCertificate(path, textfiletest.Written(t, c.key))
		}
		if !errors.Is(err, block.Invalid) || !strings.Contains(err.Error(), c.want) ||
			!strings.Contains(err.Error(), filepath.Base(path)) {
			t.Errorf("%s: %v; want %q", name, err, c.want)
		}
	}
}

func FuzzReadPEM(f *testing.F) {
	f.Add([]byte("-----BEGIN CERTIFICATE-----\nMII=\n-----END CERTIFICATE-----\n"))
	f.Fuzz(func(t *testing.T, text []byte) {
		path := filepath.Join(t.TempDir(), "f")
		if err := os.WriteFile(path, text, 0o600); err != nil {
			t.Fatal(err)
		}
		if blocks, again, err := readPEM(path, pemCertificate); err == nil &&
			(len(blocks) == 0 || !bytes.Contains(again, []byte("BEGIN"))) {
			t.Errorf("%q: %d blocks", text, len(blocks))
		}
	})
}
