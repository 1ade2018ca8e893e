package member

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"net/http"
	"slices"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/bootstrap"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/enroll"
)

const (
	invitationTime = time.Hour
	// maxInvitations bounds those that a server remembers. Old ones are kept to say why they are refused.
	maxInvitations = 256
)

// invitation is known only to the server that has issued it. So one clock judges it, and no restored etcd brings it
// back (M1).
type invitation struct {
	// Hash is that of the secret.
	Hash   string      `json:"hash"`
	Role   enroll.Role `json:"role"`
	Issued time.Time   `json:"issued"`
	// Name is the one that the inviter has chosen for a client.
	Name string `json:"name,omitzero"`
	// UsedBy is the ID of the one machine that may use it. Admitted means that this was put into the roster.
	UsedBy   string `json:"used_by,omitzero"`
	Admitted bool   `json:"admitted,omitzero"`

	from string // the address of the request that shows it
	// secret is set if a join secret stands in for the invitation. That is neither stored nor used up.
	secret bootstrap.Kind
}

func (i invitation) expired() bool { return time.Since(i.Issued).Abs() > invitationTime }

func (i invitation) checkUser(id string) error {
	if i.UsedBy != "" && i.UsedBy != id {
		return errUsed
	}
	return nil
}

var errUsed = block.Errorf(block.Denied,
	"the invitation was used already, and is good for one machine: run `firn invite` again")

func digest(secret string) string {
	sum := sha256.Sum256([]byte(secret))
	return hex.EncodeToString(sum[:16])
}

// invite issues an invitation. A single server first becomes a cluster of one.
func (m *Member) invite(ctx context.Context, who invitee, address string) (t enroll.Token, _ error) {
	m.changing.Lock()
	defer m.changing.Unlock()
	if err := cmp.Or(m.life.Err(), m.cfg.Host.Serving()); err != nil {
		return t, err
	}
	if err := m.checkName(ctx, who.name); err != nil {
		return t, err
	}
	if !m.Joined() {
		if err := m.found(ctx, address); err != nil {
			return t, err
		}
	} else if asked, err := currentAddress(ctx, address, m.Self().Addr); err != nil {
		return t, err
	} else if asked != m.Self().Addr {
		return t, block.Errorf(block.Invalid,
			"this server has the address %s already: to change it, start the server with --address %s",
			m.Self().Addr, asked)
	}
	servers, _, err := m.state().issuers()
	if err != nil {
		return t, err
	}
	t = enroll.NewToken(who.role, m.Self().Addr, servers.Certificate())
	issued := who.invitation(t)
	err = m.save(func(s *savedState) error {
		s.Invitations = slices.DeleteFunc(s.Invitations, // two machines must not get one name
			func(i invitation) bool { return i.Name != "" && i.Name == who.name })
		if len(s.Invitations) >= maxInvitations {
			old := slices.IndexFunc(s.Invitations, func(i invitation) bool { return i.expired() || i.UsedBy != "" })
			if old < 0 {
				return block.Errorf(block.Busy, "%d invitations are open: use them, or wait until they expire",
					maxInvitations)
			}
			s.Invitations = slices.Delete(s.Invitations, old, old+1)
		}
		s.Invitations = append(s.Invitations, issued)
		return nil
	})
	if who.grant.Who = issued.client().Name; err == nil && who.grant.Role != "" {
		err = m.cfg.Access.Grant(ctx, who.grant)
	}
	return t, err
}

// newAddress returns the address for a single server, given that of a command.
func (m *Member) newAddress(ctx context.Context, asked string, toward enroll.Address) (enroll.Address, error) {
	addr, err := chooseAddress(ctx, cmp.Or(m.cfg.Address, asked), toward)
	if err != nil || asked == "" {
		return addr, err
	}
	if other, err := chooseAddress(ctx, asked, toward); err != nil || other != addr {
		return "", block.Errorf(block.Invalid, "the server was started with --address %s: leave --address out here",
			m.cfg.Address)
	}
	return addr, nil
}

