package main

import (
	"fmt"
	"testing"

	"firn.io/firn/cluster/meta"
)

// A command that goes on by UUID never reaches another volume, which has that UUID as its name (O4).
func TestVolumeNamedLikeAnothersUUID(t *testing.T) {
	t.Parallel()
	d := newDesk(t)
	meant := d.volume("meant")
	snapshot := d.snapshot(meant, "mine")
	other := d.volume(meant.String(), "theirs")
	d.script("volume set meant quota=512M")
	for name, quota := range map[string]int64{"meant": 512 << 20, meant.String(): 0} {
		if v, err := meta.FindVolume(d.Context(), d.store, name); err != nil || v.QuotaBytes != quota {
			t.Errorf("%s has a quota of %d: %v", name, v.QuotaBytes, err)
		}
	}
	for _, name := range []string{snapshot.String(), meant.String() + "@" + snapshot.String()} {
		if v, _, err := meta.FindSnapshot(d.Context(), d.store, name); err != nil || v.ID != meant {
			t.Errorf("%s is a snapshot of %q: %v", name, v.Name, err)
		}
	}
	d.expect(declined, "volume rm meant --now", "n", nil, "  meant@mine")
	d.script("volume rm -y meant")
	d.script("volume rm -y " + meant.String())
	d.expect(0, "trash empty meant", "meant", nil, "deleted 1 volume")
	if left, err := meta.ListTrash(d.Context(), d.store); err != nil || len(left) != 1 || left[0].ID != other {
		t.Errorf("the trash has %+v: %v", left, err)
	}
}

func TestMoreSnapshotsThanOneHoldTakes(t *testing.T) {
	t.Parallel()
	d := newDesk(t)
	v := d.volume("v", "kept")
	for i := range 100 {
		d.snapshot(v, fmt.Sprint("s", i))
	}
	if d.script("snapshot rm v@s*"); d.left(v) != "kept" {
		t.Errorf("left: %s", d.left(v))
	}
}
