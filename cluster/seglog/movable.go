package seglog

// Movable reports whether a block of a replica is certainly not the payload of an entry above the replica's
// truncation (L7). It looks beyond the claims of the segment, since a trickle of writes keeps the open one
// claimed for hours. A replica's entries lie in the log in the order of their indexes.
//
// The truncation need not be durable yet: its entries are durably applied, and claim their segments until it is.
func (l *Log) Movable(key ReplicaKey, at Location) bool {
	s, r := l.segment(at.Segment), l.replicas[key]
	switch {
	case s == nil:
		return false
	case s.claims == 0:
		return true
	case r == nil || r.damage != "" || s.corrupt:
		return false
	case r.LastIndex() < r.FirstIndex():
		return true
	}
	first := r.slot(r.FirstIndex())
	if first.segment == s.id {
		return at.Block < first.batch
	}
	return first.segment == 0 || s.generation < l.segment(first.segment).generation
}
