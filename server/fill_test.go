package server

import (
	"testing"

	"firn.io/firn/cluster/node"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// TestFullDisksAreTold checks that each worse state of a disk is logged once, and that the recovery
// is logged too.
func TestFullDisksAreTold(t *testing.T) {
	t.Parallel()
	told := fillStates{}
	for i, c := range []struct {
		state  wire.DiskState
		reason string
		notify bool
	}{
		{wire.DiskOK, "", false}, {wire.DiskOK, "others have filled its file system", true},
		{wire.DiskFilling, "76 % full", false},
		{wire.DiskSlow, "86 % full", true}, {wire.DiskFilling, "84 % full", false}, {wire.DiskSlow, "85 % full", false},
		{wire.DiskFull, "90 % full", true},
		{wire.DiskFailed, "it hangs", false}, {wire.DiskOK, "", true}, {wire.DiskOK, "", false},
		{wire.DiskFull, "95 % full", true},
	} {
		_, news := told.judge(node.DiskStatus{ID: block.DiskID{1},
			Health: wire.DiskHealth{State: c.state, Reason: c.reason}})
		if news != c.notify {
			t.Errorf("%d, %v %q: %v", i, c.state, c.reason, news)
		}
	}
}
