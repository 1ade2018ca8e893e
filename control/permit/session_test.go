package permit

import (
	"net"
	"testing"
	"time"

	"google.golang.org/grpc/peer"

	"firn.io/firn/api"
	"firn.io/firn/internal/authz"
)

func TestSessionsInAnOpenCluster(t *testing.T) {
	w := newWorld(t)
	w.Listener = OfHTTP
	allows := func(maker authz.Principal, limit authz.Role, method string) bool {
		w.Guard.Set(authz.Rules{Mode: authz.Open, Sessions: []authz.Session{{Maker: maker.Delegate(limit),
			Fingerprint: authz.Fingerprint([]byte("s")), Expires: time.Now().Add(time.Hour)}}})
		return w.allows(t, with(as(root), "authorization", "Bearer s"), method)
	}
	for method, r := range table {
		for _, maker := range []authz.Principal{{}, {Builtin: authz.Member, OnServer: true}} {
			if allows(maker, authz.Admin, method) == (r.right == authz.Replicate || r.serversOnly && !maker.OnServer) {
				t.Errorf("%s in a session of %+v", method, maker)
			}
			handlerAsks := r.right == anybody || method == api.Access_CreateSignInLink_FullMethodName
			if changes(method) && !handlerAsks && allows(maker, authz.Viewer, method) {
				t.Errorf("a viewer calls %s", method)
			}
		}
	}
}

func TestOnlyLinksFromAServerInvite(t *testing.T) {
	w := newWorld(t)
	here, there := &net.TCPAddr{IP: net.IPv4(192, 0, 2, 1)}, &net.TCPAddr{IP: net.IPv4(192, 0, 2, 2)}
	for _, w.Listener = range []Listener{OfServer, OfMembers} {
		for _, from := range []net.Addr{here, there} {
			ctx := as(authz.Principal{Carried: authz.Admin})
			p, _ := peer.FromContext(ctx)
			p.Addr, p.LocalAddr = from, here
			_, c, err := w.admit(ctx, api.Access_CreateSignInLink_FullMethodName, &api.CreateSignInLinkRequest{})
			if err != nil || c.who.OnServer != (w.Listener == OfServer && from == here) {
				t.Error(w.Listener, from, err)
			}
		}
	}
}
