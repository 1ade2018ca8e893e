package access

import (
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// TestAbsenceIsCounted: a host loses its place to one that is there, and only after its own ten
// seconds. If all are gone, all of them must be gone for as long.
func TestAbsenceIsCounted(t *testing.T) {
	t.Parallel()
	all := []meta.Host{{ID: "a", Name: "a"}, {ID: "b", Name: "b"}}
	a, b := absentHost{block.VolumeID{1}, "a"}, absentHost{block.VolumeID{1}, "b"}
	h := newHosts()
	v := &meta.VolumeMeta{ID: a.volume, Admission: meta.Admission{Hosts: all}}
	h.gone[a] = lapseTicks
	if h.left(v) != 0 {
		t.Error("host b is not gone, but its place is")
	}
	for range lapseTicks {
		if back, replaced, allGone := h.count(a, all); back || replaced || allGone {
			t.Fatalf("with %d s left: %v %v %v", h.gone[a], back, replaced, allGone)
		}
	}
	h.gone[b] = 2
	if h.left(v) != 2 {
		t.Errorf("%d s left, want those of the last host", h.left(v))
	}
	if _, _, allGone := h.count(a, all); allGone {
		t.Error("host b has a second left")
	}
	h.count(b, all)
	if back, replaced, allGone := h.count(a, all); back || replaced || !allGone {
		t.Errorf("with all hosts gone: %v %v %v", back, replaced, allGone)
	}
}
