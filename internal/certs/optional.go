package certs

import (
	"crypto/tls"
	"crypto/x509"

	"google.golang.org/grpc/credentials"
)

// useGRPC is the use of the certificates of Mutual.
const useGRPC = "gRPC"

// OptionalCreds are like Creds for a server, but also admit clients without a certificate. The server must ask
// those for another proof.
func (c *Certificates) OptionalCreds() credentials.TransportCredentials {
	if c == nil {
		return c.Creds()
	}
	return credentials.NewTLS(&tls.Config{MinVersion: c.least,
		GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
			config := c.Config().Clone()
			config.ClientAuth = tls.VerifyClientCertIfGiven
			config.VerifyConnection = func(s tls.ConnectionState) error {
				if c.verify == nil || len(s.PeerCertificates) == 0 {
					return nil
				}
				return c.verify(s)
			}
			return config, nil
		}})
}

// newCreds returns the credentials for config. A client of the API shows its certificate even if the server asks
// for other authorities. The handshake then fails and says why, where OptionalCreds would take it for one without.
func (c *Certificates) newCreds(config *tls.Config) credentials.TransportCredentials {
	if own := config.Certificates; c.use == useGRPC && len(own) > 0 {
		config = config.Clone()
		config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return &own[0], nil
		}
	}
	return credentials.NewTLS(config)
}

// IsOwn reports whether leaf is the certificate that is in force.
func (c *Certificates) IsOwn(leaf *x509.Certificate) bool {
	return c != nil && c.files.Cert != "" && c.Config().Certificates[0].Leaf.Equal(leaf)
}

// Own returns the certificate that this side shows now, or nil.
func (c *Certificates) Own() *tls.Certificate {
	if c != nil {
		if own := c.Config().Certificates; len(own) > 0 {
			return &own[0]
		}
	}
	return nil
}
