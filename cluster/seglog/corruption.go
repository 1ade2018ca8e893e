package seglog

// Each batch begins with a header that says what its blocks are. If a batch header rots, its segment is rewritten
// (L4): collection moves the segment's live blocks, and the segment becomes free. To identify the blocks of the
// batch whose header is unreadable, collection asks the index (the map from blocks to their places). Without the
// rewrite, the segment's space would be lost until all blocks of that batch are overwritten.
//
// Unreadable data is dropped only where nothing needs it. A replica counts as damaged if a rotten header held
// Raft entries newer than the last one that the replica has durably applied. While a damaged replica is on the
// disk, no rotten segment is freed, and each state table lists those segments.

// maxRetries bounds the growing delay between attempts to collect a segment that the index still
// points at, for example because payloads in it have rotted too.
const maxRetries = 16

// noteCorruption marks a segment as having an unreadable header.
func (l *Log) noteCorruption(s *segment) {
	if !s.corrupt {
		s.corrupt = true
		l.corrupt[s.id] = s
	}
}

// forgetCorruption clears the mark of a segment that no longer holds anything.
func (l *Log) forgetCorruption(s *segment) {
	if s.corrupt {
		l.stats.Rewritten++
		delete(l.corrupt, s.id)
	}
	s.corrupt, s.retries = false, 0
}

// distrusted reports whether any replica is damaged. If so, the entries that the replica is missing may lie
// under an unreadable header in a rotten segment.
func (l *Log) distrusted() bool {
	for _, r := range l.sortedReplicas {
		if r.damage != "" {
			return true
		}
	}
	return false
}

// evidence reports whether a segment is kept because of a damaged replica.
func (l *Log) evidence(s *segment) bool { return s.corrupt && s.state == sealed && l.distrusted() }

// rewritable reports whether a rotten segment should be collected now.
func (l *Log) rewritable(s *segment) bool {
	return s.corrupt && l.collectible(s) && l.live(s) > 0 &&
		(s.collected == 0 || l.gc.pokes >= s.collected+againAfter<<min(s.retries, maxRetries))
}

// corruptionDue reports whether any rotten segment should be collected now.
func (l *Log) corruptionDue() bool {
	for _, s := range l.corrupt {
		if l.rewritable(s) {
			return true
		}
	}
	return false
}

// findLost asks the index to identify any live blocks of victim k whose headers are unreadable, and
// then continues with the next victim.
func (l *Log) findLost(k int) {
	s := l.gc.victims[k]
	l.noteCorruption(s)
	named := make([]bool, l.segmentBlocks())
	for i := range l.gc.found {
		f := &l.gc.found[i]
		for b := range f.CRCs {
			if f.from.Segment == s.id {
				named[int(f.from.Block)+b] = true
			}
		}
	}
	lost := 0
	for b := range named {
		if !named[b] && l.owner.Live(s.id, uint16(b)) {
			lost++
		}
	}
	if lost == 0 {
		l.readVictim(k+1, 0)
		return
	}
	l.owner.Find(s.id, func(at []Move) {
		if l.err != nil || l.w.closing != nil {
			l.endRun(false)
			return
		}
		before := len(l.gc.found)
		for i := range at {
			m := &at[i]
			if m.From.Segment == s.id && int(m.From.Block)+len(m.CRCs) <= len(named) {
				l.addLive(&l.gc.found, s.id, m.Record, uint32(m.From.Block), named)
			}
		}
		got := 0
		for _, f := range l.gc.found[before:] {
			got += len(f.CRCs)
		}
		l.opt.Log.Warn("headers of a segment have rotted, and live blocks under them are moved to another segment",
			"segment", s.id, "blocks", got)
		l.readVictim(k+1, 0)
	})
}
