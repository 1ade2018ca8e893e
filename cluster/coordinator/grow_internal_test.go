package coordinator

import (
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// TestNewNodesFillUp: three nodes are 70 % full when three empty ones join. New volumes go there until
// they have caught up.
func TestNewNodesFillUp(t *testing.T) {
	const disk = 4000 << 30
	w := newView(1)
	add := func(from, to int) {
		for i := from; i <= to; i++ {
			id := block.NodeID(i)
			w.nodes[id] = meta.NodeMeta{ID: id,
				Disks: []meta.DiskMeta{{ID: block.DiskID{byte(i)}, CapacityBytes: disk}}}
			w.live[id] = true
		}
	}
	volumes := 0
	create := func(n int) {
		for range n {
			volumes++
			v := meta.VolumeMeta{ID: block.VolumeID{byte(volumes >> 8), byte(volumes)}, SizeBytes: 50 << 30,
				Replicas: 3, State: meta.Creating}
			layOutAtOnce(t, w, v)
		}
	}
	fill := func(id int) (percent int64) {
		for g, group := range w.groups {
			for _, r := range group.Replicas {
				if r.Node == block.NodeID(id) {
					percent += w.load[g] * 100
				}
			}
		}
		return percent / disk
	}
	add(1, 3)
	create(56)
	before := fill(1)
	add(4, 6)
	create(50)
	for old := 1; old <= 3; old++ {
		if now := fill(old); now > before+2 || fill(old+3) < 55 {
			t.Errorf("node %d was filled to %d %% and is at %d %%, and a new one is at %d %%", old,
				before, now, fill(old+3))
		}
	}
}

// layOutAtOnce follows the plans for a new volume until it is ready.
func layOutAtOnce(t *testing.T, w *catalogView, v meta.VolumeMeta) {
	t.Helper()
	for v.State == meta.Creating {
		p := w.plan(v, DefaultMaxGroupsPerDisk)
		for _, places := range p.create {
			g := meta.GroupMeta{ID: block.GroupID(len(w.groups) + 1), Era: 1}
			for i, at := range places {
				g.Replicas = append(g.Replicas, meta.ReplicaMeta{Node: at.Node, Disk: at.Disk,
					Replica: block.ReplicaID(i + 1), Created: true})
			}
			w.groups[g.ID] = g
		}
		switch {
		case p.spans != nil:
			v.Spans, v.State = p.spans, meta.Ready
		case p.create == nil:
			t.Fatalf("volume %v waits: %s", v.ID, p.waiting)
		}
	}
	w.putVolume(v)
}

func TestVolumesUseAllDisks(t *testing.T) {
	for _, c := range []struct {
		disks            []int // of each node
		replicas, groups int
	}{
		{[]int{1}, 1, 4}, {[]int{1, 1, 1}, 1, 6}, {[]int{1, 1, 1}, 3, 6},
		{[]int{8}, 1, 8}, {[]int{8, 8, 8}, 1, 24}, {[]int{8, 8, 8}, 3, 8}, {[]int{8, 1, 1}, 3, 8},
		{[]int{8, 8, 8, 8}, 3, 11}, {[]int{8, 8, 8, 8, 8}, 3, 14},
	} {
		w, unused := newView(1), map[block.DiskID]bool{}
		for i, disks := range c.disks {
			n := meta.NodeMeta{ID: block.NodeID(i + 1)}
			for d := range disks {
				id := block.DiskID{byte(n.ID), byte(d)}
				n.Disks, unused[id] = append(n.Disks, meta.DiskMeta{ID: id, CapacityBytes: 8 << 40}), true
			}
			w.nodes[n.ID], w.live[n.ID] = n, true
		}
		for i := range byte(10) {
			layOutAtOnce(t, w, meta.VolumeMeta{ID: block.VolumeID{i}, SizeBytes: 100 << 30, Replicas: c.replicas,
				State: meta.Creating})
		}
		for g := range w.load {
			for _, r := range w.groups[g].Replicas {
				delete(unused, r.Disk)
			}
		}
		if len(unused) > 0 || len(w.groups) != c.groups {
			t.Errorf("%+v: %d groups leave %d disks unused", c, len(w.groups), len(unused))
		}
	}
}
