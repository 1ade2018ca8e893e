package control

import (
	"slices"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// diskPressure is a crowded disk, with what its node says could be freed there. It decides what relief deletes:
// only what is known to free bytes on this disk, and no more than needed (O1).
type diskPressure struct {
	// need is how many bytes must go, besides those of volumes that are already deleted. It may be negative.
	need  int64
	trash map[block.VolumeID]int64 // the bytes that volumes in the trash have here
	held  []wire.HeldBytes
}

// crowdings returns the crowded disks whose nodes have said what they hold. volumes are all of the catalog's.
func crowdings(nodes []*api.Node, uses []wire.DiskUse, volumes []meta.VolumeMeta) (out []diskPressure) {
	stays := map[block.VolumeID]bool{}
	for _, v := range volumes {
		stays[v.ID] = v.State != meta.Deleting
	}
	for _, n := range nodes {
		for _, d := range n.Disks {
			i := slices.IndexFunc(uses, func(u wire.DiskUse) bool { return u.Disk.String() == d.Id })
			if i < 0 || !crowdedDisk(d) {
				continue
			}
			c := diskPressure{need: d.LiveBytes - crowdedFrom(d) + 1 - uses[i].Freeing, held: uses[i].Held,
				trash: map[block.VolumeID]int64{}}
			for _, u := range uses[i].Trash {
				if stays[u.Volume] {
					c.trash[u.Volume] = u.Bytes
				} else {
					c.need -= u.Bytes
				}
			}
			out = append(out, c)
		}
	}
	return out
}

// fromTrash returns what to delete from the trash, which is given oldest first. Each element is a volume with all
// its descendants. Volumes with clones come last, one at a time, and only if all those clones are in the trash too.
func (c *diskPressure) fromTrash(trash, volumes []meta.VolumeMeta) (out [][]meta.VolumeMeta) {
	var last [][]meta.VolumeMeta
	over := -c.need
	for _, v := range trash {
		if over >= 0 {
			break
		}
		if c.trash[v.ID] == 0 {
			continue
		}
		switch family := append([]meta.VolumeMeta{v}, meta.Descendants(volumes, v.ID)...); {
		case len(family) == 1:
			out, over = append(out, family), over+c.trash[v.ID]
		case last == nil && len(meta.Trashed(family)) == len(family):
			last = append(last, family)
		}
	}
	if len(out) == 0 {
		return last
	}
	for i := len(out) - 1; i >= 0; i-- { // a large volume may make small, older ones unnecessary
		if bytes := c.trash[out[i][0].ID]; bytes <= over {
			out, over = slices.Delete(out, i, i+1), over-bytes
		}
	}
	return out
}

// fromSnapshots returns the sets of expendable snapshots whose removal frees bytes on the disk, the oldest first.
// Blocks are freed only with the last snapshot that sees them, so a set has all of these.
func (c *diskPressure) fromSnapshots(snapshots []meta.SnapshotsMeta,
	volumes []meta.VolumeMeta) (out [][]namedSnapshot) {
	order, _ := meta.Expendable(snapshots)
	rank := map[block.VolumeID]int{} // from 1
	for i, one := range order {
		rank[one.ID] = i + 1
	}
	for _, h := range c.held {
		i := slices.IndexFunc(volumes, func(v meta.VolumeMeta) bool { return v.ID == h.Volume })
		j := slices.IndexFunc(snapshots, func(s meta.SnapshotsMeta) bool { return s.Volume == h.Volume })
		if i < 0 || j < 0 || volumes[i].State != meta.Ready || volumes[i].Trash != nil {
			continue
		}
		sees := func(g block.Generation) bool { return g >= h.First && g <= h.Last }
		var set []namedSnapshot
		for _, one := range snapshots[j].Snapshots {
			if sees(one.Generation) && one.State != meta.SnapshotRemoving {
				set = append(set, namedSnapshot{volumes[i], one})
			}
		}
		if len(set) > 0 && !slices.ContainsFunc(set, func(one namedSnapshot) bool { return rank[one.ID] == 0 }) &&
			!slices.ContainsFunc(meta.Clones(volumes, h.Volume),
				func(v meta.VolumeMeta) bool { return sees(v.Parent.Generation) }) {
			out = append(out, set)
		}
	}
	slices.SortStableFunc(out, func(a, b []namedSnapshot) int {
		if by := rank[a[len(a)-1].ID] - rank[b[len(b)-1].ID]; by != 0 {
			return by
		}
		return len(a) - len(b)
	})
	return out
}
