package tier

import (
	"crypto/x509"

	"golang.org/x/crypto/x509roots/fallback/bundle"

	"firn.io/firn/internal/block"
)

// readBundle returns the file that AWS_CA_BUNDLE names, if any.
func readBundle() ([]byte, error) {
	file := variable("AWS_CA_BUNDLE")
	if file == "" {
		return nil, nil
	}
	p, err := readAtMost(file, maxBundleBytes)
	if err != nil {
		return nil, block.Errorf(block.Denied, "the certificate authorities of AWS_CA_BUNDLE cannot be read: %v", err)
	}
	return p, nil
}

// authorities returns the certificate authorities used to verify servers: those in the file that
// AWS_CA_BUNDLE names, or else the machine's. If the machine has none, as in a minimal container, it
// returns the built-in public roots.
func authorities(machine func() (*x509.CertPool, error)) (*x509.CertPool, error) {
	if file := variable("AWS_CA_BUNDLE"); file != "" {
		p, err := readBundle()
		if err != nil {
			return nil, err
		}
		pool := x509.NewCertPool()
		if !pool.AppendCertsFromPEM(p) {
			return nil, block.Errorf(block.Denied,
				"%s, which AWS_CA_BUNDLE names, holds no certificate in PEM format", file)
		}
		return pool, nil
	}
	if pool, err := machine(); err == nil && !pool.Equal(x509.NewCertPool()) {
		return pool, nil
	}
	pool := x509.NewCertPool()
	for root := range bundle.Roots() {
		c, err := x509.ParseCertificate(root.Certificate)
		switch {
		case err != nil: // skip a certificate whose algorithm this build of Go does not know
		case root.Constraint != nil:
			pool.AddCertWithConstraint(c, root.Constraint)
		default:
			pool.AddCert(c)
		}
	}
	return pool, nil
}
