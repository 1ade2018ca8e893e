package control

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/placement"
	"firn.io/firn/control/health"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// percent is a hundredth of a disk of spaceOf.
const percent = 1 << 20

// spaceOf returns a node with one disk for each fill level, and a group for each list of nodes. Both
// count from 1.
func spaceOf(fills []int64, groups ...[]block.NodeID) *capacityView {
	r := &capacityView{nodeReports: nodeReports{served: health.NewReplicas()}}
	for i, fill := range fills {
		id := block.NodeID(i + 1)
		n := &api.Node{Id: uint32(id), Alive: true, Answered: true, Disks: []*api.Disk{{
			Id: block.DiskID{byte(id)}.String(), CapacityBytes: 100 * percent, RoomBytes: 100 * percent,
			LiveBytes: fill * percent}}}
		r.nodes, r.served.Reachable[id], r.served.Nodes[id] = append(r.nodes, n), true, n
	}
	for i, nodes := range groups {
		g := meta.GroupMeta{ID: block.GroupID(i + 1)}
		for _, n := range nodes {
			g.Replicas = append(g.Replicas,
				meta.ReplicaMeta{Node: n, Disk: block.DiskID{byte(n)}, Replica: block.ReplicaID(n), Created: true})
		}
		r.groups = append(r.groups, g)
	}
	return r
}

// sized returns a forecast for groups of these sizes, in percent of a disk.
func sized(r *capacityView, sizes ...int64) *placementForecast {
	fill, fills := placement.NewFill(), map[block.NodeID]placement.Fill{}
	for i, size := range sizes {
		fill.Groups[block.GroupID(i+1)] = size * percent
	}
	for _, n := range r.nodes {
		fills[block.NodeID(n.Id)] = fill
	}
	return newForecast(r, fills)
}

func volumeIn(name string, replicas int, groups ...block.GroupID) meta.VolumeMeta {
	v := meta.VolumeMeta{Name: name, Replicas: replicas, State: meta.Ready, Spans: [][]block.GroupID{groups}}
	copy(v.ID[:], name)
	return v
}

func wantError(t *testing.T, err error, kind block.Kind, text string) {
	t.Helper()
	if !errors.Is(err, kind) || !strings.Contains(err.Error(), text) {
		t.Errorf("got %v, want %v with %q", err, kind, text)
	}
}

func TestWritesBeginOnlyWithRoom(t *testing.T) {
	r := spaceOf([]int64{70, 10}, []block.NodeID{1}, []block.NodeID{2})
	v := volumeIn("vm", 1, 1, 2)
	cost := func(first, second int64) cluster.Cost {
		return cluster.Cost{Added: map[block.GroupID]int64{1: first * percent, 2: second * percent},
			Written: (first + second) * percent, Fresh: percent, Untouched: 5 * percent}
	}
	if err := r.admits(v, "the revert", cost(18, 70)); err != nil {
		t.Error(err)
	}
	// The room on the other disk is of no use.
	if err := r.admits(v, "the revert", cost(25, 1)); !errors.Is(err, block.NoSpace) {
		t.Fatalf("a revert begins that a disk has no room for: %v", err)
	}
	v.QuotaBytes = 20 * percent
	if err := r.admits(v, "the revert", cost(5, 10)); err != nil {
		t.Error(err)
	}
	over := cost(5, 11)
	wantError(t, r.admits(v, "the flatten", over), block.NoSpace, "`firn volume set vm quota=21M`")
	if over.Fresh = 0; r.admits(v, "the revert", over) != nil {
		t.Error("overwrites are refused beyond the quota")
	}

	v.QuotaBytes = 0
	for _, n := range r.nodes {
		n.Tier = &api.NodeTier{Url: "file:///cold"}
	}
	if err := r.admits(v, "the revert", cost(200, 1)); err != nil {
		t.Errorf("with a tier: %v", err)
	}
	r.nodes[0].Tier.Problem = "the store is full"
	wantError(t, r.admits(v, "the revert", cost(200, 1)), block.NoSpace, "200M on disk")
	r.cold.bytes = map[block.VolumeID]int64{v.ID: 1}
	if got := r.doubts([]meta.VolumeMeta{v}); len(got) != 1 || got[0].Bytes != meta.MaxVolumeBytes {
		t.Errorf("with cold data and a store in trouble, the doubts are %v", got)
	}
}

func TestMoreReplicasCountTheNeighbours(t *testing.T) {
	big, old := volumeIn("big", 1, 1, 2), volumeIn("old", 1, 1)
	old.Trash = &meta.TrashMeta{Name: "old"}
	more := func(fill int64) (*api.VolumePlan, error) {
		r, plan := spaceOf([]int64{fill, fill, fill}, []block.NodeID{1}, []block.NodeID{2}), &api.VolumePlan{}
		return plan, newRecount(r, []meta.VolumeMeta{big, old}, volumeIn("small", 3, 1)).more(sized(r, 30, 30), plan)
	}
	plan, err := more(50)
	if err != nil || plan.CopyBytes != 60*percent || !slices.Equal(plan.CopiedAlong, []string{"big", "old (in the trash)"}) {
		t.Errorf("%v, %v", plan, err)
	}
	_, err = more(59)
	wantError(t, err, block.NoSpace, "with the data of big, old (in the trash) in the same groups, need 30M")

	// Copies that were asked for earlier need their room too.
	r := spaceOf([]int64{40, 40, 40}, []block.NodeID{1}, []block.NodeID{2})
	c := newRecount(r, []meta.VolumeMeta{volumeIn("later", 3, 2)}, volumeIn("small", 3, 1))
	wantError(t, c.more(sized(r, 30, 30), &api.VolumePlan{}), block.NoSpace, "need 60M")
}

