package loop_test

import (
	"runtime"
	"sync"
	"testing"
	"time"

	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

// TestPartsRest: while a function of Sharded runs, no part does. What that function defers, on any of the
// loops, runs before the parts go on. Functions arrive in all ways, and the race detector finds out
// if a part runs beside Sharded.
func TestPartsRest(t *testing.T) {
	const parts, rounds = 3, 300
	main := loop.NewSystem(clock.System{}, loop.DefaultLimits)
	whole := loop.NewSharded(main)
	type part struct {
		*loop.System
		inside bool // a function of the part is running
		owed   int  // functions that Sharded has deferred, and that have not run yet
		ran    int
	}
	var ps [parts]*part
	for i := range ps {
		ps[i] = &part{System: whole.Part(loop.DefaultLimits)}
	}
	defer whole.Stop() // after the main loop
	defer main.Stop()
	var ended sync.WaitGroup
	wholes := 0
	all := func() { // runs on whole
		wholes++
		for _, p := range ps {
			if p.inside {
				t.Error("a part runs beside Whole")
			}
			p.owed++
			p.Defer(func() {
				whole.Defer(func() { p.Defer(func() { p.owed-- }) })
			})
		}
		ended.Done()
	}
	own := func(p *part) func() { // runs on p
		return func() {
			if p.owed != 0 {
				t.Error("a part went on before what Whole had deferred")
			}
			p.inside = true
			p.ran++
			runtime.Gosched()
			p.inside = false
			p.Pass(main, ended.Done)
		}
	}
	var brought sync.WaitGroup
	for _, p := range ps {
		brought.Go(func() {
			for range rounds {
				ended.Add(6)
				p.Post(own(p))
				p.Enter(own(p))
				whole.Post(all)
				whole.Enter(all)
				whole.Post(func() {
					whole.Do(loop.Merge, func() {}, all)
					whole.After(time.Microsecond, all)
				})
			}
		})
	}
	brought.Wait()
	ended.Wait()
	if !whole.Call(func() {
		for _, p := range ps {
			if p.ran != 2*rounds || p.owed != 0 {
				t.Errorf("a part ran %d functions, want %d; %d deferred ones are left", p.ran, 2*rounds, p.owed)
			}
		}
		if wholes != 4*rounds*parts {
			t.Errorf("Whole ran %d functions, want %d", wholes, 4*rounds*parts)
		}
	}) {
		t.Error("Whole has stopped")
	}
}
