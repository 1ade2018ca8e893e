package enroll

import (
	"crypto/x509"
	"slices"

	"firn.io/firn/internal/authz"
)

// Authorities are those that a cluster has made for itself.
type Authorities struct{ Servers, Clients *x509.Certificate }

// ClientName returns the name that only the client with that ID has. It lasts through renewals.
func ClientName(id string) string { return "client-" + id }

// Carried returns what a client's certificate allows for all volumes without a grant, or "".
func (r Role) Carried() authz.Role {
	return map[Role]authz.Role{RoleAdmin: authz.Admin, RoleAttach: authz.User}[r]
}

// Principal returns a client as the guard sees it.
func (i Identity) Principal() authz.Principal {
	return authz.Principal{Names: slices.Compact([]string{i.Name, ClientName(i.ID)}), Carried: i.Role.Carried(),
		Strict: true}
}

// Recognize returns the holder of a verified chain, if it ends in one of the cluster's own authorities. Any other
// authority could write an identity into a certificate, too, so there it means nothing.
func (r Roster) Recognize(own Authorities, chain []*x509.Certificate) (who authz.Principal, _ bool) {
	leaf, root := chain[0], chain[len(chain)-1]
	if !root.Equal(own.Servers) && !root.Equal(own.Clients) {
		return who, false
	}
	switch id, err := IdentityOf(leaf); {
	case err != nil:
	case id.Role != RoleServer:
		who = id.Principal()
	case root.Equal(own.Servers) && r.Admits(id) == nil:
		who = authz.Principal{Names: []string{id.Name}, Builtin: authz.Member}
	}
	who.Fingerprint, who.Strict = authz.Fingerprint(leaf.Raw), true
	return who, true
}

// Recognize is an authz.Recognizer for the profile's cluster.
func (h *Holder) Recognize(chain []*x509.Certificate) (authz.Principal, bool) {
	all := h.certificates.Authorities()
	if len(all) < 2 {
		return authz.Principal{}, false
	}
	return h.Profile().Roster.Recognize(Authorities{Servers: all[0], Clients: all[1]}, chain)
}
