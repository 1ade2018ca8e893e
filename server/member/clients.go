package member

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"regexp"
	"slices"
	"sync"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/enroll"
)

// noRole invites a client that gets its grants later, as a node of Kubernetes does.
const noRole = "none"

var (
	clientName = regexp.MustCompile(`^[a-zA-Z0-9][a-zA-Z0-9._-]{0,63}$`)
	// reservedName matches the names that the cluster gives out itself.
	reservedName = regexp.MustCompile(`^(` + authz.Anonymous + `|server-\d+|client-[0-9a-f]{32})$`)
)

// invitee is the machine that an invitation is for.
type invitee struct {
	role enroll.Role
	// name is empty unless the inviter has chosen one. grant has no Who yet, and no Role if nothing is granted.
	name  string
	grant authz.Grant
}

func parseInvitee(r *api.InviteRequest) (v invitee, err error) {
	v = invitee{role: cmp.Or(enroll.Role(r.Role), enroll.RoleServer), name: r.Name}
	switch {
	case !slices.Contains([]enroll.Role{enroll.RoleServer, enroll.RoleAdmin, enroll.RoleAttach}, v.role):
		return v, block.Errorf(block.Invalid, "role %.80q: use server, admin or attach", r.Role)
	case v.role == enroll.RoleServer && r.Name+r.Grant+r.Pattern != "":
		return v, block.Errorf(block.Invalid, "--name, --role and --pattern need --client: a server may do everything")
	case v.role == enroll.RoleAdmin && r.Grant != "":
		return v, block.Errorf(block.Invalid, "--admin is a role, too: give either it or --role")
	case r.Pattern != "" && cmp.Or(r.Grant, noRole) == noRole:
		return v, block.Errorf(block.Invalid, "--pattern needs a role for those volumes: add one, such as --role use")
	case r.Grant == string(authz.Member):
		return v, block.Errorf(block.Invalid, "only servers are members: run `firn invite` without --client")
	case r.Name != "" && (!clientName.MatchString(r.Name) || authz.CheckWho(r.Name) != nil):
		return v, block.Errorf(block.Invalid, "--name takes a host name: use up to 64 letters, digits, '.', '_' and '-'")
	case reservedName.MatchString(r.Name):
		return v, block.Errorf(block.Invalid, "the cluster gives out the name %q itself: choose another --name", r.Name)
	case r.Grant == "":
		return v, nil
	}
	if v.role = enroll.RoleGranted; r.Grant != noRole {
		v.grant, err = authz.ParseGrant("client", r.Grant, cmp.Or(r.Pattern, string(authz.All)))
	}
	return v, err
}

func (v invitee) invitation(t enroll.Token) invitation {
	return invitation{Hash: digest(t.Secret()), Role: v.role, Name: v.name, Issued: time.Now()}
}

// client returns who the invitation makes of a machine. The machine has no say in that.
func (i invitation) client() enroll.Identity {
	id := digest("client " + i.Hash)
	return enroll.Identity{Role: i.Role, ID: id, Name: cmp.Or(i.Name, enroll.ClientName(id))}
}

// checkName refuses a name that somebody else has, since both would have the grants of either.
func (m *Member) checkName(ctx context.Context, name string) error {
	if name == "" {
		return nil
	}
	if err := cmp.Or(m.cfg.Access.Sync(ctx), m.listClients(ctx)); err != nil {
		return err
	}
	rules := m.cfg.Access.Guard().Policy().Rules()
	clients, err := meta.ListClients(ctx, m.store, time.Now())
	for _, c := range clients {
		if id := enroll.ClientName(c.ID); c.Name == name && !slices.Contains(rules.Revoked, id) {
			return block.Errorf(block.Exists,
				"a client is called %s already: choose another --name, or to replace that machine, first run `firn access revoke %s`", name, id)
		}
	}
	switch {
	case slices.Contains(rules.Revoked, name):
		return block.Errorf(block.Invalid,
			"the name %s is revoked: choose another --name, or run `firn access revoke --undo %[1]s`", name)
	case slices.ContainsFunc(rules.Tokens, func(t authz.Token) bool { return t.Name == name }):
		return block.Errorf(block.Exists, "a token is called %s already: choose another --name", name)
	}
	return err
}

