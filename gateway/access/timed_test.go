package access

import (
	"testing"

	"firn.io/firn/gateway"
	"firn.io/firn/gateway/activity"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/block/blocktest"
)

// TestTimedAllocations checks that timing a request costs no allocation.
func TestTimedAllocations(t *testing.T) {
	r := activity.New(func() []gateway.OpenVolume { return nil })
	plain := blocktest.New(blocktest.Options{Bytes: 1 << 20})
	d, done := New(Config{Activity: r}).Wrap(plain, "nbd")
	defer done()
	ctx, p := t.Context(), make([]byte, 4096)
	read := func(d block.Device) func() { return func() { _ = d.ReadAt(ctx, p, 0) } }
	if n, without := testing.AllocsPerRun(100, read(d)), testing.AllocsPerRun(100, read(plain)); n > without {
		t.Errorf("%v allocations a read, %v without times", n, without)
	}
}
