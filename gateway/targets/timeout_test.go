package targets

import (
	"context"
	"testing"
	"testing/synctest"

	"firn.io/firn/internal/block"
)

// If storage does not answer a command, the command must end as BUSY before the initiator gives it
// up. A command that the initiator has aborted must not end so.
func TestPatience(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		u := &sharedUnit{name: "v"}
		silent := func(ctx context.Context) error {
			<-ctx.Done()
			return block.Wrap(block.Canceled, ctx.Err(), "the caller gave up")
		}
		if err := u.within(t.Context(), silent); err == nil || block.KindOf(err) != block.Unavailable {
			t.Errorf("storage that is silent: %v", err)
		}
		aborted, abort := context.WithCancel(t.Context())
		abort()
		if err := u.within(aborted, silent); err == nil || block.KindOf(err) != block.Canceled {
			t.Errorf("an aborted command: %v", err)
		}
		if err := u.within(t.Context(), func(context.Context) error { return nil }); err != nil {
			t.Error(err)
		}
	})
}
