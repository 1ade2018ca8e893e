package member

import (
	"context"
	"crypto/x509"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"firn.io/firn/internal/address"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/enroll"
)

// caller returns who calls the API's port. The error says that the call has no certificate of the cluster.
func caller(ctx context.Context) (enroll.Identity, error) {
	var info credentials.TLSInfo
	if p, ok := peer.FromContext(ctx); ok {
		info, _ = p.AuthInfo.(credentials.TLSInfo)
	}
	return enroll.Peer(info.State)
}

// atAPIPort reports whether a call has arrived at the port for other machines.
func (m *Member) atAPIPort(ctx context.Context) bool {
	p, ok := peer.FromContext(ctx)
	ports := m.Ports()
	return ok && ports != nil && p.LocalAddr != nil &&
		p.LocalAddr.String() == ports.Listener(enroll.PortAPI).Addr().String()
}

// requireLocal refuses a call that is meant for the caller's own server, but has come over the network: a command
// takes another server when its own is down.
func (m *Member) requireLocal(ctx context.Context) error {
	if who, err := caller(ctx); err == nil && (who.ID != m.Self().ID || who.Role != enroll.RoleServer) ||
		err != nil && m.atAPIPort(ctx) {
		return block.Errorf(block.Unavailable,
			"this command is for the server of the machine that it runs on, and none answers there: start it, run the command on a server, or name a SERVER if the command takes one")
	}
	return nil
}

// requireServer refuses a caller at --api that is on another machine. Whoever may use that port, an invitation would
// give them keys that cannot be changed.
func requireServer(ctx context.Context) error {
	if who, _ := authz.From(ctx); who.OnServer {
		return nil
	}
	if who, err := caller(ctx); err == nil && who.Role == enroll.RoleServer {
		return nil
	}
	if p, ok := peer.FromContext(ctx); ok && address.SameMachine(p.Addr, p.LocalAddr) {
		return nil
	}
	return block.Errorf(block.Denied, "this is not taken from another machine: run the command on the server itself")
}

// Recognize is the server's authz.Recognizer.
func (m *Member) Recognize(chain []*x509.Certificate) (authz.Principal, bool) {
	p := m.Ports()
	if p == nil {
		return authz.Principal{}, false
	}
	return m.state().Roster.Recognize(p.authorities, chain)
}
