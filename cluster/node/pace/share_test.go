package pace

import (
	"math"
	"testing"
	"time"

	"firn.io/firn/internal/clock"
)

func TestDutyKeepsItsShare(t *testing.T) {
	for _, share := range []float64{0.05, 0.25, 0.9, 1} {
		for _, step := range []time.Duration{time.Millisecond, 50 * time.Millisecond} {
			var d Duty
			var now clock.Instant
			for range 1000 {
				d.Set(now, true, share)
				now = now.Add(step)
				now = now.Add(d.Set(now, false, share))
			}
			if got := float64(1000*step) / float64(now); math.Abs(got-share) > 0.01 {
				t.Errorf("steps of %v get %.3f of the time, want %v", step, got, share)
			}
			d.Set(now, true, share)
			if rest := d.Set(now.Add(time.Hour), false, share); rest > maxRest {
				t.Errorf("a rest of %v after a call that hung", rest)
			}
		}
	}
}

func TestLoadRisesAtOnceAndFades(t *testing.T) {
	var l Load
	now := clock.Instant(1)
	l.Sample(now, 0)
	for _, c := range []struct {
		after, waited time.Duration
		spare         float64
	}{{time.Second, 0, 1}, {time.Second, time.Second / 10, 0.7}, {time.Second, time.Second, 0.25},
		{time.Second / 5, time.Second, 0.25}, {10 * time.Second, time.Second, 1}} {
		now = now.Add(c.after)
		if l.Sample(now, c.waited); math.Abs(l.Spare(0.25)-c.spare) > 0.01 {
			t.Errorf("%+v: %v", c, l.Spare(0.25))
		}
	}
}

func TestSpeedFollowsAChange(t *testing.T) {
	var s Speed
	now := clock.Instant(1)
	for _, rate := range []int64{400, 100} {
		for range 180 {
			now = now.Add(time.Second)
			s.Add(now, rate)
		}
		if got := s.Takes(60 * rate).Round(time.Second); got != time.Minute {
			t.Errorf("at %d a second, a minute's work takes %v", rate, got)
		}
	}
}
