package seglog

import "fmt"

// rebuiltLog is the state of a replica's log while recovery reconstructs it. slots[i] is entry base+1+i. A slot
// without a segment is missing.
type rebuiltLog struct {
	key   ReplicaKey
	base  uint64
	slots []entryLocation
	terms []uint64
	hard  HardState
	trunc EntryID
	last  EntryID
	cover uint64 // number of the newest batch with the replica's complete state
	gap   string
}

// state copies the replica's state from a section.
func (x *rebuiltLog) state(s *replicaSection, number uint64) {
	x.hard, x.trunc, x.last, x.cover = s.hard, s.trunc, EntryID{s.last, s.prev}, number
	if n := len(s.entries); n > 0 {
		x.last.Term = s.entries[n-1].term
	}
	if n := max(s.last, x.base) - x.base; n < uint64(len(x.slots)) {
		x.slots, x.terms = x.slots[:n], x.terms[:n]
	}
}

// table copies the damaged flag, which only the sections of state tables have.
func (x *rebuiltLog) table(s *replicaSection) {
	if s.flags&sectionDamaged != 0 {
		x.gap = "an earlier start found it damaged"
	}
}

// expect checks the log against an entry that must be in it. If recovery has found a different entry at that
// index, the entry found is stale: it was replaced by a batch that has since rotted. expect then marks the
// slot as missing.
func (x *rebuiltLog) expect(id EntryID) {
	if id.Index <= x.base || id.Index-x.base > uint64(len(x.slots)) {
		return
	}
	if at := id.Index - x.base - 1; x.terms[at] != id.Term {
		x.slots[at], x.terms[at] = entryLocation{}, 0
	}
}

// maxHole bounds how many consecutive missing entries recovery allocates memory for. After a larger hole,
// recovery starts a new list of slots. The hole may be harmless: a later truncation may cover it, or a
// copy may have advanced the applied index past it (C3). Otherwise build reports the entries as missing.
const maxHole = 1 << 24

// put stores entry i. If discard is set, as for the first entry of a section, it first removes
// all entries from i on. Entries at or below base are already truncated.
func (x *rebuiltLog) put(i, term uint64, s entryLocation, discard bool) {
	if discard {
		n := max(i, x.base+1) - x.base - 1
		if n < uint64(len(x.slots)) {
			x.slots, x.terms = x.slots[:n], x.terms[:n]
		}
	}
	if i <= x.base {
		return
	}
	at := i - x.base - 1
	if at > uint64(len(x.slots))+maxHole {
		x.base, x.slots, x.terms, at = i-1, nil, nil, 0
	}
	for uint64(len(x.slots)) < at {
		x.slots, x.terms = append(x.slots, entryLocation{}), append(x.terms, 0)
	}
	x.slots, x.terms = append(x.slots[:at], s), append(x.terms[:at], term)
}

// build creates the Replica from the recovered entries. They must run from the truncation point to x.last
// without a hole. Otherwise the replica is marked as damaged, unless all missing entries are durably applied.
// If the log does not hold the applied entry, the log restarts after that entry.
func (x *rebuiltLog) build(l *Log, applied EntryID, known bool) *Replica {
	rep := &Replica{log: l, key: x.key, trunc: x.trunc, hard: x.hard, durable: x.trunc.Index}
	x.expect(x.last)
	missing := uint64(0) // highest missing index
	first := uint64(0)
	if end := min(x.base, x.last.Index); end > x.trunc.Index {
		first, missing = x.trunc.Index+1, end
	}
	for i := max(x.trunc.Index, x.base) + 1; i <= x.last.Index && i <= x.base+uint64(len(x.slots)); i++ {
		if x.slots[i-x.base-1].segment == 0 {
			missing = i
			if first == 0 {
				first = i
			}
		}
	}
	if end := x.base + uint64(len(x.slots)); x.last.Index > max(end, x.trunc.Index) {
		missing = x.last.Index
		if first == 0 {
			first = max(end, x.trunc.Index) + 1
		}
	}
	last := x.last.Index
	from := x.trunc.Index + 1
	switch {
	case missing == 0:
	case known && missing <= applied.Index:
		// All lost entries are durably applied, so the log begins after them (L4).
		rep.trunc = applied
		from = applied.Index + 1
	default:
		rep.damage = fmt.Sprintf("entries %d to %d are missing", first, missing)
		last = first - 1
	}
	rep.durable = rep.trunc.Index
	for i := from; i <= last; i++ {
		s := x.slots[i-x.base-1]
		rep.push(x.terms[i-x.base-1], s)
		rep.durable = i
		l.claim(l.segment(s.segment), int(s.bytes))
	}
	if known && applied.Index > rep.trunc.Index {
		if term, ok := rep.Term(applied.Index); !ok || term != applied.Term {
			_, ends := rep.truncate(applied, nil)
			l.endClaims(ends)
		}
	}
	if known {
		rep.hard.Commit = max(rep.hard.Commit, applied.Index)
		rep.hard.Term = max(rep.hard.Term, applied.Term)
	}
	rep.laid.exists, rep.laid.hard, rep.laid.trunc, rep.laid.last = true, rep.hard, rep.trunc, rep.lastID()
	return rep
}
