package pace_test

import (
	"testing"
	"time"

	"firn.io/firn/cluster/node/pace"
	"firn.io/firn/internal/clock"
)

var start = clock.Instant(0).Add(time.Hour)

// TestBudget: pieces that are asked for at once wait in turn, and a pause saves no more than the burst.
func TestBudget(t *testing.T) {
	var b pace.Budget
	for i := range time.Duration(4) {
		if b.Earn(start, 4<<20, 0); b.Wait() != i*time.Second/4 || b.Left() {
			t.Errorf("piece %d waits %v", i, b.Wait())
		}
		b.Spend(1 << 20)
	}
	b.Earn(start.Add(time.Hour), 4<<20, 2<<20)
	pieces := 0
	for ; b.Left(); pieces++ {
		b.Spend(1 << 20)
	}
	if pieces != 2 {
		t.Errorf("%d pieces after a pause", pieces)
	}
}

func TestMeter(t *testing.T) {
	ops := uint64(0)
	m := pace.Meter{Count: func() uint64 { return ops }, Limit: 20, Window: time.Second}
	m.Reset(start)
	if ops = 20; m.Busy(start.Add(time.Millisecond)) || !m.Quiet(start, time.Hour) {
		t.Error("a burst within the limit counts as busy")
	}
	if ops++; !m.Busy(start) || m.Quiet(start.Add(time.Second), 2*time.Second) {
		t.Error("clients above the limit count as quiet")
	}
	if m.Reset(start); m.Busy(start) || !m.Quiet(start.Add(2*time.Second), 2*time.Second) {
		t.Error("clients that have stopped count as busy")
	}
}

// TestWidthFollowsTheLink: chunks of 4 MiB go over links of several speeds, as many at once as the
// width says.
func TestWidthFollowsTheLink(t *testing.T) {
	w := pace.Width{Now: 1, Most: 4}
	for _, c := range []struct {
		megabits float64
		want     int
	}{{1000, 4}, {1, 1}, {10, 1}, {1000, 4}} {
		for range 20 {
			w.Took(time.Duration(float64(w.Now) * (4 << 20) * 8 / (c.megabits * 1e6) * float64(time.Second)))
		}
		if w.Now != c.want {
			t.Errorf("%v Mbit/s: %d at once, want %d", c.megabits, w.Now, c.want)
		}
	}
}
