package cold

import (
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/feature"
)

// Only a group's leader can prove that nobody needs an object in the group's folder (T7): the catalog may have
// been restored, and lack a group that is alive. So a group ends only after its last sweep has found the folder
// empty.

// Vacated reports whether the group that rep leads, and that holds nothing, has left nothing in the object store
// either. If that is not known yet, Vacated brings the next sweep forward.
func (t *Tier) Vacated(rep Replica) bool {
	if t.cfg.Store == nil || rep.State().Feature() < feature.ColdData.GroupLevel() {
		return true
	}
	r := t.sweeper.terms[rep.Key().Group]
	if r == nil || r.term != rep.Group().Term() {
		return false
	}
	if r.vacated != 0 && r.vacated == rep.State().AppliedVersion() {
		return true
	}
	r.next = min(r.next, r.vacateAt)
	return false
}

// vacant reports whether all volumes of the group are deleted. No upload to it can be committed then.
func vacant(rep Replica) bool {
	is := true
	rep.State().EachVolume(func(v *wire.VolumeRecord) { is = is && v.Tombstone })
	return is
}

// quietAt returns from when on no upload can still arrive in the group's folder: neither one of an earlier leader,
// nor one that has failed or is under way here.
func (s *storeSweeper) quietAt(g block.GroupID, r *leaderTerm) clock.Instant {
	t := s.tier
	last := r.since
	for _, at := range r.void {
		last = max(last, at)
	}
	for of := range t.offloader.atWork {
		if of.key.Group == g {
			last = t.loop.Now()
		}
	}
	return last.Add(min(t.cfg.Grace, coldTimeout))
}

// noteVacancy records what a sweep that has ended means for Tier.Vacated. whole is true if it has compared the
// whole folder.
func (w *groupSweep) noteVacancy(r *leaderTerm, whole bool) {
	t := w.sweeper.tier
	now := t.loop.Now()
	r.vacated = 0
	switch {
	case !whole:
		r.vacateAt = now.Add(min(t.cfg.Grace, sweepSoon))
	case !w.vacant: // its last volume may be deleted at any time
		r.vacateAt = now
	case w.found.Orphans+w.found.Unsettled > w.deleted: // not due yet (T7, T9)
		r.vacateAt = now.Add(t.cfg.Grace)
		if first := r.since.Add(t.cfg.Grace + sweepSoon); now < first {
			r.vacateAt = min(r.vacateAt, first)
		}
	case w.deleted > 0 || w.began < w.quiet:
		r.vacateAt = w.quiet
	default:
		r.vacated, r.vacateAt = w.applied, now
	}
}
