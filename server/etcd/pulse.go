package etcd

import (
	"context"
	"sync/atomic"
	"time"

	"firn.io/firn/cluster/meta"
)

const (
	// heartbeatTime and ElectionTime are the same on all servers, and no settings: leases rest on them (F3).
	heartbeatTime = 100 * time.Millisecond
	ElectionTime  = time.Second
	// resignTime is enough for the others to elect a leader, also at their second attempt.
	resignTime = 4 * ElectionTime

	// pulseEvery is the pause between two reads of takePulse.
	pulseEvery = time.Second
	// stuckAfter is how long a member that has a leader may complete no read, and still count as working.
	stuckAfter = 5 * time.Second
)

// pulse holds what Status must not ask etcd for, since a hung disk blocks its database.
type pulse struct {
	revision atomic.Int64
	// waiting is since when reads have been tried in vain, or nil.
	waiting atomic.Pointer[time.Time]
}

func (p *pulse) stuck() time.Duration {
	if since := p.waiting.Load(); since != nil && time.Since(*since) > stuckAfter {
		return time.Since(*since)
	}
	return 0
}

// takePulse reads from the member until life ends. A linearizable read needs a leader with a majority, and the member
// must have applied all that is committed.
func (e *Server) takePulse(life context.Context) {
	for s := e.etcd.Server; life.Err() == nil; {
		e.pulse.waiting.CompareAndSwap(nil, new(time.Now()))
		e.pulse.revision.Store(s.KV().Rev())
		var err error
		if s.Lead() != 0 {
			ctx, cancel := context.WithTimeout(life, stuckAfter/2)
			_, err = e.store.Get(ctx, meta.ClusterKey)
			cancel()
		}
		if err == nil {
			e.pulse.waiting.Store(nil)
		}
		select {
		case <-time.After(pulseEvery):
		case <-life.Done():
		}
	}
}

// Resign keeps a leader silent until the others have elected another. HandOver needs a successor with the whole log,
// which a link that carries only heartbeats never delivers.
func (e *Server) Resign(ctx context.Context) {
	e.etcd.Server.PauseSending()
	defer e.etcd.Server.ResumeSending()
	select {
	case <-time.After(resignTime):
	case <-ctx.Done():
	}
}
