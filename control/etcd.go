package control

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/units"
)

const (
	// etcdUsageEvery is the minimum time between two requests for etcd's usage.
	etcdUsageEvery = 30 * time.Second
	// etcdUsageTime is how long such a request may take.
	etcdUsageTime = time.Second
)

// EtcdUsage reports how full etcd is. It reuses each result for a while, including failures.
type EtcdUsage struct {
	ask   func(context.Context) (meta.Usage, error)
	clock clock.Clock

	mu    sync.Mutex
	asked bool
	at    clock.Instant
	usage meta.Usage
	err   error
}

// NewEtcdUsage returns an EtcdUsage that calls ask to query etcd.
func NewEtcdUsage(ask func(context.Context) (meta.Usage, error), clk clock.Clock) *EtcdUsage {
	return &EtcdUsage{ask: ask, clock: clk}
}

// Latest returns the last result, or a new one if the last is too old.
func (e *EtcdUsage) Latest() (meta.Usage, error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if now := e.clock.Now(); !e.asked || now.Sub(e.at) >= etcdUsageEvery {
		ctx, cancel := context.WithTimeout(context.Background(), etcdUsageTime)
		e.usage, e.err = e.ask(ctx)
		cancel()
		e.asked, e.at = true, now
	}
	return e.usage, e.err
}

// Problems reports alarms, an outdated version of etcd, and a database that is nearly full, since a
// full etcd refuses every change. It does not report that etcd fails to answer, because other
// checks do.
func (e *EtcdUsage) Problems() (out []*api.Problem) {
	if e == nil {
		return nil
	}
	u, err := e.Latest()
	if err != nil {
		return nil
	}
	problem := func(severity, what, remedy string) {
		out = append(out, &api.Problem{Severity: severity, What: what, Remedy: remedy})
	}
	const makeRoom = "compact and defragment it"
	for _, alarm := range u.Alarms {
		switch {
		case strings.Contains(alarm, meta.AlarmNoSpace) && u.Embedded:
			problem(api.SeverityError,
				"the embedded etcd has used up its quota, and refuses every change: nothing can be attached",
				"wait a few seconds, since `firn up` makes room in it by itself; if this stays, make room on the file system of --data, where the log, etcd/etcd.log, says more")
		case strings.Contains(alarm, meta.AlarmNoSpace):
			problem(api.SeverityError,
				"etcd has used up its quota, and refuses every change: nothing can be attached, and nodes and gateways that start wait",
				makeRoom+" (`etcdctl compact`, `etcdctl defrag --cluster`), then `etcdctl alarm disarm`")
		case strings.Contains(alarm, meta.AlarmCorrupt):
			problem(api.SeverityError, "members of etcd disagree about their data ("+alarm+
				"): it answers nothing any more",
				"back up the data of all members, and do not disarm the alarm before this is repaired: `etcdctl endpoint hashkv --cluster` shows which member differs; remove it, empty its folder and add it again, or restore a backup")
		default:
			problem(api.SeverityError, "etcd complains: "+alarm,
				"look at `etcdctl endpoint status --cluster` and at the logs of its members")
		}
	}
	if what := u.Outdated(); what != "" {
		problem(api.SeverityWarning, what, meta.InstallEtcd)
	}
	if len(u.Unnamed) > 0 {
		problem(api.SeverityWarning,
			"--etcd names one member of several: while that one is away, nothing can be attached or created, although the others answer",
			u.NameMembers())
	}
	if len(u.Alarms) == 0 && u.Alarm() && !u.Embedded {
		problem(api.SeverityWarning,
			fmt.Sprintf("etcd's database has grown to %s: beyond its quota (--quota-backend-bytes of etcd, 2G if it is not set) it refuses every change",
				units.FormatSize(u.Bytes)), makeRoom+", or raise the quota")
	}
	return out
}