func TestFewerReplicasSpareWhatOthersNeed(t *testing.T) {
	all := []block.NodeID{1, 2, 3}
	r := spaceOf([]int64{10, 10, 10}, all, all, all, all, all)
	trashed, parent, clone := volumeIn("trashed", 3, 1), volumeIn("parent", 1, 2), volumeIn("clone", 3, 9)
	trashed.Trash, clone.Parent = &meta.TrashMeta{Name: "trashed"}, &meta.ParentMeta{Volume: parent.ID}
	c := newRecount(r, []meta.VolumeMeta{trashed, parent, clone, volumeIn("rider", 1, 3)}, volumeIn("v", 1, 1, 2, 3, 4))
	r.nodes[0].Disks[0].CorruptReads = 1
	plan := &api.VolumePlan{}
	shrinks, err := c.fewer(plan)
	got := ""
	for _, one := range shrinks {
		got += fmt.Sprint(one.group.ID, one.surplus)
	}
	if err != nil || got != "3 [1 3]4 [1 2]" || plan.RemovedReplicas != 4 ||
		!slices.Equal(plan.KeptFor, []string{"clone", "trashed (in the trash)"}) ||
		!slices.Equal(plan.ThinnedAlong, []string{"rider"}) {
		t.Errorf("%s, %v, %v", got, plan, err)
	}
	r.groups[2].Surplus = []block.ReplicaID{1, 2}
	if shrinks, err = c.fewer(plan); err != nil || !slices.Equal(shrinks[0].surplus, r.groups[2].Surplus) {
		t.Errorf("an order is changed without need: %v, %v", shrinks, err)
	}
	r.groups[2].Surplus = []block.ReplicaID{1, 3}
	r.served.Reachable[2] = false
	if shrinks, err = c.fewer(plan); err != nil || !slices.Contains(shrinks[0].surplus, 2) {
		t.Errorf("a replica that is down stays: %v, %v", shrinks, err)
	}
	r.served.Reachable[3] = false
	_, err = c.fewer(plan)
	wantError(t, err, block.Unavailable, "only 1 of the 3 replicas")
}

func TestADrainNeedsRoomWhereReplicasMayGo(t *testing.T) {
	drain := func(fourth int64) (int64, error) {
		return sized(spaceOf([]int64{30, 30, 30, fourth}, []block.NodeID{1, 2, 3}), 30).drain(meta.Storage{Node: 1})
	}
	if bytes, err := drain(55); err != nil || bytes != 30*percent {
		t.Errorf("%d, %v", bytes, err)
	}
	_, err := drain(70) // nodes 2 and 3 have room, but a replica of the group already
	wantError(t, err, block.NoSpace, "of node 4")
}

func TestReplicasThatVolumesHave(t *testing.T) {
	r := spaceOf(nil, []block.NodeID{1}, []block.NodeID{1, 2, 3})
	plain := &api.Volume{Replicas: 1, Groups: []uint64{1}}
	rider := &api.Volume{Replicas: 1, Groups: []uint64{1, 2}}
	addReplicas(r.groups, plain, rider)
	if plain.MostReplicas != 0 || rider.LeastReplicas != 1 || rider.MostReplicas != 3 {
		t.Errorf("%v, %v", plain, rider)
	}
}

func TestWaysOutNameSnapshotsThatAreThere(t *testing.T) {
	v := volumeIn("vm", 1, 1)
	v.Revert = &meta.RevertMeta{To: 1, ToName: "monday", Kept: 2, KeptName: "before-revert-2"}
	got := waysOut(v, meta.SnapshotsMeta{Snapshots: []meta.Snapshot{
		{Generation: 1, Name: "monday", State: meta.SnapshotRemoving},
		{Generation: 2, Name: "recovered-2", State: meta.SnapshotReady}}})
	if strings.Contains(got, "monday") || !strings.Contains(got, "`firn volume revert vm@recovered-2` undoes") ||
		!strings.Contains(got, "--abandon vm") {
		t.Error(got)
	}
}

func TestALockedVolumeIsNotHealthy(t *testing.T) {
	s, v := &Server{store: meta.NewMem(clock.System{}).Client()}, volumeIn("vm", 1, 1)
	s.catalog = &Catalog{store: s.store}
	v.SizeBytes, v.BlockSize = 8*percent, 512
	v.Revert = &meta.RevertMeta{To: 1, ToName: "monday", Kept: 2, KeptName: "before-revert-2", DoneBytes: percent}
	put := meta.Put(meta.VolumeKey(v.ID), meta.EncodeVolume(v), 0)
	if _, err := s.store.Txn(t.Context(), meta.Txn{Then: []meta.Op{put}}); err != nil {
		t.Fatal(err)
	}
	locked, err := s.lockedByReverts(t.Context(), []*api.Volume{{Name: "other"}, s.present(v, nil, nil)})
	got := problemsOf(health.Cluster{Reverts: locked})
	if err != nil || len(got) != 1 || api.Healthy(got) || !strings.Contains(got[0].What, "vm is locked") ||
		!strings.Contains(got[0].Remedy, "--abandon vm") {
		t.Errorf("%v, %v", got, err)
	}
}

// Right after servers have joined, single replicas move to their empty disks.
func TestMoreReplicasDuringAMove(t *testing.T) {
	r := spaceOf([]int64{10, 0, 0}, []block.NodeID{1, 2})
	r.groups[0].Replicas[0].Leaving, r.groups[0].Replicas[1].Joining = true, true
	if at, ok := sized(r, 10).add(afterMove(r.groups[0]), 2, false); !ok {
		t.Errorf("three nodes have places only for %v", at)
	}
}
