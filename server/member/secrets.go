package member

import (
	"context"
	"net"
	"slices"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/bootstrap"
	"firn.io/firn/internal/enroll"
)

// controllerGrant is what the controller's join secret gives.
var controllerGrant = authz.Grant{Who: "csi-controller", Role: authz.Owner, Pattern: "pvc-*"}

// enrollBySecret certifies a part of the CSI driver. Its ID does not depend on its profile, which a pod may lose: all
// controllers with one secret are one client, and so is a node with one name at one address.
func (m *Member) enrollBySecret(ctx context.Context, i invitation,
	q enroll.ClientRequest) (a enroll.ClientResponse, _ error) {
	m.clients.naming.Lock()
	defer m.clients.naming.Unlock()
	if err := m.cfg.Host.Serving(); err != nil {
		return a, err
	}
	if err := m.cfg.Access.Sync(ctx); err != nil {
		return a, err
	}
	clients, err := meta.ListClients(ctx, m.store, time.Now())
	if err == nil && len(clients) == 0 {
		err = m.checkFormed(ctx)
	}
	if err != nil {
		return a, err
	}
	who, commit := enroll.Identity{Role: enroll.RoleGranted}, func() error { return nil }
	if i.secret == bootstrap.Controller {
		who.Name, who.ID = controllerGrant.Who, digest("controller "+m.cfg.Formation.Secrets[i.secret].Name())
		commit = func() error { return m.cfg.Access.Grant(ctx, controllerGrant) }
	} else {
		host, _, _ := net.SplitHostPort(i.from)
		who.Name, who.ID = q.Name, digest("node "+q.Name+" "+host)
		if err := checkNodeName(who, clients, m.cfg.Access.Guard().Policy().Rules()); err != nil {
			return a, m.refuseJoin(i.from, err)
		}
	}
	h := holder{Identity: who, principal: who.Principal()}
	h.principal.From = i.from
	if a, err = m.certify(h, "Enroll", q, commit); err != nil {
		return a, err
	}
	return a, m.listClients(ctx) // so that all servers know that the name is taken
}

// checkFormed keeps the first client out while its volumes would get fewer replicas than later ones.
func (m *Member) checkFormed(ctx context.Context) error {
	live, err := meta.ListLive(ctx, m.store)
	if want := min(m.cfg.Formation.Servers, fullVoters); err == nil && len(live) < want {
		return block.Errorf(block.Unavailable,
			"the cluster is still forming, with %d of %d servers: if that lasts, see the logs of the others",
			len(live), want)
	}
	return err
}

// checkNodeName refuses a name by which a node would get the rights of somebody else.
func checkNodeName(who enroll.Identity, clients []meta.ClientMeta, rules authz.Rules) error {
	const rename = "give this node another host name"
	if !clientName.MatchString(who.Name) || authz.CheckWho(who.Name) != nil || reservedName.MatchString(who.Name) ||
		who.Name == controllerGrant.Who {
		return block.Errorf(block.Invalid, "a node cannot be called %.80q, which is reserved or no host name: %s",
			who.Name, rename)
	}
	known := false
	for _, c := range clients {
		if id := enroll.ClientName(c.ID); c.ID == who.ID {
			known = true
		} else if c.Name == who.Name && !slices.Contains(rules.Revoked, id) {
			return block.Errorf(block.Exists,
				"a machine at another address has joined as %s: %s, or if it replaces that machine, run `firn access revoke %s` on a server",
				who.Name, rename, id)
		}
	}
	unpublished := func(g authz.Grant) bool { return g.Who == who.Name && g.For == "" }
	if !known && (slices.ContainsFunc(rules.Grants, unpublished) ||
		slices.ContainsFunc(rules.Tokens, func(t authz.Token) bool { return t.Name == who.Name })) {
		return block.Errorf(block.Exists,
			"the name %s has a token or grants, which a new node must not get: %s, or remove them (`firn access ls`, `firn token ls`)",
			who.Name, rename)
	}
	return nil
}
