package index

import (
	"slices"

	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// Snapshots. A snapshot is a generation that no longer receives writes. The view of an older generation stays
// readable until a CmdDrop drops that generation. A sweep of the volume's index then removes the extents that
// only that view saw. A sweep is a pass of the reaper without a range marker.
//
// Only the end of a sweep is recorded. After a restart or a copy, an unfinished sweep starts over.

// applyDrop removes the view of a generation. If that is the current generation, the volume advances to the next one.
// If it did not advance, a Fence that was issued before the drop but applied after it could restore the view.
func (r *Replica) applyDrop(cmd *wire.Command) wire.Outcome {
	v := r.volumes[cmd.Volume]
	switch {
	case v == nil || v.record.Tombstone:
		return wire.OutcomeNoVolume
	case r.group.feature < feature.Snapshots.GroupLevel() || cmd.Generation >= block.GenerationLatest-1:
		return wire.OutcomeInvalid
	}
	now := max(v.record.Generation, cmd.Generation+1)
	if now == v.record.Generation && !v.sees(cmd.Generation) {
		return wire.OutcomeApplied
	}
	keep, ok := v.retained.drop(cmd.Generation, now)
	if !ok {
		return wire.OutcomeInvalid
	}
	v.retained, v.record.Generation = keep, now
	r.soil(v)
	r.sweep(v, r.group.applied+1)
	return wire.OutcomeApplied
}

// sees reports whether generation g is older than the current one and still has a view.
func (v *volumeState) sees(g block.Generation) bool {
	return g < v.record.Generation && v.retained.needs(g, g+1)
}

// Sees reports whether an older generation of a volume can be read, and will not change any more.
func (r *Replica) Sees(id block.VolumeID, g block.Generation) bool {
	v := r.volumes[id]
	return v != nil && !v.record.Tombstone && v.sees(g)
}

// Keeps reports whether a snapshot still needs a block that was written in one generation (older) and
// overwritten in a later one (newer).
func (r *Replica) Keeps(id block.VolumeID, older, newer block.Generation) bool {
	v := r.volumes[id]
	return v != nil && v.retained.needs(older, newer)
}

// Views returns the older generations of a volume that can be read, ascending. If there are more than
// maxViews, it returns the newest ones.
func (r *Replica) Views(id block.VolumeID) []block.Generation {
	v := r.volumes[id]
	if v == nil || v.record.Tombstone {
		return nil
	}
	return v.retained.newest(v.record.Generation, maxViews)
}

// HasDropped reports whether a view of the volume was ever dropped. If so, an object may have become
// unused although its chunk has not changed.
func (r *Replica) HasDropped(id block.VolumeID) bool {
	v := r.volumes[id]
	return v != nil && v.retained.from > 0
}

// sweepProgress is the progress of a volume's sweep. The zero value is no sweep.
type sweepProgress struct {
	// since is the Raft index of the drop. The sweep waits until a checkpoint includes the drop.
	// Otherwise a restart would find a view whose data is gone.
	since uint64
	next  block.Chunk // everything below is done
}

// Sweeping reports whether any volume of the replica is being swept or is waiting for a sweep.
func (r *Replica) Sweeping() bool { return r.sweeps > 0 }

// sweep starts a volume's sweep, or restarts it from the beginning.
func (r *Replica) sweep(v *volumeState, since uint64) {
	if v.sweeping.since == 0 {
		r.sweeps++
	}
	v.sweeping = sweepProgress{since: since}
}

// sweepAll starts the sweeps that a restart or a copy has interrupted.
func (r *Replica) sweepAll() {
	r.sweeps = 0
	for _, v := range r.sortedVolumes {
		v.sweeping = sweepProgress{}
		if v.retained.from > 0 && v.stored.swept != v.retained.mark() && !v.record.Tombstone {
			r.sweep(v, max(r.group.applied, 1))
		}
	}
}

// nextSweep returns the next step of the first sweep that is ready to run, or nil.
func (r *Replica) nextSweep() []*reapStep {
	for _, v := range r.sortedVolumes {
		if v.sweeping.since == 0 || v.sweeping.since > r.committed {
			continue
		}
		keep := v.retention()
		keep.list = slices.Clone(keep.list)
		return []*reapStep{{volume: v, number: v.number, span: markerSpan{to: maxChunk}, from: v.sweeping.next,
			markers: v.saved, keep: keep, usage: v.stored, sweep: v.sweeping}}
	}
	return nil
}

// finishSweep records a step's progress, unless another drop has restarted the sweep.
func (r *Replica) finishSweep(s *reapStep) {
	v := s.volume
	v.chunks.unsettle(s.from, s.scanned) // objects may have become unused
	switch {
	case v.sweeping != s.sweep:
	case s.scanned < s.span.to:
		v.sweeping.next = s.scanned
	default:
		v.sweeping = sweepProgress{}
		r.sweeps--
	}
}