// firstAdmission makes the roster and the authorities of a new cluster.
func (m *Member) firstAdmission(ctx context.Context, address string) (a admission, _ error) {
	addr, err := m.newAddress(ctx, address, "")
	if err != nil {
		return a, err
	}
	kv, err := m.store.Get(ctx, meta.ClusterKey)
	if err != nil {
		return a, err
	}
	cluster, err := meta.DecodeCluster(kv)
	if err != nil {
		return a, err
	}
	a = admission{Cluster: cluster.ID, Self: m.Self()}
	a.Self.ID, a.Self.Addr = digest(rand.Text()), addr
	a.Roster = enroll.Roster{Version: 1, Next: uint32(a.Self.Nodes) + 1, Servers: []enroll.Server{a.Self}}
	if a.ServersCA, err = certs.NewAuthority("Firn servers " + cluster.ID.String()); err != nil {
		return a, err
	}
	if a.ClientsCA, err = certs.NewAuthority("Firn clients " + cluster.ID.String()); err != nil {
		return a, err
	}
	return a, nil
}

// found turns a single server into a cluster of one. Once the state is stored, a restart would finish the rest.
func (m *Member) found(ctx context.Context, address string) error {
	if err := m.cfg.Host.CheckInvite(); err != nil {
		return err
	}
	a, err := m.firstAdmission(ctx, address)
	if err != nil {
		return err
	}
	listeners, err := listen(a.Self.Addr, m.cfg.Nodes)
	if err != nil {
		return err
	}
	if err := m.cfg.Access.Put(ctx, meta.InvitedEntry()); err != nil {
		closeAll(listeners)
		return err
	}
	if err := m.save(func(s *savedState) error { s.admit(a); return nil }); err != nil {
		closeAll(listeners)
		return err
	}
	if err = m.activate(listeners); err == nil {
		err = m.cfg.Host.Expose()
	}
	if err != nil {
		m.stopSoon(err)
		return err
	}
	return daemon.AwaitReady(ctx, func(context.Context) error {
		if !m.local.listed.Load() {
			return block.Errorf(block.Unavailable, "etcd has not started with its ports: the server's log says why")
		}
		return nil
	})
}

// invited returns the invitation whose secret a request shows.
func (m *Member) invited(r *http.Request) (invitation, error) {
	if kind := m.cfg.Formation.Secrets.Proven(*r.TLS); kind != "" {
		return invitation{Role: kind.Role(), from: r.RemoteAddr, secret: kind}, nil
	}
	hash := digest(r.Header.Get(enroll.SecretHeader))
	for _, i := range m.state().Invitations {
		switch {
		case i.Hash != hash:
		case i.expired():
			return i, m.refuseJoin(r.RemoteAddr, block.Errorf(block.Denied,
				"the invitation has expired, an hour after it was made: run `firn invite` again"))
		default:
			i.from = r.RemoteAddr
			return i, nil
		}
	}
	return invitation{}, m.refuseJoin(r.RemoteAddr,
		block.Errorf(block.Denied, "the server does not know this invitation: run `firn invite` again"))
}

// refuseJoin adds err to the audit log, and returns it.
func (m *Member) refuseJoin(from string, err error) error {
	m.cfg.Access.Guard().Audit(authz.Event{Result: authz.Refused, Err: err,
		Request: authz.Request{Who: authz.Principal{From: from}, Door: "join", Action: "Join"}})
	return err
}

// useInvitation durably binds an invitation to one machine.
func (m *Member) useInvitation(i invitation, id string, admitted bool) error {
	if i.secret != "" {
		return nil
	}
	return m.save(func(s *savedState) error {
		at := slices.IndexFunc(s.Invitations, func(o invitation) bool { return o.Hash == i.Hash })
		if at < 0 || s.Invitations[at].checkUser(id) != nil {
			return errUsed
		}
		s.Invitations[at].UsedBy, s.Invitations[at].Admitted = id, admitted
		return nil
	})
}
