package cold

import (
	"math"
	"slices"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// Never is an age that no data reach, for Config.After.
const Never time.Duration = math.MaxInt64

// offloadPolicy decides which data become cold without an order: those that have not been written for
// the time set for the volume or the node. While a disk lacks room, younger data become cold too, the
// oldest first. Volumes set to never become cold are left alone.
//
// To take the oldest data first, ripeness lowers an age threshold, the field reach, step by step. The
// threshold starts at the age of the oldest data, and is halved whenever no hot data of at least that age are
// left.
type offloadPolicy struct {
	tier  *Tier
	reach time.Duration // minimum age of data that become cold for lack of room; 0: no disk lacks room
	moved uint64        // TierCounters.Uploaded when this pass through all chunks began
	// Both maps hold, for each volume in the group being walked, the newest version that should become cold.
	// The map due is based on the volume's age setting. The map early is based on the lower age that applies
	// while a disk lacks room.
	due, early map[block.VolumeID]block.Version
}

func newRipeness(t *Tier) offloadPolicy {
	return offloadPolicy{tier: t, due: make(map[block.VolumeID]block.Version),
		early: make(map[block.VolumeID]block.Version)}
}

// begin prepares for the walk through another group.
func (r *offloadPolicy) begin() {
	clear(r.due)
	clear(r.early)
}

// newest returns the newest version of a volume that should become cold in rep.
func (r *offloadPolicy) newest(rep Replica, v block.VolumeID) block.Version {
	due, known := r.due[v]
	if !known {
		after := rep.ColdAfter(v)
		due = rep.Older(after)
		r.due[v] = due
		if r.reach > 0 && after != Never {
			r.early[v] = rep.Older(min(after, max(r.reach, r.youngest(rep))))
		}
	}
	if r.early[v] > due && rep.WantsTier() {
		return r.early[v]
	}
	return due
}

// youngest returns the minimum age of data that become cold for lack of room. Younger data may be
// written again soon, and would only move back and forth. The minimum is lowered once a disk is so full that
// writes are delayed.
func (r *offloadPolicy) youngest(rep Replica) time.Duration {
	if rep.Crowded() {
		return r.tier.cfg.Youngest / CrowdedYoungest
	}
	return r.tier.cfg.Youngest
}

// CrowdedYoungest is the factor by which Config.Youngest is reduced when a disk is so full that writes are
// delayed.
const CrowdedYoungest = 6

// AgesKept sets the precision with which the age of data is known. A node estimates ages from samples, which
// record the applied versions of a disk's replicas over time. It takes AgesKept samples within the youngest
// age at which data may become cold. Older samples are thinned out, to gaps of at most 1/AgesKept of their
// age. So data may become cold late by that fraction of their age.
const AgesKept = 8

// poll checks whether a disk lacks room, and reports whether the shortage has just begun.
func (r *offloadPolicy) poll() (began bool) {
	t := r.tier
	switch wanted := slices.ContainsFunc(t.host.Replicas(), func(rep Replica) bool {
		return leading(rep) && rep.WantsTier()
	}); {
	case !wanted:
		r.reach = 0
	case r.reach == 0:
		r.reach = max(t.host.Oldest(), t.cfg.Youngest)
		r.moved = t.counters.Uploaded
		return true
	}
	return false
}

// passed ends a pass through all chunks, and returns when the next one begins. busy is the number
// of chunks still being moved.
func (r *offloadPolicy) passed(busy int) clock.Instant {
	t := r.tier
	now := t.loop.Now()
	switch {
	case r.reach == 0:
		return now.Add(min(t.cfg.After/1000, longestPause))
	case busy > 0 || r.moved != t.counters.Uploaded:
		r.moved = t.counters.Uploaded
		return now
	case r.reach > t.cfg.Youngest/CrowdedYoungest:
		r.reach /= 2
		return now
	}
	return now.Add(restTurns * t.cfg.Maintenance)
}

// longestThorough bounds the pause between two thorough passes.
const longestThorough = time.Hour

// thoroughPause returns the pause between two passes that also read the index of chunks that are still
// being written.
func (r *offloadPolicy) thoroughPause() time.Duration {
	least := r.tier.cfg.Youngest / CrowdedYoungest
	if r.reach > 0 {
		return least
	}
	return max(least, min(r.tier.cfg.After/AgesKept, longestThorough))
}

// ratePeriod is the period over which rates are measured.
const ratePeriod = 5 * time.Second

// transferRates holds the bytes per second that go to and come from the object store.
type transferRates struct {
	up, down          uint64
	at                clock.Instant
	uploaded, fetched uint64 // the byte counters when the rates were last measured
}

func (r *transferRates) take(now clock.Instant, c *TierCounters) {
	passed := now.Sub(r.at)
	if r.at != 0 && passed < ratePeriod {
		return
	}
	if r.at != 0 {
		perSecond := func(bytes uint64) uint64 { return uint64(float64(bytes) / passed.Seconds()) }
		r.up, r.down = perSecond(c.UploadedBytes-r.uploaded), perSecond(c.FetchedBytes-r.fetched)
	}
	r.at, r.uploaded, r.fetched = now, c.UploadedBytes, c.FetchedBytes
}
