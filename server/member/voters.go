package member

import (
	"context"
	"slices"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/enroll"
	"firn.io/firn/server/etcd"
)

const (
	// fullVoters is the number of voters in a cluster that has as many servers.
	fullVoters = 3
	// lostAfter is how long a voter may be silent before a spare server takes its vote.
	lostAfter = 30 * time.Second
)

// etcdCandidate is a member of etcd, as its leader sees it.
type etcdCandidate struct {
	id              uint64
	voter, leader   bool
	working, lost   bool
	leaving, orphan bool // its server is being removed, or is not in the roster
	handicap        int
}

type voterAction int

const (
	keepVoters voterAction = iota
	promoteMember
	removeMember
	handOverTo
)

// nextVoterChange returns the next step toward three voters, or toward one if fewer servers stay. No step takes the
// majority from the members that work (M4). While a member is catching up, two voters wait for it.
func nextVoterChange(all []etcdCandidate, staying int, catchingUp bool) (voterAction, uint64) {
	var voters, kept, spares []etcdCandidate
	working := 0
	for _, c := range all {
		switch {
		case c.voter:
			if voters = append(voters, c); c.working {
				working++
			}
			if !c.leaving {
				kept = append(kept, c)
			}
		case c.orphan:
			return removeMember, c.id
		case c.working && !c.leaving:
			spares = append(spares, c)
		}
	}
	if 2*working <= len(voters) {
		return keepVoters, 0
	}
	want := 1
	if staying >= fullVoters && (len(kept)+len(spares) >= fullVoters || len(kept) > 1 && catchingUp) {
		want = fullVoters
	}
	// A silent voter goes before a new one comes: of four, all three others would be needed.
	for _, c := range voters {
		if !c.working && (c.leaving || len(kept) > want || c.lost && len(spares) > 0) {
			return removeMember, c.id
		}
	}
	if len(kept) < want && len(spares) > 0 {
		return promoteMember, spares[0].id
	}
	successor := slices.IndexFunc(kept, func(c etcdCandidate) bool { return c.working })
	for _, c := range voters {
		switch {
		case successor < 0 || 2*(working-1) <= len(voters)-1:
		case c.leaving && c.leader:
			return handOverTo, kept[successor].id
		case c.leaving, len(kept) == len(voters) && len(kept) > want && !c.leader:
			return removeMember, c.id
		}
	}
	return keepVoters, 0
}

func candidates(peers []meta.EtcdPeer, servers []serverView, leader uint64) (out []etcdCandidate) {
	links := badLinksOf(servers)
	for _, p := range peers {
		c := etcdCandidate{id: p.ID, voter: !p.Learner, leader: p.ID == leader, leaving: true, orphan: true}
		for _, s := range servers {
			if h := s.heard; peerOf(s.Server, p) || h.Etcd.ID == p.ID {
				c.leaving, c.orphan = s.Leaving, false
				c.working = h.up && h.Etcd.ID == p.ID && h.Etcd.Working
				c.lost, c.handicap = h.lost(), handicap(s, links)
			}
		}
		out = append(out, c)
	}
	return out
}

// lead does the work of the server whose member leads etcd.
func (m *Member) lead(ctx context.Context) error {
	of := m.state().Roster.Etcd
	for fresh := false; ; fresh = true {
		self := m.hello().Etcd
		if self.Role != etcd.Leader || !self.Working {
			return nil
		}
		peers, err := m.store.Peers(ctx)
		if err == nil { // in this order: a server is in the roster before it adds its member
			_, _, err = m.readRoster(ctx)
		}
		if err != nil {
			return err
		}
		servers, staying, catchingUp := m.servers(), 0, false
		for _, s := range servers {
			if !s.Leaving {
				staying++
				catchingUp = catchingUp || s.heard.up && !s.heard.lost() && !slices.ContainsFunc(peers,
					func(p meta.EtcdPeer) bool { return peerOf(s.Server, p) && !p.Learner })
			}
		}
		members := candidates(peers, servers, self.ID)
		if slices.ContainsFunc(members, func(c etcdCandidate) bool { return c.leader && !c.working && !c.orphan }) {
			return nil // it has got stuck meanwhile
		}
		slices.SortStableFunc(members, func(a, b etcdCandidate) int { return a.handicap - b.handicap })
		switch action, id := nextVoterChange(members, staying, catchingUp); {
		case action == keepVoters:
			return m.finishRemovals(ctx, peers, servers)
		case !fresh: // a voter that has just died would cost the majority
			m.greetAll(ctx)
		case action == promoteMember:
			err = m.store.PromotePeer(ctx, id)
		case action == removeMember:
			err = m.store.RemovePeer(ctx, id)
		default:
			err = m.local.use(of, func(e *etcd.Server) error { return e.HandOver(ctx, id) })
		}
		if err != nil {
			return err
		}
	}
}

// finishRemovals takes leaving servers off the roster once they do not vote, at which they stop. Then it removes their
// nodes from the catalog.
func (m *Member) finishRemovals(ctx context.Context, peers []meta.EtcdPeer, servers []serverView) error {
	for _, s := range servers {
		told := s.heard.Roster.Find(s.ID)
		if !s.Leaving || s.heard.up && told != nil && !told.Leaving ||
			slices.ContainsFunc(peers, func(p meta.EtcdPeer) bool { return peerOf(s.Server, p) && !p.Learner }) {
			continue
		}
		return m.changeRoster(ctx, func(r *enroll.Roster) error {
			r.Servers = slices.DeleteFunc(r.Servers, func(o enroll.Server) bool { return o.ID == s.ID })
			r.Retired = append(r.Retired, s.NodeIDs()...)
			return nil
		})
	}
	retired := m.state().Roster.Retired
	if len(retired) == 0 {
		return nil
	}
	if err := meta.AbandonNodes(ctx, m.store, retired, false); err != nil {
		return err
	}
	return m.changeRoster(ctx, func(r *enroll.Roster) error {
		r.Retired = slices.DeleteFunc(r.Retired, func(id block.NodeID) bool { return slices.Contains(retired, id) })
		return nil
	})
}
