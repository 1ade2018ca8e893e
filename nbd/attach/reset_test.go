package attach

import (
	"testing"

	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/nbd"
)

// TestResetMachineTakesItsOwnPlace checks a server that holds unread requests from before a machine
// was reset. They must be dropped when the machine connects again, and not be written after its
// newer writes.
func TestResetMachineTakesItsOwnPlace(t *testing.T) {
	t.Parallel()
	addr, server := startServer(t, blocktest.New(blocktest.Options{Name: "v", Bytes: 1 << 20}), nbd.Options{})
	for i, c := range []struct {
		machine string
		ended   uint64
	}{{"a", 0}, {"b", 0}, {"a", 1}, {"", 1}, {"", 1}} {
		d, err := patient(t.Context(), Config{Export: "v", Gateways: []string{addr}, Kernel: &driver{}, Index: -1,
			Machine: c.machine, Incarnation: uint64(i)})
		if err != nil {
			t.Fatal(err)
		}
		defer d.Close() // a reset machine does not do this
		if n := server.Stats().Superseded; n != c.ended {
			t.Errorf("machine %q, attach %d: %d connections were replaced, want %d", c.machine, i, n, c.ended)
		}
	}
}
