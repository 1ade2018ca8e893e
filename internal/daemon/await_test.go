package daemon

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

// TestAwaitReadyEndsWithContext checks that ready is not called again after it canceled the
// context, even if the next call is due at that moment.
func TestAwaitReadyEndsWithContext(t *testing.T) {
	final := errors.New("no such volume")
	for range 64 {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			asked := 0
			err := AwaitReady(ctx, func(context.Context) error {
				asked++
				time.Sleep(time.Second) // longer than the tick
				cancel()
				return final
			})
			if asked != 1 || !errors.Is(err, final) {
				t.Fatalf("asked %d times, %v", asked, err)
			}
		})
	}
}
