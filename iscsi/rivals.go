package iscsi

import (
	"cmp"
	"net/netip"
	"slices"
	"time"
)

// Cloned machines share an initiator name and generate the same ISIDs, so a target mistakes them for one
// initiator port. Each login ends the other machine's session, that machine logs in again, and both may
// write. Each login on its own is valid under the protocol. The only sign of several machines is that
// live sessions keep being replaced.

const (
	// rivalTime is the longest gap between two logins that still count as one series. It is also the
	// minimum time between two log messages.
	rivalTime = time.Minute
	// rivalLogins is how many logins of one series must each replace a live session before Firn reports rivals.
	// One or two such logins may come from a single machine whose network has failed.
	rivalLogins = 3
	// rivalsNotified is how long Server.Rivals keeps reporting rivals after their last login.
	rivalsNotified = 5 * time.Minute
	// maxRivals limits the initiator ports that are watched.
	maxRivals = 1024
)

// Rivals are machines that end each other's sessions because they have the same initiator name.
type Rivals struct {
	Initiator, Target string
	// Hosts are the machines' addresses, at most maxRivalHosts. Machines behind the same NAT router show
	// up as one address.
	Hosts []netip.Addr
	// Logins counts the logins that replaced a live session.
	Logins int
}

const maxRivalHosts = 4

// initiatorPort is the key by which a target tells initiators apart.
type initiatorPort struct {
	initiator, target string
	isid              [6]byte
}

type sessionRivalry struct {
	Rivals
	last, logged time.Time
}

// replaced records that the login l is ending the live session old, and logs a warning if that keeps happening.
func (s *Server) replaced(old *session, l *loginPhase) {
	if l.discovery || l.tsih != 0 || old.leaving.Err() != nil {
		return
	}
	now, port := s.opt.Now(), initiatorPort{l.initiator, l.target, l.isid}
	s.mu.Lock()
	r := s.rivals[port]
	if r == nil || now.Sub(r.last) > rivalTime {
		for p, other := range s.rivals {
			if now.Sub(other.last) > rivalsNotified {
				delete(s.rivals, p)
			}
		}
		if len(s.rivals) >= maxRivals && r == nil {
			s.mu.Unlock()
			return
		}
		r = &sessionRivalry{Rivals: Rivals{Initiator: l.initiator, Target: l.target}}
		s.rivals[port] = r
	}
	r.last = now
	r.Logins++
	for _, host := range []netip.Addr{old.c.addr.Addr(), l.c.addr.Addr()} {
		if len(r.Hosts) < maxRivalHosts && !slices.Contains(r.Hosts, host) {
			r.Hosts = append(r.Hosts, host)
		}
	}
	tell := r.Logins >= rivalLogins && now.Sub(r.logged) > rivalTime
	if tell {
		r.logged = now
	}
	hosts, logins := slices.Clone(r.Hosts), r.Logins
	s.mu.Unlock()
	if tell {
		s.opt.Log.Warn("an initiator keeps logging in while it has a session: several machines seem to have its name, and may all write",
			"initiator", l.initiator, "target", l.target, "addr", hosts, "logins", logins, "remedy",
			"give each machine an initiator name of its own")
	}
}

// Rivals returns the machines that currently end each other's sessions, or did so recently.
func (s *Server) Rivals() []Rivals {
	now := s.opt.Now()
	s.mu.Lock()
	defer s.mu.Unlock()
	var all []Rivals
	for _, r := range s.rivals {
		if r.Logins >= rivalLogins && now.Sub(r.last) <= rivalsNotified {
			one := r.Rivals
			one.Hosts = slices.Clone(r.Hosts)
			all = append(all, one)
		}
	}
	slices.SortFunc(all, func(a, b Rivals) int {
		return cmp.Or(cmp.Compare(a.Initiator, b.Initiator), cmp.Compare(a.Target, b.Target))
	})
	return all
}
