package member

import "maps"

// A server that cannot tell an old copy from its original elects leaders with it. Those would overwrite what the original
// has acknowledged together with a third server, also once the copy has ended. So these two stay apart (M3).

// clockPair holds the clocks that a server had at one moment: for the one that keeps the pair, and for an absent one.
type clockPair struct {
	Own    uint64 `json:"own"`
	Absent uint64 `json:"absent"`
}

// absence has a clockPair of each server that this one has run with while another was absent, by ID.
type absence map[string]clockPair

// contradicts reports whether no order of two pairs lets both clocks rise. They are then of two copies of a server.
func (a absence) contradicts(theirs absence) bool {
	for id, mine := range a {
		if other, ok := theirs[id]; ok && mine.Own > other.Absent && other.Own > mine.Absent {
			return true
		}
	}
	return false
}

// behind returns this server's clocks that are lower than that for the server with the ID to.
func (s *savedState) behind(to string) map[string]uint64 {
	lower := maps.Clone(s.Told)
	maps.DeleteFunc(lower, func(id string, clock uint64) bool { return id == anyServer || clock >= s.told(to) })
	return lower
}

// absences returns the next value of s.Absences.
func (m *Member) absences(s *savedState) map[string]absence {
	all := map[string]absence{}
	for _, absent := range s.Roster.Servers {
		if m.peers.get(absent.ID).fresh() {
			continue
		}
		pairs := absence{}
		maps.Copy(pairs, s.Absences[absent.ID])
		for _, other := range s.Roster.Servers {
			p := m.peers.get(other.ID)
			if clock, ok := p.Behind[absent.ID]; ok && p.inTouch() {
				pairs[other.ID] = clockPair{Own: p.Clock, Absent: clock}
			}
		}
		if len(pairs) > 0 {
			all[absent.ID] = pairs
		}
	}
	return all
}
