package loop

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"firn.io/firn/internal/clock"
)

// TestShared: a core that several loops use runs one call at a time, and everything that it starts
// comes back on the loop that it was called on. The race detector checks the rest.
func TestShared(t *testing.T) {
	const loops, calls = 4, 200
	var s Shared
	var ended sync.WaitGroup
	inside, total := 0, 0 // of the core
	for range loops {
		l := NewSystem(clock.System{}, DefaultLimits)
		t.Cleanup(l.Stop)
		own := 0 // used on l only
		step := func(next func()) func() {
			return func() {
				if s.on != l {
					t.Error("the core runs on another loop than the one that it was called on")
				}
				if inside++; inside != 1 {
					t.Errorf("%d calls are in the core", inside)
				}
				total++
				inside--
				s.End()
				own++
				s.Begin(l)
				next()
			}
		}
		ended.Add(calls)
		for range calls {
			l.Post(func() {
				s.Begin(l)
				step(func() {
					s.Do(DiskRead, func() {}, step(func() {
						s.After(time.Microsecond, step(func() {
							s.Post(step(func() { s.Defer(step(ended.Done)) }))
						}))
					}))
				})()
				s.End()
			})
		}
		t.Cleanup(func() {
			l.Call(func() {
				if own != 5*calls {
					t.Errorf("%d steps on a loop", own)
				}
			})
		})
	}
	ended.Wait()
	s.Begin(nil)
	defer s.End()
	if total != 5*loops*calls {
		t.Errorf("%d steps", total)
	}
}

// TestBusy: the turns that are not measured count as much as the others.
func TestBusy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := NewSystem(clock.System{}, DefaultLimits)
		defer l.Stop()
		for range 2 * measureEvery {
			l.Call(func() { time.Sleep(time.Millisecond) })
		}
		synctest.Wait() // Call returns before its turn is counted
		if busy := l.Busy(); busy != 2*measureEvery*time.Millisecond {
			t.Errorf("busy for %v", busy)
		}
	})
}
