package catchup

import (
	"maps"
	"time"

	"firn.io/firn/cluster/node/pace"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// A copy is paced by its receiver. It has data in flight for only as much of the time as both disks can spare.
// The time runs from the request until the data are durable, so the network is left alone for the rest, too.
const (
	// fullShare is the unit in which a sender reports its share: it stands for all of the time.
	fullShare = 1000
	// againWithin is the time after a complete copy within which another one means that it was too slow.
	againWithin = time.Minute
	// maxUrgency bounds the doublings of a share. It makes any share a full one.
	maxUrgency = 10
)

// copyPacing is the pace of one copy.
type copyPacing struct {
	duty    pace.Duty
	offered uint64 // the sender's latest share; 0 if it has told none
	rested  bool   // in this attempt
	// urgency is how often the share is doubled. It rises when yielding may keep a copy from ever ending.
	urgency int
	speed   pace.Speed // in chunks
	counted int        // chunks that speed knows of
	left    int        // chunks that this attempt has still to complete
	before  int        // chunks that the last attempt with a rest left over; 0 if there was none
}

// endedCopy is a complete copy. If clients write faster than it ran, its replica is behind again at once.
type endedCopy struct {
	at      clock.Instant
	urgency int
}

// share returns what a copy from the disk may take of the time, for an answer with data.
func (s *Sender) share(d Disk) uint64 {
	return max(1, uint64(fullShare*pace.Split(d.ClientLoad().Spare(s.cfg.LeastShare), s.onDisk[d])+0.5))
}

// saturated reports whether the requests of one more view might time out while they wait for the rate limit.
func (s *Sender) saturated() bool {
	views := 0
	for d, n := range s.onDisk {
		if !d.Hangs() {
			views += n
		}
	}
	waiting := float64((views + 1) * copyCalls * wire.MaxCopyBlocks * block.Size)
	return s.cfg.BytesPerSecond > 0 && views > 0 && waiting > float64(s.cfg.BytesPerSecond)*copyTimeout.Seconds()/2
}

// delay takes bytes from the rate limit, and returns how long they have to wait for it.
func (s *Sender) delay(bytes int64) time.Duration {
	if s.cfg.BytesPerSecond == 0 {
		return 0
	}
	s.budget.Earn(s.cfg.Loop.Now(), float64(s.cfg.BytesPerSecond), s.cfg.BytesPerSecond/8)
	wait := s.budget.Wait()
	s.budget.Spend(bytes)
	return wait
}

// account records whether data are in flight, and returns for how long no more may be requested.
func (in *replicaInstall) account() time.Duration {
	rc, d, p := in.receiver, in.rep.Disk(), &in.pacing
	share := pace.Split(d.ClientLoad().Spare(rc.cfg.LeastShare), rc.active[d])
	if p.offered > 0 {
		share = min(share, float64(p.offered)/fullShare)
	}
	return p.duty.Set(rc.cfg.Loop.Now(), in.pending > 0, min(1, share*float64(int(1)<<p.urgency)))
}

// yields reports whether the copy must rest. If so, an answer or a timer calls fetchMore again.
func (in *replicaInstall) yields() bool {
	rest, attempt := in.account(), in.attempt
	if rest > 0 && in.pending == 0 {
		in.pacing.rested = true
		in.receiver.cfg.Loop.After(rest, func() {
			if !in.over(attempt) {
				in.fetchMore()
			}
		})
	}
	return rest > 0
}

// progress records the number of chunks that the attempt has completed.
func (p *copyPacing) progress(now clock.Instant, chunks, total int) {
	p.speed.Add(now, int64(chunks-p.counted))
	p.counted, p.left = chunks, total-chunks
}

// reset ends an attempt. If it has rested and come no closer to the end, views may not live long enough for this pace.
func (p *copyPacing) reset() {
	if p.rested {
		if p.counted == 0 || p.before > 0 && p.left >= p.before {
			p.urgency = min(maxUrgency, p.urgency+1)
		}
		p.before = p.left
	}
	*p = copyPacing{urgency: p.urgency, before: p.before}
}

// urgency returns the urgency with which a new copy begins.
func (rc *Receiver) urgency(rep Replica) int {
	now := rc.cfg.Loop.Now()
	maps.DeleteFunc(rc.ended, func(_ block.GroupID, c endedCopy) bool { return now.Sub(c.at) > againWithin })
	if c, again := rc.ended[rep.Key().Group]; again {
		return min(maxUrgency, c.urgency+1)
	}
	return 0
}
