package meta

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strconv"
	"strings"

	"firn.io/firn/internal/block"
)

// RemoveDisk makes the cluster forget a disk that will never return: its replicas count as lost. The
// disk must not be in use. If volumes would lose data for good, or might because other nodes are down,
// RemoveDisk returns an error of kind Busy that names them, unless force is set.
func RemoveDisk(ctx context.Context, s Store, id block.DiskID, force bool) error {
	n, failed, groups, err := unusedDisk(ctx, s, id)
	if err != nil {
		return err
	}
	at := Storages{{n.ID, id}}
	if !force {
		loss, err := lossWithout(ctx, s, groups, at, failed)
		if err := cmp.Or(err, loss.Refusal("disk "+id.String())); err != nil {
			return err
		}
	}
	if err := loseReplicas(ctx, s, groups, at); err != nil {
		return err
	}
	return attempt(ctx, "remove the disk", func() (bool, error) {
		kv, err := s.Get(ctx, NodeKey(n.ID))
		if err != nil || !kv.Exists() {
			return err == nil, err
		}
		now, err := DecodeNode(kv)
		if err != nil {
			return false, err
		}
		now.Disks = slices.DeleteFunc(now.Disks, func(d DiskMeta) bool { return d.ID == id })
		r, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(kv)},
			Then: []Op{Put(kv.Key, EncodeNode(now), 0), Delete(Storage{Node: n.ID, Disk: id}.key())}})
		return r.Succeeded, err
	})
}

// loseReplicas marks the members on the storage as lost, and forgets the replicas there that only await deletion.
func loseReplicas(ctx context.Context, s Store, groups []GroupMeta, at Storages) error {
	for _, g := range groups {
		for _, r := range slices.Concat(g.Removed, g.Replicas) {
			if !at.holds(r) {
				continue
			}
			forget := ForgetReplica
			if !g.Ended && slices.Contains(g.Replicas, r) {
				forget = MarkReplicaLost
			}
			if err := forget(ctx, s, g.ID, r.Replica, r.Disk); err != nil && block.KindOf(err) != block.NotFound {
				return err
			}
		}
	}
	return nil
}

// unusedDisk returns the node of a disk, whether the disk has failed, and all groups, including those that have
// ended. It fails with Busy if the disk is in use.
func unusedDisk(ctx context.Context, s Store,
	id block.DiskID) (n NodeMeta, failed bool, groups []GroupMeta, err error) {
	if n, err = FindStorage(ctx, s, 0, id); err != nil {
		return n, false, nil, err
	}
	live, err := s.Get(ctx, LiveKey(n.ID))
	if err != nil {
		return n, false, nil, err
	}
	d := n.Disks[slices.IndexFunc(n.Disks, func(d DiskMeta) bool { return d.ID == id })]
	if live.Exists() && !d.Failed && !d.Absent {
		return n, false, nil, block.Errorf(block.Busy,
			"disk %s is in use: empty it with `firn disk drain %s`, and start node %d without it", id, id, n.ID)
	}
	groups, err = list(ctx, s, GroupsPrefix, DecodeGroup)
	return n, d.Failed, groups, err
}

// DiskLoss says what the removal of a disk, or of whole nodes, costs.
type DiskLoss struct {
	// Lost lists the volumes that have no majority without the disk.
	Lost []VolumeMeta
	// AtRisk lists the other volumes that have none without the disk and the nodes in Down.
	AtRisk []VolumeMeta
	Down   []block.NodeID
}

// PlanDiskRemoval returns what RemoveDisk with force would cost. It changes nothing.
func PlanDiskRemoval(ctx context.Context, s Store, id block.DiskID) (DiskLoss, error) {
	n, failed, groups, err := unusedDisk(ctx, s, id)
	if err != nil {
		return DiskLoss{}, err
	}
	return lossWithout(ctx, s, groups, Storages{{n.ID, id}}, failed)
}

// lossWithout finds the volumes that need a disk for a majority. Nodes that are down may never return, so their
// replicas do not count, unless the disk has failed and is of no use anyway.
func lossWithout(ctx context.Context, s Store, groups []GroupMeta, at Storages,
	failed bool) (loss DiskLoss, err error) {
	if loss.Lost, err = dependents(ctx, s, groups, at.holds, nil); err != nil || failed {
		return loss, err
	}
	if loss.Down, err = downPeers(ctx, s, groups, at); err != nil || len(loss.Down) == 0 {
		return loss, err
	}
	loss.AtRisk, err = dependents(ctx, s, groups, at.holds, loss.Down)
	lost := map[block.VolumeID]bool{}
	for _, v := range loss.Lost {
		lost[v.ID] = true
	}
	loss.AtRisk = slices.DeleteFunc(loss.AtRisk, func(v VolumeMeta) bool { return lost[v.ID] })
	return loss, err
}

