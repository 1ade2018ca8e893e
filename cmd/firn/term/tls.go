package term

import (
	"github.com/spf13/pflag"

	"firn.io/firn/internal/certs"
)

// TLSFlags adds the flags for mutual TLS to f.
func TLSFlags(f *pflag.FlagSet, t *certs.Mutual) {
	f.StringVar(&t.Cert, "tls-cert", "", "PEM certificate for connections within the cluster, as server and as client")
	f.StringVar(&t.Key, "tls-key", "", "PEM key of --tls-cert")
	f.StringVar(&t.CA, "tls-ca", "", "PEM authorities of the other side's certificate")
	f.BoolVar(&t.Insecure, "insecure", false, "allow connections beyond this machine without TLS")
}
