package netprobe

import (
	"cmp"
	"slices"
	"time"
)

const (
	// A link is slow or lossy from badTests of its last keptTests on, until it has passed goodTests in a row.
	keptTests, badTests, goodTests = 7, 5, 3
	// The other faults need that many tests in a row. A machine that has stopped is known to be down by then.
	largePacketTests, unreachableTests = 2, 3
	// queueTime is how much longer than its best a round trip takes at least behind a full queue.
	queueTime = 200 * time.Microsecond
)

// History judges a link by its regular tests.
type History struct {
	recent []Result      // the newest first
	best   time.Duration // of all round trips
	// Verdict is a test that shows a lasting fault, or zero.
	Verdict Result
}

// Add takes the newest test. busy means that one end carries much other traffic. A test that has queued behind that has
// found a link that is full, not faulty.
func (h *History) Add(r Result, busy bool) {
	if r.RoundTrip > 0 {
		h.best = min(cmp.Or(h.best, r.RoundTrip), r.RoundTrip)
	}
	if busy && r.RoundTrip > h.best+queueTime && (r.Fault != LargePackets || r.Lost == 0) {
		r.Fault = ""
	}
	h.recent = slices.Insert(h.recent[:min(len(h.recent), keptTests-1)], 0, r)
	run := 0
	for run < len(h.recent) && h.recent[run].Fault == r.Fault {
		run++
	}
	// A machine that was off does not return with a bad record.
	bad := slices.DeleteFunc(slices.Clone(h.recent),
		func(o Result) bool { return o.Fault == "" || o.Fault == Unreachable })
	poor := slices.DeleteFunc(slices.Clone(bad), func(o Result) bool { return o.Fault.Blocks() })
	// A full queue also keeps out large packets, but not every time. The own machine's counts none of them as lost.
	large := run >= badTests || run >= largePacketTests && r.Lost > 0 && len(poor) == 0
	switch {
	case r.Fault == LargePackets && large, r.Fault == Unreachable && run >= unreachableTests:
		h.Verdict = r
	case r.Fault == "" && (run >= goodTests || h.Verdict.Fault.Blocks()):
		h.Verdict = Result{}
	case r.Fault != "" && len(bad) >= badTests && len(poor) > 1: // the test during a repair is slow, too
		h.Verdict = poor[0]
	case h.Verdict.Fault == Unreachable:
		h.Verdict = Result{}
	}
}
