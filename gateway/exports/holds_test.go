package exports

import (
	"context"
	"testing"

	"firn.io/firn/internal/block"
)

// New clients of a snapshot wait for the end of each removal that is under way, and others do not.
func TestHolds(t *testing.T) {
	impatient, cancel := context.WithCancel(t.Context())
	cancel()
	var h removalHolds
	one, other := block.VolumeID{1}, block.VolumeID{2}
	h.set(1, []block.VolumeID{one})
	h.set(2, []block.VolumeID{one})
	for id := range uint64(2) {
		if h.await(impatient, one) == nil || h.await(impatient, other) != nil {
			t.Errorf("with %d holds, the wrong client waits", 2-id)
		}
		h.set(id+1, nil)
	}
	if err := h.await(impatient, one); err != nil || len(h.all) > 0 {
		t.Errorf("%d holds are left: %v", len(h.all), err)
	}
}
