package control

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// tierCheck holds what the nodes report about missing objects, and about a comparison of the object
// store with what the cluster needs.
type tierCheck struct {
	found   wire.TierCheck
	checked map[block.GroupID]bool
	dirs    map[string]bool // folders that belong to no known group
	// strays counts the objects in those folders. surveyed means that some node has listed them.
	strays   uint64
	surveyed bool
	lost     []wire.TierRange
	more     int
	// snapshots holds the snapshots of each volume that has lost snapshot data. It supplies their names for
	// messages.
	snapshots map[block.VolumeID][]meta.Snapshot
	// volumes are those of the catalog, if anything is lost. They supply the names of clones.
	volumes []meta.VolumeMeta
	// unable is the reason why a node that leads groups cannot check them, or empty.
	unable string
	// without is the id of a node that leads groups but has no object store, or 0.
	without block.NodeID
}

func (c *tierCheck) take(id block.NodeID, r *wire.TierReport) {
	c.lost = append(c.lost, r.Lost...)
	c.more += r.LostMore
	switch {
	case r.Check != nil:
	case len(r.Led) == 0:
		return
	case r.URL == "":
		c.without = id
		return
	default:
		c.unable = fmt.Sprintf("node %d runs an older build, which cannot compare the object store with its groups: upgrade it", id)
		return
	}
	if c.checked == nil {
		c.checked, c.dirs = map[block.GroupID]bool{}, map[string]bool{}
	}
	for _, g := range r.Check.Groups {
		c.checked[g] = true
	}
	for _, name := range r.Check.Dirs {
		c.dirs[name] = true
	}
	c.strays, c.surveyed = max(c.strays, r.Check.Strays), c.surveyed || !r.Check.Unsurveyed
	c.found.Add(r.Check)
	c.found.Problem = cmp.Or(c.found.Problem, r.Check.Problem)
}

// response returns the state of the check. t is the rest of the response. answer returns an error if
// waiting would not help.
func (c *tierCheck) response(ctx context.Context, store meta.Store,
	t *api.TierResponse) (*api.TierCheck, error) {
	if c.without != 0 {
		return nil, block.Errorf(block.Unsupported,
			"the object store cannot be checked: node %d was started without --tier; give it the --tier that this cluster uses", c.without)
	}
	groups, err := meta.ListGroups(ctx, store)
	if err != nil {
		return nil, err
	}
	f, volumes := &c.found, slices.Concat(t.Volumes, t.Trash)
	needed := neededGroups(groups, volumes)
	maps.Copy(needed, c.checked)
	out := &api.TierCheck{
		Groups:    uint32(len(needed)),
		Listed:    f.Listed + c.strays,
		Missing:   f.Missing,
		Orphans:   f.Orphans,
		Unsettled: f.Unsettled,
		Foreign:   f.Foreign + max(c.strays, uint64(len(c.dirs))),
		Names:     f.Names,
		Lost:      c.ranges(volumes),
		LostMore:  uint64(c.more),
	}
	for name := range c.dirs {
		out.Names = append(out.Names, name)
	}
	slices.Sort(out.Names)
	for g := range needed {
		if !c.checked[g] {
			out.Left++
		}
	}
	if !c.surveyed {
		out.Left = max(out.Left, 1)
	}
	if out.Left > 0 {
		out.Problem = cmp.Or(c.unable, f.Problem)
		if len(t.Problems) > 0 && out.Problem == "" {
			out.Problem = t.Problems[0].What
		}
	}
	return out, nil
}

// nameSnapshots looks up the snapshots that have lost ranges. If the lookup fails, messages name those
// snapshots by their generations.
func (c *tierCheck) nameSnapshots(ctx context.Context, store meta.Store) {
	c.snapshots = map[block.VolumeID][]meta.Snapshot{}
	if len(c.lost) > 0 {
		c.volumes, _ = meta.ListVolumes(ctx, store)
	}
	for _, l := range c.lost {
		if _, known := c.snapshots[l.Volume]; l.Snapshot != 0 && !known {
			all, _ := meta.GetSnapshots(ctx, store, l.Volume)
			c.snapshots[l.Volume] = all.Snapshots
		}
	}
}

// suffix returns what follows the volume's name for a lost range: "@monday", or "".
func (c *tierCheck) suffix(l wire.TierRange) string {
	if l.Snapshot == 0 {
		return ""
	}
	for _, s := range c.snapshots[l.Volume] {
		if s.Generation == l.Snapshot {
			return "@" + s.Name
		}
	}
	return fmt.Sprintf("@generation-%d", l.Snapshot)
}

// clonesOf returns the names of the clones that may read a lost range. A range is reported for the newest view
// that needs its object, so older snapshots may need it too.
func (c *tierCheck) clonesOf(l wire.TierRange) (names []string) {
	for _, v := range meta.Clones(c.volumes, l.Volume) {
		if l.Snapshot == 0 || v.Parent.Generation <= l.Snapshot {
			names = append(names, v.Name)
			for _, below := range meta.Descendants(c.volumes, v.ID) {
				names = append(names, below.Name)
			}
		}
	}
	return names[:min(len(names), wire.MaxTierNames)]
}

// ranges returns the lost ranges, with the names of their volumes or snapshots.
func (c *tierCheck) ranges(volumes []*api.Volume) (out []*api.TierRange) {
	names := map[string]string{}
	for _, v := range volumes {
		names[v.Id] = v.Name
	}
	for _, l := range c.lost {
		id := l.Volume.String()
		out = append(out, &api.TierRange{Volume: cmp.Or(names[id], id) + c.suffix(l), Offset: l.Offset,
			Bytes: l.Bytes, Object: l.Object, Damaged: l.Damaged, Clones: c.clonesOf(l)})
	}
	slices.SortStableFunc(out, func(a, b *api.TierRange) int {
		return cmp.Or(strings.Compare(a.Volume, b.Volume), cmp.Compare(a.Offset, b.Offset))
	})
	return out
}
