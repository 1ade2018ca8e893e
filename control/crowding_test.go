package control

import (
	"fmt"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

func idOf(name string) (id block.VolumeID) {
	copy(id[:], name)
	return id
}

// volumeOf returns a volume. It is a clone of generation 2 of parent, unless that is empty.
func volumeOf(name, parent string, trashed bool) meta.VolumeMeta {
	v := meta.VolumeMeta{ID: idOf(name), Name: name, State: meta.Ready}
	if trashed {
		v.Trash = &meta.TrashMeta{Name: name}
	}
	if parent != "" {
		v.Parent = &meta.ParentMeta{Volume: idOf(parent), Generation: 2}
	}
	return v
}

// A full disk takes from the trash only what frees bytes on it, and no more than it needs (O1).
func TestWhatAFullDiskTakesFromTheTrash(t *testing.T) {
	volumes := []meta.VolumeMeta{volumeOf("cold", "", true), volumeOf("base", "", true), volumeOf("vm", "base", false),
		volumeOf("sibling", "base", true), volumeOf("image", "", true), volumeOf("copy", "image", true),
		volumeOf("small", "", true), volumeOf("large", "", true), volumeOf("new", "", true),
		{ID: idOf("deleted"), State: meta.Deleting}}
	full, other := block.DiskID{1}, block.DiskID{2}
	for _, c := range []struct {
		name    string
		need    int64
		freeing int64
		here    map[string]int64
		gone    string
	}{
		{"nothing is on this disk", 10, 0, nil, "[]"},
		{"the oldest is enough", 10, 0, map[string]int64{"small": 10, "large": 100, "new": 100}, "[small]"},
		{"the oldest is of no use", 50, 0, map[string]int64{"small": 10, "large": 100, "new": 100}, "[large]"},
		{"two are needed", 105, 0, map[string]int64{"small": 10, "large": 100, "new": 100}, "[small large]"},
		{"deletions are under way", 50, 20, map[string]int64{"deleted": 30, "large": 100}, "[]"},
		{"a clone is in use", 50, 0, map[string]int64{"base": 100}, "[]"},
		{"all clones are in the trash", 50, 0, map[string]int64{"base": 100, "image": 100}, "[image copy]"},
		{"one without clones comes first", 50, 0, map[string]int64{"image": 100, "new": 100}, "[new]"},
	} {
		nodes := []*api.Node{{Disks: []*api.Disk{{Id: other.String(), RoomBytes: 10000, LiveBytes: 8000},
			{Id: full.String(), RoomBytes: 10000, LiveBytes: 8499 + c.need}}}}
		uses := []wire.DiskUse{{Disk: other, Trash: []wire.VolumeUsage{{Volume: idOf("cold"), Bytes: 500}}},
			{Disk: full, Freeing: c.freeing}}
		for name, bytes := range c.here {
			uses[1].Trash = append(uses[1].Trash, wire.VolumeUsage{Volume: idOf(name), Bytes: bytes})
		}
		var gone []string
		for _, disk := range crowdings(nodes, uses, volumes) {
			for _, family := range disk.fromTrash(meta.Trashed(volumes), volumes) {
				for _, v := range family {
					gone = append(gone, v.Name)
				}
			}
		}
		if fmt.Sprint(gone) != c.gone {
			t.Errorf("%s: the trash loses %v, want %s", c.name, gone, c.gone)
		}
		if disks := crowdings(nodes, nil, volumes); len(disks) > 0 {
			t.Errorf("%s: relief goes on without a report of the node", c.name)
		}
	}
}

// Expendable snapshots go only if no other one sees their data on the disk.
func TestWhichSnapshotsAFullDiskTakes(t *testing.T) {
	volumes := []meta.VolumeMeta{volumeOf("vm", "", false), volumeOf("clone", "vm", true)}
	all := meta.SnapshotsMeta{Volume: idOf("vm")}
	for i, name := range []string{"empty", "cloned", "a", "kept", "b", "c", "d"} {
		all.Snapshots = append(all.Snapshots, meta.Snapshot{ID: idOf(name), Name: name,
			Generation: block.Generation(i + 1), State: meta.SnapshotReady, Expendable: name != "kept"})
	}
	var disk diskPressure
	for _, seen := range [][2]block.Generation{{7, 7}, {1, 2}, {2, 2}, {3, 4}, {5, 6}, {8, 9}} {
		disk.held = append(disk.held, wire.HeldBytes{Volume: all.Volume, First: seen[0], Last: seen[1], Bytes: 1})
	}
	var got [][]string
	for _, set := range disk.fromSnapshots([]meta.SnapshotsMeta{all}, volumes) {
		var names []string
		for _, one := range set {
			names = append(names, one.Name)
		}
		got = append(got, names)
	}
	if fmt.Sprint(got) != "[[b c] [d]]" {
		t.Errorf("%v", got)
	}
}
