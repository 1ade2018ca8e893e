package control

import (
	"context"
	"sync"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/health"
	"firn.io/firn/internal/clock"
)

const (
	// etcdUsageEvery is the minimum time between two requests for etcd's usage.
	etcdUsageEvery = 3 * time.Second
	// etcdUsageTime is how long such a request may take.
	etcdUsageTime = time.Second
)

// EtcdUsage reports how full etcd is, and which members answer.
// It reuses each result for a while, including failures.
type EtcdUsage struct {
	query func(context.Context) (meta.Usage, error)
	clock clock.Clock

	mu        sync.Mutex
	requested bool
	at        clock.Instant
	usage     meta.Usage
	err       error
}

// NewEtcdUsage returns an EtcdUsage that calls ask to query etcd.
func NewEtcdUsage(ask func(context.Context) (meta.Usage, error), clk clock.Clock) *EtcdUsage {
	return &EtcdUsage{query: ask, clock: clk}
}

// Latest returns the last result, or a new one if the last is too old.
func (e *EtcdUsage) Latest() (meta.Usage, error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if now := e.clock.Now(); !e.requested || now.Sub(e.at) >= etcdUsageEvery {
		ctx, cancel := context.WithTimeout(context.Background(), etcdUsageTime)
		e.usage, e.err = e.query(ctx)
		cancel()
		e.requested, e.at = true, now
	}
	return e.usage, e.err
}

// Problems checks the latest result. It does not report that etcd fails to answer, because other checks do.
func (e *EtcdUsage) Problems() []*api.Problem {
	var st api.StatusResponse
	e.addTo(&st)
	return st.Problems
}

// addTo adds the members and the problems of the latest result to a status.
func (e *EtcdUsage) addTo(st *api.StatusResponse) {
	if e == nil {
		return
	}
	u, err := e.Latest()
	if err != nil {
		return
	}
	st.Problems = append(st.Problems, health.CheckEtcd(u)...)
	for _, m := range u.Members {
		st.EtcdMembers = append(st.EtcdMembers, &api.EtcdMember{Name: m.Name, Addr: m.Addr, Learner: m.Learner,
			Leader: m.Leader, State: string(m.State)})
	}
}
