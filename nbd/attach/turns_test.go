package attach

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"

	"firn.io/firn/internal/block"
)

// TestTurns checks that devices wait in line for a server that answers, and all give up on a silent one.
func TestTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const waiting = 10
		var turns Turns
		passes, failures := make(chan func(error), maxTurns+waiting), make(chan error, waiting)
		expect := func(what string, served, failed int) {
			t.Helper()
			if synctest.Wait(); len(passes) != served || len(failures) != failed {
				t.Fatalf("%s: %d have a turn, and %d have failed", what, len(passes), len(failures))
			}
		}
		for range maxTurns + waiting {
			go func() {
				if pass, err := turns.take(t.Context(), "a"); err != nil {
					failures <- err
				} else {
					passes <- pass
				}
			}()
		}
		expect("at first", maxTurns, 0)
		if _, err := turns.take(t.Context(), "b"); err != nil {
			t.Errorf("another server: %v", err)
		}
		pass := <-passes
		pass(nil)
		pass(context.DeadlineExceeded)
		expect("after an answer, and a timeout of the export", maxTurns, 0)
		for range maxTurns - 1 {
			(<-passes)(context.DeadlineExceeded)
			expect("after a timeout while another device got an answer", maxTurns, 0)
		}
		(<-passes)(errors.New("bad certificate"))
		expect("after a device's own failure", maxTurns, 0)
		(<-passes)(context.DeadlineExceeded)
		expect("after a timeout without any answer", maxTurns-1, waiting-maxTurns-1)
		if err := <-failures; !errors.Is(err, block.Unavailable) {
			t.Error(err)
		}
	})
}
