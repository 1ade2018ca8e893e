package image

import (
	"strings"
	"testing"

	"firn.io/firn/api"
)

// TestNoSpace: whoever has set a quota is not sent to buy disks, and the other way round.
func TestNoSpace(t *testing.T) {
	little, much := int64(1<<20), int64(10<<20)
	const quota, disks = "quota of 10M, so raise that (`firn volume set vm1.part quota=SIZE`)", "disks are too full"
	for _, c := range []struct {
		quota int64
		used  *int64
		want  string
	}{{10 << 20, &much, quota}, {10 << 20, nil, quota}, {10 << 20, &little, disks}, {0, &much, disks}} {
		err := noSpace(&api.Volume{Name: "vm1.part", QuotaBytes: c.quota, UsedBytes: c.used})
		if !strings.Contains(err.Error(), c.want) {
			t.Errorf("a quota of %d: %v, want %q", c.quota, err, c.want)
		}
	}
}
