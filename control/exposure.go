package control

import (
	"fmt"
	"strings"

	"firn.io/firn/api"
)

// exposures reports settings of a gateway that give strangers the whole cluster. c may be nil.
func (c *Certificates) exposures(gateway string) (out []*api.Problem) {
	if c == nil {
		return nil
	}
	if c.GRPC.Accepts(c.NBD) {
		out = append(out, &api.Problem{Severity: api.SeverityWarning,
			What: fmt.Sprintf("gateway %s has one authority for --tls-ca and --nbd-tls-ca: every NBD client is an administrator of the cluster, whatever --nbd-allow says",
				gateway),
			Remedy: "sign the certificates of NBD clients with an authority of their own, which --tls-ca has not signed, and give it as --nbd-tls-ca"})
	}
	if len(c.PlainEtcd) > 0 { // without the gateway's name, so that all gateways together cause one warning
		out = append(out, &api.Problem{Severity: api.SeverityWarning,
			What: fmt.Sprintf("etcd at %s has no TLS: whoever reaches it can read CHAP secrets, and open or delete every volume",
				strings.Join(c.PlainEtcd, ", ")),
			Remedy: "let etcd require client certificates, and use https:// in --etcd, with --etcd-cacert, --etcd-cert and --etcd-key"})
	}
	return out
}
