package authz

import (
	"crypto/tls"
	"crypto/x509"
)

// Recognizer returns the holder of a verified chain of certificates, if the cluster itself has issued it.
type Recognizer func(chain []*x509.Certificate) (Principal, bool)

// Recognize tells the guard how to know the cluster's own certificates.
func (g *Guard) Recognize(r Recognizer) { g.recognizer.Store(&r) }

// OfTLS returns who is at the other end of a connection. Without TLS or a verified certificate, that is anonymous.
func (g *Guard) OfTLS(c *tls.ConnectionState, from string) Principal {
	if c == nil || len(c.VerifiedChains) == 0 {
		return Principal{From: from}
	}
	if recognize := g.recognizer.Load(); recognize != nil {
		for _, chain := range c.VerifiedChains {
			if who, ok := (*recognize)(chain); ok {
				who.From = from
				return who
			}
		}
	}
	return OfCertificate(c.VerifiedChains[0][0], from)
}
