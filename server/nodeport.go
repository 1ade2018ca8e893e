package server

import (
	"context"
	"crypto/tls"
	"net"
	"os"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/transport/tcp"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/peercred"
)

// admitMembers guards the port of a node. That of a joined server needs no guard, since it trusts only the authority
// of the servers.
func admitMembers(guard *authz.Guard, users peercred.Users) tcp.Admit {
	return func(raw net.Conn, state *tls.ConnectionState) (func(context.Context) bool, error) {
		r := authz.Request{Door: "node", Action: "connect", Right: authz.Replicate}
		if state != nil {
			r.Who = guard.OfTLS(state, raw.RemoteAddr().String())
		} else if r.Who = users.Of(raw); r.Who.Builtin != "" {
			r.Who.Builtin = authz.Member // the other nodes and gateways of this machine
		}
		return func(ctx context.Context) bool { return guard.Hold(ctx, r, nil) }, guard.Check(r)
	}
}

// ownCredentials returns who nodes take this process for. certificates is nil without TLS.
func ownCredentials(certificates *certs.Certificates) *meta.Credentials {
	if certificates == nil {
		return &meta.Credentials{Names: peercred.OwnNames(), UID: os.Geteuid()}
	}
	who := authz.OfCertificate(certificates.Config().Certificates[0].Leaf, "")
	return &meta.Credentials{Names: who.Names, Fingerprint: who.Fingerprint}
}
