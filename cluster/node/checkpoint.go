package node

import (
	"cmp"
	"time"

	"firn.io/firn/cluster/index"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

const (
	// reapExtents is how many hidden extents one job of the reaper removes.
	reapExtents = 4096
	// checkpointPause is the minimum number of upkeep ticks between two checkpoints that are triggered
	// by a lack of space.
	checkpointPause = 5
)

// logged returns how many bytes were written to the log since it was opened.
func (d *disk) logged() int64 { return int64(d.log.Stats().BatchBlocks) * block.Size }

// reap runs a job of the reaper for one replica, or for all of them if room is short. The space
// that it frees becomes usable only after the next flush.
func (d *disk) reap() {
	reps := d.held()
	var next func()
	next = func() {
		for len(reps) > 0 {
			rep := reps[0]
			reps = reps[1:]
			if rep.state.Pending().Markers == 0 {
				continue
			}
			job := rep.state.StartReap(reapExtents)
			if job == nil {
				continue
			}
			d.busy = true
			d.run(job, func(err error) {
				d.busy = false
				d.needFlush = true
				d.node.counters.Reaped++
				if err == nil && d.crowded() {
					next()
				}
			})
			return
		}
	}
	next()
}

// crowded reports whether writes are delayed for lack of room.
func (d *disk) crowded() bool { return d.taken()*100 >= d.freeSpace()*slowPercent }

// pressed reports whether the log entries that are not truncated yet take more than disk.logCap, or free
// segments are short.
func (d *disk) pressed() bool {
	return d.needSpace || d.log.Space().ClaimedBytes > d.logCap()
}

// markerAge is how long changes may wait for a checkpoint if they include a trim of whole chunks, or if
// chunks became cold. Only a checkpoint frees their space, and the operator is waiting for it.
const markerAge = 10 * time.Second

// checkpointRequestAge is how long changes may wait for a checkpoint while there is an order to make a
// volume cold, or while the disk fills up. Only chunks without changes since the last checkpoint can
// become cold.
const checkpointRequestAge = time.Second

// due returns the replicas to checkpoint now. It returns every replica that has changes if any of the
// following holds:
//   - requested is set;
//   - memory or the log exceeds its bounds;
//   - room is short, and the reaper cannot process a range marker until a checkpoint includes it;
//   - new data are refused, possibly because of the space that the log claims.
//
// Otherwise it returns the replicas whose oldest change has waited too long.
func (d *disk) due(now clock.Instant, requested bool) []*replica {
	pace := &d.node.cfg.Pace
	updates := 0
	trimmed := false
	tiered := d.node.cfg.Cold != nil && d.lasting()*100 >= d.freeSpace()*tierPercent
	var changed, old []*replica
	for _, rep := range d.held() {
		p := rep.state.Pending()
		updates += p.Updates
		if p.Entries == 0 && p.Updates == 0 || p.Busy {
			continue
		}
		changed = append(changed, rep)
		trimmed = trimmed || p.Markers > 0
		age := pace.CheckpointAge
		if p.Markers > 0 || p.Offloaded {
			age = min(age, markerAge)
		}
		if d.node.tier.Requested() || tiered && (p.Offloaded || d.crowded()) {
			age = min(age, checkpointRequestAge)
		}
		if d.node.space.quotas.waits(rep) {
			age = min(age, quotaAge)
		}
		if rep.dirty && now.Sub(rep.dirtySince) >= age || rep.forcing() {
			old = append(old, rep)
		}
	}
	if requested || updates >= pace.CheckpointUpdates || d.logged()-d.saved >= pace.CheckpointBytes {
		d.requested, d.saved = false, d.logged()
		return changed
	}
	if (d.pressed() || trimmed && d.crowded() || d.taken()*100 >= d.freeSpace()*keepPercent) &&
		d.ticks >= checkpointPause {
		d.ticks = 0
		d.needSpace, d.requested = false, false
		d.saved = d.logged()
		return changed
	}
	return old
}

// checkpointOnRequest starts the checkpoint that the log has asked for. If the index is busy, or
// awaited, maintain tries again. The reaper runs next, since such checkpoints may leave it no other turn.
func (d *disk) checkpointOnRequest() {
	ready := func() bool { return !d.busy && d.failed == nil && !d.node.stopping && !d.reserve.Stuck() }
	if !d.requested || d.idlers > 0 || !ready() {
		return
	}
	if due := d.due(d.node.loop.Now(), true); len(due) > 0 {
		d.checkpoint(due, func(error) {
			if ready() {
				d.reap()
			}
		})
	}
}

// checkpoint merges the replicas one after the other, flushes the index's store, and truncates the logs up
// to what is then durable. If the file system is full, it retries until there is room. It calls done with the first
// error. An error of kind NoSpace means that the node is stopping while there is no room. Any other error has taken
// the disk out of use.
func (d *disk) checkpoint(reps []*replica, done func(error)) {
	d.busy = true
	finish := func(err error) {
		d.busy = false
		if err == nil {
			d.truncate(true, done)
			return
		}
		done(err)
	}
	var flush func()
	flush = func() {
		d.needFlush = false
		d.run(d.index.StartFlush(), func(err error) {
			switch {
			case err == nil:
				d.node.counters.Flushes++
				d.log.Poke()
			case noSpace(err) && !d.node.stopping:
				d.node.loop.After(d.node.cfg.Pace.Maintenance, flush)
				return
			}
			finish(err)
		})
	}
	var next func(i int)
	next = func(i int) {
		if i == len(reps) {
			flush()
			return
		}
		job := reps[i].state.StartCheckpoint()
		if job == nil {
			next(i + 1)
			return
		}
		reps[i].dirty = false
		d.run(job, func(err error) {
			if err != nil {
				finish(err)
				return
			}
			d.node.counters.Checkpoints++
			next(i + 1)
		})
	}
	next(0)
}

// run runs a job of the index. An error takes the disk out of use (L8), unless it only means that
// there is no room.
func (d *disk) run(job *index.Job, done func(error)) {
	d.aside(loop.Merge, job.Run, func() {
		err := cmp.Or(d.failed, job.Finish())
		if err != nil && !noSpace(err) {
			d.fail(err)
		}
		done(err)
	})
}

func noSpace(err error) bool { return block.KindOf(err) == block.NoSpace }

// checkpointAll checkpoints every replica on every usable disk before the node stops.
func (n *Node) checkpointAll(done func(error)) {
	waiting := 1
	var first error
	ended := func(err error) {
		first = cmp.Or(first, err)
		if waiting--; waiting == 0 {
			done(first)
		}
	}
	for _, d := range n.disks {
		if d.usable() {
			waiting++
			d.WhenIdle(func() {
				d.checkpoint(d.held(), func(err error) {
					if err != nil && noSpace(err) {
						d.logger().Warn("the file system is full; the next start reads from the log what is only in memory")
						err = nil
					}
					ended(err)
				})
			})
		}
	}
	ended(nil)
}

// WhenIdle runs fn once no chain of jobs is running on the disk.
func (d *disk) WhenIdle(fn func()) {
	if d.busy {
		d.idlers++
		d.node.loop.After(d.node.cfg.Pace.Maintenance, func() {
			d.idlers--
			d.WhenIdle(fn)
		})
		return
	}
	fn()
}
