package sim

import (
	"slices"
	"time"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/internal/clock"
)

// How TCP behaves on a bad path.
const (
	packetBytes    = 1448
	retransmitTime = 200 * time.Millisecond
	// A connection is reset after its data have been stuck for unackedTime.
	unackedTime = 5 * time.Second
	// queueTime is how long the queue of a full port holds up a connection that sends little.
	queueTime = 50 * time.Millisecond
)

// Port is a faulty path from some processes to others, in one direction. Unlike Faults, it acts as it would on TCP:
// nothing is missing from a connection that lasts. Zero fields do no harm.
type Port struct {
	From, To []string
	// MaxBytes is the largest batch that passes. A larger one blocks its connection.
	MaxBytes       int
	BytesPerSecond int
	// LossPerMille is how many of 1000 packets must be sent again.
	LossPerMille int

	busyUntil clock.Instant
}

// SetPorts replaces the faulty paths.
func (n *Net) SetPorts(ports ...Port) { n.ports = slices.Clone(ports) }

// cross returns how long the ports delay a batch, or false if it does not pass.
func (n *Net) cross(from, to string, c transport.Class, bytes int) (delay time.Duration, passes bool) {
	now, r := n.world.Now(), n.world.Rand()
	for i := range n.ports {
		p := &n.ports[i]
		if !slices.Contains(p.From, from) || !slices.Contains(p.To, to) {
			continue
		}
		waits := max(0, p.busyUntil.Sub(now))
		if c == transport.Control {
			waits = min(waits, queueTime)
		}
		if p.MaxBytes > 0 && bytes > p.MaxBytes || waits > unackedTime {
			return 0, false
		}
		if p.BytesPerSecond > 0 {
			takes := time.Duration(bytes) * time.Second / time.Duration(p.BytesPerSecond)
			p.busyUntil, delay = max(now, p.busyUntil).Add(takes), delay+waits+takes
		}
		// Only the loss of one of the last packets costs a time-out.
		for range min(3, 1+bytes/packetBytes) {
			for t := retransmitTime; t < unackedTime && r.IntN(1000) < p.LossPerMille; t *= 2 {
				delay += t
			}
		}
	}
	return delay, true
}