// Refusal returns an error of kind Busy that names the volumes, or nil if there are none. what names the disk or
// the machine that would go.
func (l DiskLoss) Refusal(what string) error {
	switch {
	case len(l.Lost) > 0:
		return block.Errorf(block.Busy,
			"without %s, data of these volumes is lost for good: %s. Bring it back. Only if it will never return, give up their data with --force",
			what, someNames(l.Lost))
	case len(l.AtRisk) > 0:
		return block.Errorf(block.Busy,
			"without %s, these volumes depend on nodes that are down (%s): %s. Bring it or those nodes back. With --force, their data is lost for good unless those nodes return",
			what, joinIDs(l.Down), someNames(l.AtRisk))
	}
	return nil
}

func joinIDs(ids []block.NodeID) string {
	var texts []string
	for _, id := range ids {
		texts = append(texts, strconv.FormatUint(uint64(id), 10))
	}
	return strings.Join(texts, ", ")
}

func nameNodes(ids []block.NodeID) string {
	if len(ids) == 1 {
		return "node " + joinIDs(ids)
	}
	return "nodes " + joinIDs(ids)
}

// downPeers returns the other nodes that are down and share a group with the storage, by ascending id.
func downPeers(ctx context.Context, s Store, groups []GroupMeta, at Storages) (down []block.NodeID, err error) {
	peers := map[block.NodeID]bool{}
	for _, g := range groups {
		if g.Ended || !slices.ContainsFunc(g.Replicas, at.holds) {
			continue
		}
		for _, r := range g.Replicas {
			if !slices.Contains(at.nodes(), r.Node) && !r.Dead() && !r.Joining {
				peers[r.Node] = true
			}
		}
	}
	for _, id := range slices.Sorted(maps.Keys(peers)) {
		live, err := s.Get(ctx, LiveKey(id))
		if err != nil {
			return nil, err
		}
		if !live.Exists() {
			down = append(down, id)
		}
	}
	return down, nil
}

// maxNamedVolumes bounds the volumes that an error names.
const maxNamedVolumes = 5

// dependents returns the volumes in which a group would lose its majority if certain replicas
// were lost. The callback gone returns true for those replicas. Replicas on the nodes in down do not count
// for a majority.
func dependents(ctx context.Context, s Store, groups []GroupMeta, gone func(ReplicaMeta) bool,
	down []block.NodeID) ([]VolumeMeta, error) {
	nodes, err := ListNodes(ctx, s)
	if err != nil {
		return nil, err
	}
	out := map[block.DiskID]bool{}
	for _, n := range nodes {
		for _, d := range n.Disks {
			out[d.ID] = d.Failed || d.Absent // their replicas may not be replaced yet
		}
	}
	needs := map[block.GroupID]bool{}
	for _, g := range groups {
		_, members := g.Well()
		others, here := 0, false
		for _, r := range g.Replicas {
			if r.Dead() || r.Joining {
				continue
			}
			if here = here || gone(r); r.Created && !gone(r) && !out[r.Disk] && !slices.Contains(down, r.Node) {
				others++
			}
		}
		needs[g.ID] = !g.Ended && here && 2*others <= members
	}
	volumes, err := ListVolumes(ctx, s)
	return VolumesIn(volumes, needs), err
}

// VolumesIn returns those of the volumes that read from one of the groups, except those that are being deleted.
func VolumesIn(volumes []VolumeMeta, groups map[block.GroupID]bool) []VolumeMeta {
	hit := map[block.VolumeID]bool{}
	for _, v := range volumes {
		hit[v.ID] = slices.ContainsFunc(v.Groups(), func(g block.GroupID) bool { return groups[g] })
	}
	for range MaxAncestors { // a clone loses what it reads from its ancestors
		for _, v := range volumes {
			hit[v.ID] = hit[v.ID] || v.Parent != nil && hit[v.Parent.Volume]
		}
	}
	return slices.DeleteFunc(slices.Clone(volumes),
		func(v VolumeMeta) bool { return v.State == Deleting || !hit[v.ID] })
}

// someNames names the first few volumes, for an error.
func someNames(volumes []VolumeMeta) string {
	var names []string
	for _, v := range volumes[:min(len(volumes), maxNamedVolumes)] {
		names = append(names, v.Name)
	}
	if len(volumes) > maxNamedVolumes {
		names = append(names, "...")
	}
	return strings.Join(names, ", ")
}
