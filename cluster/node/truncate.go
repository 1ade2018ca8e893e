package node

import (
	"cmp"
	"time"

	"firn.io/firn/cluster/raftgroup"
)

// truncateEntries is the number of removable entries that justifies a truncation when space is not short.
const truncateEntries = 512

// truncate removes from each log the entries that a flushed checkpoint covers and no follower still
// needs (L7). If the logs are too long, it also removes entries that a follower has needed for too
// long.
//
// If the argument need is false, it truncates a log only where that is worth a write: if many entries can be
// removed, or if the group is idle and the truncation empties its log. An idle log can still have a few
// entries that the followers had not yet acknowledged at the last checkpoint.
func (d *disk) truncate(need bool, done func(error)) {
	waiting := 1
	var first error
	ended := func(err error) {
		first = cmp.Or(first, err)
		if waiting--; waiting == 0 {
			done(first)
		}
	}
	short := d.pressed() || d.crowded()
	for _, rep := range d.replicas() {
		if rep.opening || rep.trouble() != nil {
			continue
		}
		from, upTo := rep.log().FirstIndex(), rep.truncatable(short)
		if upTo < from || !need && upTo-from < truncateEntries && upTo < rep.log().LastIndex() {
			continue
		}
		waiting++
		d.node.counters.Truncations++
		rep.truncate(upTo, ended)
	}
	ended(nil)
}

// slowestTimeout is how long a log that exceeds its size cap keeps entries for a member that lacks them.
// After that, the entries are removed, and the member must be filled from another replica's state (catch-up).
const slowestTimeout = 2 * time.Second

// truncate removes the log up to and including index, which must be at most what truncatable
// returned.
func (rep *replica) truncate(index uint64, done func(error)) {
	done = rep.node.nodeErr(done)
	if rep.group != nil {
		rep.group.Truncate(index, done)
		return
	}
	log := rep.log()
	term, _ := log.Term(index)
	log.Append(raftgroup.LogWrite{Truncate: &raftgroup.EntryID{Index: index, Term: term}}, done)
}

// truncatable returns the index up to which the replica's log is not needed (L7). Normally that is the index
// that every member has reached. If the disk's logs exceed their cap, it is the index that was durable
// slowestTimeout ago, so that a member that is down or always slow cannot fill the others' disks.
//
// If space is short (pressed is true), the log of a closed replica is truncated up to its durably applied
// index: nobody reads those entries, and a catch-up may need the room. Later entries stay, since they may
// count towards a majority.
func (rep *replica) truncatable(pressed bool) uint64 {
	durable := rep.state.DurablyApplied()
	if rep.group == nil {
		if !pressed {
			return 0
		}
		return min(durable, rep.disk.log.Replica(rep.key).Durable())
	}
	if conf := rep.group.Conf(); len(conf.Members) <= 1 {
		return durable
	}
	now, slowest := rep.node.loop.Now(), min(durable, rep.group.SlowestMatch())
	switch {
	case slowest == durable:
		rep.behind = 0
	case rep.behind <= slowest:
		rep.behind, rep.behindSince = durable, now
	case pressed && now.Sub(rep.behindSince) >= slowestTimeout:
		upTo := min(rep.behind, durable)
		if rep.log().FirstIndex() > upTo { // that part is truncated; start the next round
			rep.behind, rep.behindSince = durable, now
		}
		return upTo
	}
	return slowest
}
