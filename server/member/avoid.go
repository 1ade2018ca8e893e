package member

import (
	"context"
	"slices"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/enroll"
	"firn.io/firn/internal/netprobe"
	"firn.io/firn/server/etcd"
)

const (
	// handOverRest is the pause after a server has tried to pass on the lead of etcd, and resignRest that after it has
	// forced an election. They bound the harm if the servers disagree about who is worse off.
	handOverRest = 5 * time.Second
	resignRest   = 20 * time.Second
	// tieTime is how long a leader waits while only one voter is better off. That is also the picture for a moment
	// when the third one's fault begins or ends.
	tieTime = 3 * linkEvery
)

// handicap ranks servers as leaders of etcd: the lower, the better. A link weighs more than a member that is stuck,
// since a leader with bad links makes its followers so.
func handicap(s serverView, links badLinks) int {
	n := 2 * links.count(s.Server)
	switch h := s.heard; {
	case h.Disk.Hung > 0:
		n += 2 * enroll.MaxServers
	case h.Disk.Slow > 0 || h.Etcd.Stuck > 0:
		n++
	}
	return n
}

func (s serverView) votes() bool {
	return s.heard.Etcd.Role == etcd.Voter || s.heard.Etcd.Role == etcd.Leader
}

// betterLeaders returns the voters that are better off than the leader, the best one first (M9).
func betterLeaders(all []serverView, leader serverView) []serverView {
	links := badLinksOf(all)
	better := slices.DeleteFunc(slices.Clone(all), func(s serverView) bool {
		// Hellos can be too large for a link that still carries etcd's heartbeats.
		runs := s.heard.fresh() || leader.heard.Links.Bad[s.Number].Fault == netprobe.LargePackets
		return !runs || !s.votes() || s.Leaving || handicap(s, links) >= handicap(leader, links)
	})
	slices.SortStableFunc(better, func(a, b serverView) int { return handicap(a, links) - handicap(b, links) })
	return better
}

// passLead returns the task that takes the lead of etcd away from this server while others are better off.
func (m *Member) passLead() func(context.Context) error {
	var tried, resigned, best time.Time
	return func(ctx context.Context) error {
		all := m.servers()
		self := m.selfIn(all)
		better := betterLeaders(all, self)
		if len(better) == 0 {
			best = time.Now()
			return nil
		}
		if self.heard.Etcd.Role != etcd.Leader || leaderOf(all).ID != self.ID || time.Since(tried) < handOverRest ||
			len(better) == 1 && time.Since(best) < tieTime {
			return nil
		}
		// The end of the silence would also let in an old copy that etcd ignores (M3).
		mayResign := 2*len(better) > fullVoters && time.Since(resigned) > resignRest &&
			!slices.ContainsFunc(all, func(s serverView) bool { return s.heard.oldCopy })
		// It fails if the member has stopped, which then leads no more.
		_ = m.local.use(m.state().Roster.Etcd, func(e *etcd.Server) error {
			if e.HandOver(ctx, better[0].heard.Etcd.ID) != nil && e.Status().Role == etcd.Leader && mayResign {
				m.log.Info("no server can take over the lead of etcd, so this one forces an election")
				e.Resign(ctx)
				resigned = time.Now()
			}
			return nil
		})
		tried = time.Now()
		m.log.Info("this server passes on the lead of etcd, because of its disk or network", "addr", better[0].Addr)
		return nil
	}
}

// selfIn returns zero if this server was removed.
func (m *Member) selfIn(all []serverView) serverView {
	if i := slices.IndexFunc(all, func(s serverView) bool { return s.ID == m.Self().ID }); i >= 0 {
		return all[i]
	}
	return serverView{}
}

// leaderOf returns the server that leads etcd, or zero. A member whose disk hangs never learns that it was replaced.
func leaderOf(all []serverView) (leader serverView) {
	for _, s := range all {
		is, best := s.heard.Etcd, leader.heard.Etcd
		if s.heard.up && is.Role == etcd.Leader && (best.Role == "" || is.Working && !best.Working ||
			is.Working == best.Working && is.Term > best.Term) {
			leader = s
		}
	}
	return leader
}

// majorityDown reports whether too few voters run for any election to succeed. Only then can a rescue be needed.
func majorityDown(all []serverView) bool {
	running, missing := 0, 0
	for _, s := range all {
		switch {
		case s.votes() && s.heard.Disk.Hung == 0 && (s.heard.fresh() || heardByAny(all, s)):
			running++
		case s.heard.Etcd.Role != etcd.Learner:
			missing++
		}
	}
	return 2*running < fullVoters && running <= missing
}

// EtcdRemedy says what to do while etcd does not answer.
func (m *Member) EtcdRemedy() string {
	return meta.Guidance{MajorityDown: majorityDown(m.servers())}.Remedy()
}

func etcdEndpoint(s serverView) string { return "https://" + s.Addr.At(enroll.PortEtcd) }

// guideStore tells this server's client of etcd what the hellos say about the members.
func (m *Member) guideStore(all []serverView) {
	g, links := meta.Guidance{MajorityDown: majorityDown(all)}, badLinksOf(all)
	for _, s := range all {
		if h := s.heard; !h.up || h.Disk != (diskState{}) || h.Etcd.Stuck > 0 || links.between(m.Self(), s.Server) {
			g.Avoid = append(g.Avoid, etcdEndpoint(s))
		}
	}
	m.store.Guide(g)
}
