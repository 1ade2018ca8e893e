package cold

import (
	"time"

	"firn.io/firn/cluster/node/pace"
	"firn.io/firn/internal/clock"
)

const (
	// busyWrites is the number of log writes a second above which clients count as busy. The log writes
	// caused by moving chunks to the object store stay below this rate.
	busyWrites = 100
	// idleAfter is how long clients must have been idle before several chunks are moved at once.
	idleAfter = time.Second
	// throttleShare limits uploads while clients are busy: they may run for 1/throttleShare of the time.
	throttleShare = 4
	// throttleWork is the maximum part of an upload's duration that counts as work when throttleShare
	// is applied. An upload that takes longer is on a slow link, and spends the rest of the time waiting.
	throttleWork = time.Second
)

// offloadThrottle slows the move of chunks to the object store while clients write, so that clients hardly
// notice the move. Reading, compressing and hashing a chunk takes tens of milliseconds of a
// processor, and all nodes do that at the same time. When disks fill up, nothing is slowed.
type offloadThrottle struct {
	clients pace.Meter    // counts the writes to the node's logs
	restEnd clock.Instant // while clients are busy, no upload starts before this time
}

// poll checks whether clients are busy. It is called at each upkeep tick. If filling is true, disks are
// filling up, and the check is skipped so that uploads are not slowed.
func (c *offloadThrottle) poll(now clock.Instant, filling bool) {
	if !filling {
		c.clients.Busy(now)
	}
	c.clients.Reset(now)
}

// most returns how many chunks may be uploaded concurrently right now.
func (c *offloadThrottle) most(now clock.Instant) int {
	switch {
	case c.clients.Quiet(now, idleAfter):
		return maxOffloading
	case now < c.restEnd:
		return 0
	}
	return 1
}

// moved records that a chunk's upload lasted from began until now.
func (c *offloadThrottle) moved(began, now clock.Instant) {
	c.restEnd = max(c.restEnd, now.Add((throttleShare-1)*min(now.Sub(began), throttleWork)))
}
