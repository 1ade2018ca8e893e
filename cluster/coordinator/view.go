package coordinator

import (
	"cmp"
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/placement"
	"firn.io/firn/internal/block"
)

// catalogView is the coordinator's copy of the catalog. It may be stale, so a transaction must verify
// whatever was decided from it. The view updates the totals that plans need incrementally, so that a
// new volume does not cost a scan of all volumes.
type catalogView struct {
	volumes map[block.VolumeID]meta.VolumeMeta
	groups  map[block.GroupID]meta.GroupMeta
	nodes   map[block.NodeID]meta.NodeMeta
	// remains holds the replicas that await their deletion, also those of groups that have ended.
	remains map[block.GroupID][]meta.ReplicaMeta
	// snapshots holds the snapshot list of each volume that has a snapshot in a state other than ready.
	snapshots map[block.VolumeID]meta.SnapshotsMeta
	live      map[block.NodeID]bool
	drains    meta.Drains
	// badLinks has the nodes that were impaired for long when they last answered a survey (C11).
	badLinks map[block.NodeID]bool
	// load is the provisioned size of each group, in bytes: the sum of the group's shares of all volumes that use it.
	load map[block.GroupID]int64
	// uses counts the spans that use each group. The array is indexed by the replica count of the span's volume.
	uses map[block.GroupID][meta.MaxReplicas + 1]int
	// clones counts the clones of each snapshot, except those that are being deleted.
	clones map[snapshotKey]int
	// pending are the volumes that need work, each with the value of arrivals when it began to.
	pending  map[block.VolumeID]uint64
	arrivals uint64
	// term identifies this coordinator's elected term. To mark a group for removal, the coordinator stores this
	// value in GroupMeta.Unused.
	term meta.Revision
}

// snapshotKey identifies a snapshot. The snapshot's UUID is not suitable for that, because a store restored
// from a backup may give the snapshot a new UUID.
type snapshotKey struct {
	volume block.VolumeID
	number block.Generation
}

func newView(term meta.Revision) *catalogView {
	return &catalogView{
		term: term, uses: map[block.GroupID][meta.MaxReplicas + 1]int{},
		volumes: map[block.VolumeID]meta.VolumeMeta{}, groups: map[block.GroupID]meta.GroupMeta{},
		nodes: map[block.NodeID]meta.NodeMeta{}, live: map[block.NodeID]bool{},
		snapshots: map[block.VolumeID]meta.SnapshotsMeta{}, clones: map[snapshotKey]int{},
		load: map[block.GroupID]int64{}, pending: map[block.VolumeID]uint64{},
		remains: map[block.GroupID][]meta.ReplicaMeta{}, badLinks: map[block.NodeID]bool{},
	}
}

func (w *catalogView) putVolume(v meta.VolumeMeta) {
	arrived := w.pending[v.ID]
	w.dropVolume(v.ID)
	w.volumes[v.ID] = v
	w.addLoad(v, 1)
	w.addClone(v, 1)
	if needsWork(v) {
		w.arrivals++
		w.pending[v.ID] = cmp.Or(arrived, w.arrivals)
	}
}

func (w *catalogView) dropVolume(id block.VolumeID) {
	if old, ok := w.volumes[id]; ok {
		w.addLoad(old, -1)
		w.addClone(old, -1)
	}
	delete(w.volumes, id)
	delete(w.pending, id)
}

func (w *catalogView) addClone(v meta.VolumeMeta, sign int) {
	if v.Parent == nil || v.State == meta.Deleting {
		return
	}
	of := snapshotKey{v.Parent.Volume, v.Parent.Generation}
	if w.clones[of] += sign; w.clones[of] == 0 {
		delete(w.clones, of)
	}
}

func needsWork(v meta.VolumeMeta) bool { return v.State != meta.Ready || missingSpans(v) > 0 }

// targetBytes returns the size that the volume's spans must cover.
func targetBytes(v meta.VolumeMeta) int64 { return max(v.SizeBytes, v.WantBytes) }

func missingSpans(v meta.VolumeMeta) int {
	return max(meta.SpansFor(targetBytes(v))-len(v.Spans), 0)
}

// spanBytes returns how much of the volume is in span s.
func spanBytes(v meta.VolumeMeta, s int) int64 {
	return max(min(targetBytes(v)-int64(s)*block.SpanBytes, block.SpanBytes), 0)
}

func (w *catalogView) addLoad(v meta.VolumeMeta, sign int64) {
	for s, span := range v.Spans {
		share := spanBytes(v, s) / int64(len(span))
		for _, g := range span {
			w.load[g] += sign * share
			uses := w.uses[g]
			uses[v.Replicas] += int(sign)
			if w.uses[g] = uses; w.wanted(g) == 0 {
				delete(w.uses, g)
				delete(w.load, g)
			}
		}
	}
}

// work returns the volumes that need work, in order of arrival, so that later ones cannot starve any.
func (w *catalogView) work() []meta.VolumeMeta {
	out := make([]meta.VolumeMeta, 0, len(w.pending))
	for id := range w.pending {
		out = append(out, w.volumes[id])
	}
	slices.SortFunc(out, func(a, b meta.VolumeMeta) int { return cmp.Compare(w.pending[a.ID], w.pending[b.ID]) })
	return out
}

