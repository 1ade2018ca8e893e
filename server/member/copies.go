package member

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/enroll"
)

// A server tells each other one a logical clock, which that one remembers. If it goes back, the server is an old copy
// (M3). It rises only while the two are in touch, so a copy does not catch up by running alone.
const (
	// clockEvery is how often a server raises its clock.
	clockEvery = 10 * time.Second
	// clockStep is so large that a copy with release 0.4.0, which adds 1 also when it is alone, stays behind.
	clockStep = 1 << 20
	// checkedFor is how long a comparison of clocks counts. It spans two rounds of greetings that time out.
	checkedFor = 10 * time.Second
	// anyServer stands for a server whose ID is not known.
	anyServer = "*"
)

// told returns this server's clock for another one.
func (s *savedState) told(id string) uint64 {
	if len(s.Told) == 0 {
		return s.Clock
	}
	return cmp.Or(s.Told[id], s.Told[anyServer])
}

func (t *peerTable) get(id string) peerState { return t.update(id, func(*peerState) {}) }

func (p peerState) inTouch() bool { return time.Since(p.checked) < checkedFor }

// seen returns the highest clock that another server has told this one.
func (m *Member) seen(id string) uint64 { return max(m.peers.get(id).clock, m.state().Seen[id]) }

// addressed returns h with the clocks for one server.
func (m *Member) addressed(h hello, to string) hello {
	s := m.state()
	h.To, h.Clock, h.Seen = to, s.told(to), m.seen(to)
	h.Behind, h.Absence = s.behind(to), s.Absences[to]
	return h
}

// storeClocks stores what has changed. With raise, it also raises this server's clock.
func (m *Member) storeClocks(raise bool) error {
	return m.save(func(s *savedState) error {
		old := *s
		s.Absences = m.absences(s)
		if raise && len(s.Roster.Servers) > 1 {
			s.Clock += clockStep
		}
		s.Seen, s.Told = map[string]uint64{}, map[string]uint64{}
		for _, other := range s.Roster.Servers {
			if id := other.ID; id != s.Self.ID {
				s.Seen[id], s.Told[id], s.Told[anyServer] = m.seen(id), old.told(id), old.told(anyServer)
				if m.peers.get(id).inTouch() {
					s.Told[id] = s.Clock
				}
			}
		}
		return nil
	})
}

// compareClocks reports whether neither the sender of a hello nor this server is an old copy, and the two have not run
// with different copies of a third. If this one is a copy, it stops for good. seen is the sender's clock as known before.
func (m *Member) compareClocks(theirs hello, seen uint64) bool {
	s := m.state()
	own := s.told(theirs.ID)
	if theirs.To == "" { // release 0.4.0 also remembers a clock that was meant for another server
		own = s.Clock
	} else if theirs.To != s.Self.ID {
		return false
	}
	split := s.Absences[theirs.ID].contradicts(theirs.Absence)
	ok := theirs.Clock >= seen && theirs.Seen <= own && !split
	m.peers.update(theirs.ID, func(p *peerState) {
		switch p.split = split; {
		case ok && theirs.Asking:
			p.checked, p.oldCopy = time.Now(), false
		case ok:
			p.checked, p.oldCopy, p.clock = time.Now(), false, max(p.clock, theirs.Clock)
		case !p.up: // otherwise the hello was overtaken, or comes from a copy beside the original
			p.checked, p.oldCopy = time.Time{}, theirs.Clock < seen
		}
	})
	if theirs.Seen > own {
		m.endAsOldCopy()
	}
	return ok
}

// endAsOldCopy stores the verdict, since the next start may only meet servers that cannot tell.
func (m *Member) endAsOldCopy() {
	m.saving.Lock()
	s := *m.state()
	s.Removed = cmp.Or(s.Removed, fmt.Sprintf(
		"is an old copy of %s, which has run since the copy was made (if the original is gone, run `firn server rm %[1]s` on another server)",
		s.Self.Name()))
	m.current.Store(&s)
	m.saving.Unlock()
	if err := m.save(func(*savedState) error { return nil }); err != nil {
		m.log.Warn("cannot store that this server is an old copy", "folder", m.dir, "err", err)
	}
	m.cfg.Stop(m.refused(s.Removed))
}

// admitChecked keeps nodes and etcd from connecting to a server before the two have compared their clocks.
func (m *Member) admitChecked(c tls.ConnectionState) error {
	who, err := enroll.Peer(c)
	if err = cmp.Or(err, m.admitListed(c)); err != nil || m.seen(who.ID) == 0 || m.peers.get(who.ID).inTouch() {
		return err
	}
	return block.Errorf(block.Unavailable,
		"server-%d has not greeted this server lately, or is an old copy: see `firn health`", who.Number)
}

// oldCopies names the servers that are known as old copies. One with release 0.4.0 neither ends nor refuses connections.
func (m *Member) oldCopies() (names []string) {
	for _, s := range m.state().Roster.Servers {
		if m.peers.get(s.ID).oldCopy {
			names = append(names, s.Name())
		}
	}
	return names
}

// checkOriginal asks the other servers, before anything starts, whether this one may run: it may have been removed,
// or be a copy. It also asks at its own former address.
func (m *Member) checkOriginal(ctx context.Context) error {
	c, err := m.openCertificates(m.serverFiles(), m.admitListed)
	if err != nil {
		return err
	}
	caller := enroll.NewCaller(c.Config)
	defer caller.Close()
	ctx, cancel := context.WithTimeout(ctx, helloTime)
	defer cancel()
	mine := m.hello()
	mine.Asking = true
	err = each(m.servers(), func(s serverView) error {
		var theirs hello
		if caller.Call(ctx, s.Addr, pathHello, m.addressed(mine, s.ID), &theirs) != nil {
			return nil
		}
		if m.adopt(theirs.Roster); theirs.ID == mine.ID {
			return m.refused(fmt.Sprintf("is a copy of %s, which runs", s))
		}
		m.compareClocks(theirs, m.seen(theirs.ID))
		return nil
	})
	if why := m.state().Removed; why != "" {
		return m.refused(why)
	}
	return err
}
