package member

import (
	"context"
	"errors"
	"io"
	"net"
	"slices"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/enroll"
	"firn.io/firn/internal/textfmt"
)

// maxJoinText bounds each text of a joinRequest.
const maxJoinText = 255

// joinRequest describes a server that wants to join.
type joinRequest struct {
	Claim string         `json:"claim"`
	Host  string         `json:"host"`
	Addr  enroll.Address `json:"addr"`
	// Nonce is what each of its ports sends while it is checked.
	Nonce string `json:"nonce"`
}

// id includes the address, since the folder with the claim may have been cloned.
func (q joinRequest) id() string { return digest(q.Claim + " " + string(q.Addr)) }

// checkResponse has what a server must check before it joins.
type checkResponse struct {
	Cluster block.ClusterID `json:"cluster"`
	// Up lists the servers that run.
	Up    []enroll.Server `json:"up"`
	Tier  Tier            `json:"tier"`
	Store block.StoreID   `json:"store,omitzero"`
}

// admissible returns why a server cannot be put into the roster, or nil.
func admissible(r enroll.Roster, i invitation, q joinRequest) error {
	if addr, err := enroll.ParseAddress(string(q.Addr)); err != nil || addr != q.Addr || q.Claim == "" ||
		len(q.Host) > maxJoinText || len(q.Nonce) > maxJoinText {
		return block.Errorf(block.Invalid, "the request to join is malformed")
	}
	if i.Role != enroll.RoleServer {
		return block.Errorf(block.Denied, "the invitation is for a client: run `firn invite` without --client")
	}
	if err := i.checkUser(q.id()); err != nil || r.Find(q.id()) != nil {
		return err
	}
	if i.Admitted {
		return errUsed // and removed since
	}
	for _, s := range r.Servers {
		if s.Addr == q.Addr {
			return block.Errorf(block.Exists,
				"%s has the address %s: if this machine replaces it, run `firn server rm %[1]s` on another server, and join again",
				s.Name(), q.Addr)
		}
	}
	if len(r.Servers) >= enroll.MaxServers {
		return block.Errorf(block.Invalid, "the cluster has %d servers, which is the limit: add disks to them",
			enroll.MaxServers)
	}
	return nil
}

// answerCheck finds out whether a server could join, and changes nothing. Every server that runs tries its ports.
func (m *Member) answerCheck(ctx context.Context, i invitation, q joinRequest) (a checkResponse, _ error) {
	if _, _, err := m.readRoster(ctx); err != nil {
		return a, err
	}
	if err := admissible(m.state().Roster, i, q); err != nil {
		return a, m.refuseJoin(i.from, err)
	}
	nodes, err := meta.ListNodes(ctx, m.store)
	if err != nil {
		return a, err
	}
	a.Cluster, a.Tier = m.Cluster(), m.Tier()
	for _, n := range nodes {
		if uint32(n.ID) == m.Self().Number {
			a.Store = n.Store
		}
	}
	all := m.greetAll(ctx)
	links := badLinksOf(all) // a server with a bad network must not keep out its replacement
	up := slices.DeleteFunc(all,
		func(s serverView) bool { return !s.heard.up || !s.heard.Serving || s.Leaving || links.blames(s.Server) })
	for _, s := range up {
		a.Up = append(a.Up, s.Server)
	}
	q.Claim = ""
	return a, each(up, func(s serverView) error { return m.Ports().caller.Call(ctx, s.Addr, pathProbe, q, new(bool)) })
}

func (m *Member) answerProbe(ctx context.Context, who enroll.Identity, q joinRequest) (bool, error) {
	if who.Role != enroll.RoleServer || m.state().Roster.Admits(who) != nil {
		return false, block.Errorf(block.Denied, "only servers have ports tried")
	}
	if err := probe(ctx, m.Self().String(), enroll.Server{Addr: q.Addr, Nodes: 1}, q.Nonce); err != nil {
		return false, err
	}
	return true, m.checkLink(ctx, m.Self().String(), q.Addr)
}

// probe connects to each port of a server, and expects the nonce there, which may be empty.
func probe(ctx context.Context, from string, to enroll.Server, nonce string) error {
	for port := range enroll.PortNode + enroll.Port(to.Nodes) {
		c, err := (&net.Dialer{Timeout: enroll.DialTime}).DialContext(ctx, "tcp", to.Addr.At(port))
		if err == nil {
			_ = c.SetDeadline(time.Now().Add(enroll.DialTime)) // the read reports a broken connection
			if got, _ := io.ReadAll(io.LimitReader(c, int64(len(nonce)))); string(got) != nonce {
				err = errors.New("something else answers there")
			}
			c.Close()
		}
		if op, ok := errors.AsType[*net.OpError](err); ok {
			err = op.Err
		}
		if err != nil {
			return block.Errorf(block.Unavailable,
				"%s cannot reach %s, the port for %s (%v): open it in the firewall, or choose another --address, and join again",
				from, to.Addr.At(port), port, err)
		}
	}
	return nil
}

// answerJoin puts a server into the roster, and gives it the keys. The same server may ask again.
func (m *Member) answerJoin(ctx context.Context, i invitation, q joinRequest) (a admission, _ error) {
	err := m.changeRoster(ctx, func(r *enroll.Roster) error {
		if err := admissible(*r, i, q); err != nil {
			return m.refuseJoin(i.from, err)
		}
		nodes, err := meta.ListNodes(ctx, m.store)
		if err != nil {
			return err
		}
		if r.Find(q.id()) == nil {
			for _, n := range nodes {
				r.Next = max(r.Next, uint32(n.ID)+1)
			}
			r.Servers = append(r.Servers,
				enroll.Server{Number: r.Next, ID: q.id(), Host: textfmt.OneLine(q.Host), Addr: q.Addr, Nodes: 1})
			r.Next++
		}
		return m.useInvitation(i, q.id(), i.Admitted)
	})
	if err != nil {
		return a, err
	}
	a = m.state().admission
	self := a.Roster.Find(q.id())
	if self == nil {
		return admission{}, errUsed
	}
	a.Self, a.Tier = *self, m.Tier()
	m.log.Info("a server joins", "addr", q.Addr, "node", self.Number)
	m.cfg.Access.Guard().Audit(authz.Event{Result: authz.Done, Detail: string(q.Addr), Request: authz.Request{
		Who: authz.Principal{Names: []string{self.Name()}, From: i.from}, Door: "join", Action: "Join"}})
	return a, m.useInvitation(i, q.id(), true)
}
