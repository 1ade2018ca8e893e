package cold

import (
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

func TestWarmth(t *testing.T) {
	const minute = time.Minute
	for name, c := range map[string]struct {
		reads []time.Duration
		due   int
	}{
		"one scan":                      {[]time.Duration{0, 1, 2, minute}, 0},
		"on and on":                     {[]time.Duration{0, 9*minute + 59*time.Second, 10*minute + time.Second}, 1},
		"a short scan at the border":    {[]time.Duration{10*minute - 1, 10*minute + 1}, 0},
		"two periods":                   {[]time.Duration{0, 12 * minute}, 1},
		"two periods, and another read": {[]time.Duration{0, 12 * minute, 13 * minute}, 1},
		"each hour":                     {[]time.Duration{0, 60 * minute, 120 * minute}, 0},
	} {
		var w readHeat
		other := viewOf{chunkOf: chunkOf{chunk: 9}}
		start := clock.Instant(0).Add(time.Hour)
		w.read(other, start) // begins the period
		for _, at := range c.reads {
			w.read(viewOf{chunkOf: chunkOf{chunk: 1}}, start.Add(at))
		}
		if len(w.due) != c.due {
			t.Errorf("%s: %d chunks are due", name, len(w.due))
		}
	}
}

// The rate bounds how much comes back, and the number of remembered chunks is bounded too.
func TestWarmthIsBounded(t *testing.T) {
	var w readHeat
	for at := range 3 {
		for c := range block.Chunk(2 * maxWarm) {
			w.read(viewOf{chunkOf: chunkOf{chunk: c}}, clock.Instant(0).Add(time.Hour+time.Duration(at)*11*time.Minute))
		}
	}
	if len(w.now) > maxWarm || len(w.before) > maxWarm || len(w.due) != maxDue {
		t.Errorf("%d and %d chunks are remembered, %d are due", len(w.now), len(w.before), len(w.due))
	}
	came := 0
	for i := range time.Duration(600) { // a minute
		w.budget.Earn(clock.Instant(1).Add(i*100*time.Millisecond), 8<<20, 8<<20)
		for _, ok := w.next(); ok; _, ok = w.next() {
			came++
		}
	}
	if came < 118 || came > 122 {
		t.Errorf("%d chunks of 4 MiB came back in a minute at 8 MiB/s", came)
	}
}
