package coordinator

import (
	"slices"
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// TestVolumesAreServedInOrderOfArrival: a volume keeps its place while it waits, and queues again for new work.
func TestVolumesAreServedInOrderOfArrival(t *testing.T) {
	w := newView(1)
	for _, id := range []byte{9, 3, 7, 1, 9} {
		w.putVolume(meta.VolumeMeta{ID: block.VolumeID{id}, State: meta.Creating})
	}
	w.putVolume(meta.VolumeMeta{ID: block.VolumeID{3}, State: meta.Ready})
	w.putVolume(meta.VolumeMeta{ID: block.VolumeID{3}, State: meta.Ready, WantBytes: 1 << 30})
	var got []byte
	for _, v := range w.work() {
		got = append(got, v.ID[0])
	}
	if want := []byte{9, 7, 1, 3}; !slices.Equal(got, want) {
		t.Errorf("the order is %v, want %v", got, want)
	}
}
