package process

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
)

// Settled waits until a cluster's background work has ended: no job runs, no snapshot is being taken or removed,
// and no replica is being copied or moved. firn runs a command against the cluster, as an admin.
//
// It knows nothing of work that has yet to begin, such as the next run of a schedule.
func Settled(t testing.TB, firn func(args ...string) Result) {
	t.Helper()
	UntilSeen(t, "background work to end", func() (any, bool) {
		work := backgroundWork(firn)
		return strings.Join(work, "\n"), len(work) == 0
	})
}

// Settled waits until the background work of the role's cluster has ended. flags go to each command.
func (r *Role) Settled(flags ...string) {
	r.t.Helper()
	Settled(r.t, func(args ...string) Result {
		return Try(r.t, Firn, append(append(args, "--api", r.API), flags...)...)
	})
}

// backgroundWork describes what is going on, and what cannot be found out.
func backgroundWork(firn func(args ...string) Result) (work []string) {
	note := func(format string, args ...any) { work = append(work, fmt.Sprintf(format, args...)) }
	ask := func(query string, answer any) {
		r := firn(append(strings.Fields(query), "--json")...)
		if r.Exit != 0 {
			note("firn %s: exit %d: %s", query, r.Exit, r.Stderr)
		} else if err := json.Unmarshal([]byte(r.Stdout), answer); err != nil {
			note("firn %s: %v: %q", query, err, r.Stdout)
		}
	}

	// Jobs come first, because one that ends may leave a snapshot that is being removed.
	var jobs []map[string]any
	ask("job ls", &jobs)
	for _, j := range jobs {
		note("a job is running: %v", j)
	}

	var snapshots []struct{ Volume, Name, State string }
	ask("snapshot ls", &snapshots)
	for _, s := range snapshots {
		if s.State != "ready" {
			note("snapshot %s of %s: %s", s.Name, s.Volume, s.State)
		}
	}

	var status struct {
		Partial bool
		Repairs []map[string]any
		Backlog struct{ Replicas int }
	}
	ask("status", &status)
	if status.Partial {
		note("copies are unknown: etcd does not answer")
	}
	for _, r := range status.Repairs {
		note("a replica is being copied: %v", r)
	}
	if n := status.Backlog.Replicas; n > 0 {
		note("replicas still to move or add: %d", n)
	}
	return work
}
