package certs

import (
	"bytes"
	"crypto/x509"
	"slices"
)

// Accepts reports whether c accepts certificates from one of other's authorities: c has an authority with the
// same key, or one that has signed it. Either may be nil.
func (c *Certificates) Accepts(other *Certificates) bool {
	ours := c.Authorities()
	return slices.ContainsFunc(other.Authorities(), func(theirs *x509.Certificate) bool {
		return slices.ContainsFunc(ours, func(a *x509.Certificate) bool {
			return bytes.Equal(a.RawSubjectPublicKeyInfo, theirs.RawSubjectPublicKeyInfo) ||
				theirs.CheckSignatureFrom(a) == nil
		})
	})
}

// Authorities returns those in force, in the order of their file. The caller must not change them.
func (c *Certificates) Authorities() []*x509.Certificate {
	if c == nil {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.renew()
	return c.authorities
}
