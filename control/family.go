package control

import (
	"context"
	"slices"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/permit"
)

// maxRelatives bounds a family in an answer, apart from the volume and its ancestors.
const maxRelatives = 200

// families has all clones and the volumes that they come from, by UUID.
type families struct {
	members map[string]*api.Relative
	clones  map[string][]*api.Relative
}

func familiesOf(volumes []meta.VolumeMeta, snapshots []meta.SnapshotsMeta) families {
	f := families{map[string]*api.Relative{}, map[string][]*api.Relative{}}
	names := parentsAmong(volumes, snapshots)
	for i := range volumes {
		v := &volumes[i]
		if v.State == meta.Deleting || v.Parent == nil && names[v.ID] == nil {
			continue
		}
		r := &api.Relative{Name: v.GrantName(), Id: v.ID.String(), InTrash: v.Trash != nil}
		f.members[r.Id] = r
		if v.Parent != nil {
			r.ParentId, r.Snapshot = v.Parent.Volume.String(), names.snapshot(v.Parent)
			f.clones[r.ParentId] = append(f.clones[r.ParentId], r)
		}
	}
	return f
}

// of returns a volume's family, as far as it is connected by volumes that the caller may see.
func (f families) of(ctx context.Context, id string) (out []*api.Relative, more uint32) {
	var line []*api.Relative // the volume and its ancestors
	for r := f.members[id]; r != nil && !slices.Contains(line, r); r = f.members[r.ParentId] {
		if len(permit.Visible(ctx, []*api.Relative{r})) == 0 {
			break
		}
		line = append(line, r)
	}
	if len(line) == 0 {
		return nil, 0
	}
	out = slices.Clone(line)
	slices.Reverse(out)
	out[0] = &api.Relative{Name: out[0].Name, Id: out[0].Id, InTrash: out[0].InTrash}
	// The volume's own clones come first, so that many siblings do not crowd them out.
	for queue := slices.Clone(line); len(queue) > 0; queue = queue[1:] {
		for _, r := range permit.Visible(ctx, slices.Clone(f.clones[queue[0].Id])) {
			if slices.Contains(line, r) {
				continue
			}
			if len(f.clones[r.Id]) > 0 {
				queue = append(queue, r)
			}
			if len(out) < len(line)+maxRelatives {
				out = append(out, r)
			} else {
				more++
			}
		}
	}
	return out, more
}
