package attach

import (
	"context"
	"net"
	"testing"

	"firn.io/firn/nbd/client"
)

// TestOnlyADetachSignsOff: a keeper that merely stops must not give away the volume of a device that stays.
func TestOnlyADetachSignsOff(t *testing.T) {
	for _, cause := range []error{errDetach, context.Canceled} {
		dialed := false
		a := &deviceAttachment{files: attachFiles{t.TempDir(), "v"}}
		a.dial = func(context.Context) (*client.Conn, error) {
			dialed = true
			return nil, net.ErrClosed
		}
		a.state.Device, a.state.TLS, a.state.Live = "device", true, 1
		ctx, cancel := context.WithCancelCause(t.Context())
		cancel(cause)
		if err := a.finish(ctx, nil); err != nil || dialed != (cause == errDetach) {
			t.Errorf("after %q: signed off %v, %v", cause, dialed, err)
		}
	}
}
