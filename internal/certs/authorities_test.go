package certs

import (
	"crypto/rand"
	"crypto/x509"
	"testing"
	"time"
)

func TestAccepts(t *testing.T) {
	until := time.Now().Add(time.Hour)
	trusting := func(s *signer) *Certificates {
		files := newFiles(t)
		s.renew(files, until)
		return open(t, files)
	}
	root, other, below := newSigner(t, until), newSigner(t, until), newSigner(t, until)
	der, err := x509.CreateCertificate(rand.Reader, below.cert, root.cert, &below.key.PublicKey, root.key)
	if err == nil {
		below.cert, err = x509.ParseCertificate(der)
	}
	if err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		ours, theirs *Certificates
		want         bool
	}{
		"a copy of the authority":   {trusting(root), trusting(root), true},
		"one that it has signed":    {trusting(root), trusting(below), true},
		"the one that signed it":    {trusting(below), trusting(root), false},
		"another one of its name":   {trusting(root), trusting(other), false},
		"without TLS on one side":   {nil, trusting(root), false},
		"without TLS on other side": {trusting(root), nil, false},
	} {
		if got := c.ours.Accepts(c.theirs); got != c.want {
			t.Errorf("%s: %v", name, got)
		}
	}
}