// holder is a machine that calls with a certificate of the cluster.
type holder struct {
	enroll.Identity
	principal authz.Principal
	expires   time.Time
}

func (m *Member) holderOf(r *http.Request) (holder, error) {
	who, err := enroll.Peer(*r.TLS)
	if err != nil {
		return holder{}, err
	}
	chain := r.TLS.VerifiedChains[0]
	principal, _ := m.Recognize(chain) // the port trusts no other authority
	principal.From = r.RemoteAddr
	return holder{who, principal, chain[0].NotAfter}, nil
}

func (m *Member) answerEnroll(ctx context.Context, i invitation,
	q enroll.ClientRequest) (enroll.ClientResponse, error) {
	if i.Role == enroll.RoleServer || q.Claim == "" || len(q.Key) == 0 {
		return enroll.ClientResponse{}, block.Errorf(block.Invalid,
			"a client needs an invitation of `firn invite --client`, a claim and a key")
	}
	if i.secret != "" {
		return m.enrollBySecret(ctx, i, q)
	}
	h := holder{Identity: i.client(), principal: i.client().Principal()}
	h.principal.From = i.from
	return m.certify(h, "Enroll", q, func() error { return m.useInvitation(i, digest(q.Claim), false) })
}

func (m *Member) answerRefresh(_ context.Context, h holder, q enroll.ClientRequest) (enroll.ClientResponse, error) {
	m.noteClient(h.Identity, h.expires) // a restored etcd may lack it
	if len(q.Key) == 0 {
		return m.profileFor(h.Identity, q)
	}
	return m.certify(h, "Renew", q, func() error { return nil })
}

// certify answers a request for a certificate, unless the client was revoked or commit fails.
func (m *Member) certify(h holder, action string, q enroll.ClientRequest,
	commit func() error) (a enroll.ClientResponse, err error) {
	guard, now := m.cfg.Access.Guard(), time.Now()
	if h.Role == enroll.RoleServer {
		return m.profileFor(h.Identity, q)
	}
	if err := m.cfg.Host.Serving(); err != nil {
		return a, err // it may not know of a revocation yet
	}
	if err = guard.Policy().Valid(h.principal, now); err == nil {
		a, err = m.profileFor(h.Identity, q)
	}
	if err == nil {
		err = commit()
	}
	event := authz.Event{Request: authz.Request{Who: h.principal, Door: "join", Action: action}, Result: authz.Refused,
		Err: err}
	if err == nil {
		event.Result = authz.Done
		m.noteClient(h.Identity, now.Add(m.cfg.CertLifetime))
	}
	guard.Audit(event)
	return a, err
}

// clientNotes has the clients that have called, so that none of them waits for etcd.
type clientNotes struct {
	listing sync.Mutex
	naming  sync.Mutex // lets one client at a time ask for a name
	// Both have keys of the type meta.ClientMeta. heard is emptied every hour.
	heard, unlisted sync.Map
}

func (m *Member) noteClient(who enroll.Identity, expires time.Time) {
	if who.Role == enroll.RoleServer || m.state().Roster.Find(who.ID) != nil {
		return
	}
	c := meta.ClientMeta{ID: who.ID, Name: who.Name, Role: who.Role, Expires: expires.Unix()}
	if _, known := m.clients.heard.Swap(c, true); !known {
		m.clients.unlisted.Store(c, true)
	}
}

// listClients tells etcd of the clients that have called.
func (m *Member) listClients(ctx context.Context) error {
	m.clients.listing.Lock()
	defer m.clients.listing.Unlock()
	for c := range m.clients.unlisted.Range {
		if err := meta.NoteClient(ctx, m.store, c.(meta.ClientMeta)); err != nil {
			return err
		}
		m.clients.unlisted.Delete(c)
	}
	return nil
}

// keepClients returns the task that keeps the list of clients in etcd.
func (m *Member) keepClients() func(context.Context) error {
	swept := time.Now()
	return func(ctx context.Context) error {
		err := m.listClients(ctx)
		if err == nil && time.Since(swept) > time.Hour {
			m.clients.heard.Clear()
			swept, err = time.Now(), meta.ForgetClients(ctx, m.store, time.Now())
		}
		if errors.Is(err, block.Unavailable) {
			return nil // `firn health` tells of etcd already
		}
		return err
	}
}
