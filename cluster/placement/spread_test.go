package placement

import "testing"

func TestSpreadNeedsRoomAndAnIdleDisk(t *testing.T) {
	for _, c := range []struct {
		zone                string
		held                int64
		moving, needed, now bool
	}{
		{zone: "c", needed: true, now: true},
		{zone: "c", moving: true, needed: true},
		{zone: "c", held: 75},
		{zone: "b"}, // it would have to move back
	} {
		disks := []Holder{{Disk: Disk{Node: 1, Zone: "b"}}, {Disk: Disk{Node: 2, Zone: "a"}},
			{Disk: Disk{Node: 3, Zone: "a"}}, {Disk: Disk{Node: 4, Zone: c.zone, FreeSpace: 1},
				Space: Space{FreeBytes: 100}, HeldBytes: c.held, Moving: c.moving}}
		m, needed, now := Spread(disks, []Held{{Bytes: 10, On: []int{0, 1, 2}}})
		if needed != c.needed || now != c.now || now && (disks[m.From].Zone != "a" || m.To != 3) {
			t.Errorf("%+v: %+v, needed %v, now %v", c, m, needed, now)
		}
	}
}
