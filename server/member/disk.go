package member

import (
	"fmt"
	"slices"
	"sync"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/server/etcd"
)

const (
	// hungAfter is how long a write to the data folder may take before its disk counts as hung.
	hungAfter = 10 * time.Second
	// slowWrites is how many writes in a row must outlast etcd's election time for the disk to count as slow.
	slowWrites = 3
	// stuckReportedAfter lets a hung disk be found first: it is the usual cause of a stuck member of etcd.
	stuckReportedAfter = clockEvery + hungAfter + helloTime
)

// diskState describes the disk of the data folder. It is zero while that is well.
type diskState struct {
	// Hung is how long a write has been waiting, and Slow how long the last ones took at least.
	Hung time.Duration `json:"hung,omitzero"`
	Slow time.Duration `json:"slow,omitzero"`
}

// diskWatch times the writes to the data folder. The server stores its clock regularly, so none is made for that.
type diskWatch struct {
	mu     sync.Mutex
	begun  time.Time // zero between writes
	stored time.Time // when the last one of took ended
	took   [slowWrites]time.Duration
}

// begin notes a write. Writes do not overlap. One that had nothing to store says nothing about the disk's speed.
func (w *diskWatch) begin() (end func(stored bool)) {
	w.mu.Lock()
	defer w.mu.Unlock()
	begun := time.Now()
	w.begun = begun
	return func(stored bool) {
		w.mu.Lock()
		defer w.mu.Unlock()
		if w.begun = (time.Time{}); stored {
			copy(w.took[1:], w.took[:])
			w.took[0], w.stored = time.Since(begun), time.Now()
		}
	}
}

func (w *diskWatch) state() (d diskState) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if waits := time.Since(w.begun); !w.begun.IsZero() && waits > hungAfter {
		d.Hung = waits
	}
	if least := slices.Min(w.took[:]); least > etcd.ElectionTime && time.Since(w.stored) < stuckReportedAfter {
		d.Slow = least
	}
	return d
}

// diskProblems reports a server that answers, but whose member of etcd cannot do its work.
func diskProblems(s serverView) []*api.Problem {
	switch h := s.heard; {
	case h.Disk.Hung > 0:
		return []*api.Problem{{Code: api.ProblemServerStuck, Severity: api.SeverityError,
			What: fmt.Sprintf("the system disk of %s hangs: a write to its --data has waited for %v, so its member of etcd stores nothing",
				s, h.Disk.Hung.Round(time.Second)),
			Remedy: "look at `dmesg` there, and repair the disk or switch that server off; stop no other server meanwhile"}}
	case h.Etcd.Stuck > stuckReportedAfter:
		return []*api.Problem{{Code: api.ProblemServerStuck, Severity: api.SeverityError,
			What: fmt.Sprintf("the member of etcd on %s has not kept up with its leader for %v", s,
				h.Etcd.Stuck.Round(time.Second)),
			Remedy: "check its network and the disk of its --data, where etcd.log says more; stop no other server meanwhile"}}
	case h.Disk.Slow > 0:
		return []*api.Problem{{Code: api.ProblemServerDiskSlow, Severity: api.SeverityWarning,
			What: fmt.Sprintf("the system disk of %s is too slow for etcd: writes to its --data take %v, and a leader is replaced after %v",
				s, h.Disk.Slow.Round(time.Millisecond), etcd.ElectionTime),
			Remedy: "check that disk and what else uses it; if volumes do, give them disks of their own with --disk"}}
	}
	return nil
}