// disks returns the disks that can take new replicas, in a fixed order. These are the disks of registered nodes that
// are present, healthy and not being drained. If liveOnly is true, the node must also be alive. The parameter most is
// the limit of replicas per disk. If the parameter members is not 0, only groups of that size count against the limit.
func (w *catalogView) disks(members, most int, liveOnly bool) []placement.Disk {
	held, taken := map[block.DiskID]int{}, map[block.DiskID]int{}
	for _, g := range w.groups {
		counts := members == 0 || membersOf(g) == members
		for _, r := range g.Replicas {
			if r.Lost {
				continue
			}
			held[r.Disk]++
			if counts {
				taken[r.Disk]++
			}
		}
	}
	var out []placement.Disk
	for id, n := range w.nodes {
		if liveOnly && !w.live[id] {
			continue
		}
		for _, d := range n.Disks {
			if !d.Failed && !d.Absent && !(liveOnly && d.Suspended) && !w.drains.Has(id, d.ID) {
				out = append(out, placement.Disk{Node: id, Zone: n.Zone, Disk: d.ID, CapacityBytes: d.CapacityBytes,
					Replicas: held[d.ID], FreeSpace: max(most-taken[d.ID], 0)})
			}
		}
	}
	slices.SortFunc(out, func(a, b placement.Disk) int {
		return cmp.Or(cmp.Compare(a.Node, b.Node), slices.Compare(a.Disk[:], b.Disk[:]))
	})
	return out
}

func nodesOf(disks []placement.Disk) int {
	seen := map[block.NodeID]bool{}
	for _, d := range disks {
		seen[d.Node] = true
	}
	return len(seen)
}

// candidates returns the groups with this number of replicas that can take spans. Ready groups come
// first, then groups whose creation can still complete, each by ascending id. ready is the number
// of ready groups. If degraded is set, a group need not wait for members that cannot be created now (C7).
func (w *catalogView) candidates(replicas int, degraded bool) (out []placement.Group, ready int) {
	capacity := map[block.DiskID]int64{}
	healthy := map[block.DiskID]bool{}
	for id, n := range w.nodes {
		for _, d := range n.Disks {
			capacity[d.ID] = d.CapacityBytes
			healthy[d.ID] = w.live[id] && !d.Failed && !d.Absent && !d.Suspended
		}
	}
	var coming []placement.Group
	crowded := w.crowded(replicas)
	for id, g := range w.groups {
		if membersOf(g) != replicas || g.Unused == w.term || len(g.Surplus) > 0 {
			continue
		}
		well, possible, awaited, smallest := 0, true, false, int64(1<<62)
		for _, r := range g.Replicas {
			if r.Joining {
				continue
			}
			if healthy[r.Disk] && !r.Dead() {
				well++
				awaited = awaited || !r.Created
			}
			possible = possible && !r.Dead() && (r.Created || healthy[r.Disk])
			smallest = min(smallest, cmp.Or(capacity[r.Disk], smallest))
		}
		p := placement.Group{ID: id, LoadBytes: w.load[id], LimitBytes: limitOf(smallest)}
		if w.wanted(id) > replicas || // all that is written to the group is about to be copied
			slices.ContainsFunc(g.Replicas, func(r meta.ReplicaMeta) bool { return crowded[r.Disk] }) {
			p.LimitBytes = 0 // prefer other groups; new groups go to the emptiest disks
		}
		switch {
		case (g.Created() || degraded && !awaited) && well > replicas/2:
			out = append(out, p)
		case !g.Created() && (possible || degraded && well > replicas/2):
			coming = append(coming, p)
		}
	}
	byID := func(a, b placement.Group) int { return cmp.Compare(a.ID, b.ID) }
	slices.SortFunc(out, byID)
	slices.SortFunc(coming, byID)
	return append(out, coming...), len(out)
}

// unevenPoints is how many percentage points fuller than the average a disk may be before new volumes
// avoid it.
const unevenPoints = 5

// crowded returns the disks that new volumes should avoid, so that the disks of new nodes fill up. It
// returns nil if a group with that many replicas needs every node anyway.
func (w *catalogView) crowded(replicas int) map[block.DiskID]bool {
	disks := w.disks(0, 0, true)
	if nodesOf(disks) <= replicas {
		return nil
	}
	given := map[block.DiskID]float64{}
	for id, g := range w.groups {
		for _, r := range g.Replicas {
			given[r.Disk] += float64(w.load[id])
		}
	}
	var all, room float64
	for _, d := range disks {
		all, room = all+given[d.Disk], room+float64(d.CapacityBytes)
	}
	out := map[block.DiskID]bool{}
	for _, d := range disks {
		out[d.Disk] = given[d.Disk]/float64(d.CapacityBytes) > all/room+unevenPoints/100.0
	}
	return out
}

// limitOf returns how much a group should hold at most, given the capacity of its smallest disk.
func limitOf(capacityBytes int64) int64 { return capacityBytes / groupFraction }
