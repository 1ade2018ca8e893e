package meta

import (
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
	n, err := FindStorage(ctx, s, 0, id)
	if err != nil {
		return err
	}
	live, err := s.Get(ctx, LiveKey(n.ID))
	if err != nil {
		return err
	}
	i := slices.IndexFunc(n.Disks, func(d DiskMeta) bool { return d.ID == id })
	if d := n.Disks[i]; live.Exists() && !d.Failed && !d.Absent {
		return block.Errorf(block.Busy,
			"disk %s is in use: empty it with `firn disk drain %s`, and start node %d without it", id, id, n.ID)
	}
	groups, err := list(ctx, s, GroupsPrefix, DecodeGroup) // includes groups that have ended
	if err != nil {
		return err
	}
	if !force {
		if err := checkRemoval(ctx, s, groups, Storage{n.ID, id}, n.Disks[i].Failed); err != nil {
			return err
		}
	}
	for _, g := range groups {
		for _, r := range slices.Concat(g.Removed, g.Replicas) {
			if r.Disk != id {
				continue
			}
			forget := ForgetReplica
			if !g.Ended && slices.Contains(g.Replicas, r) {
				forget = MarkReplicaLost
			}
			if err := forget(ctx, s, g.ID, r.Replica, id); err != nil && block.KindOf(err) != block.NotFound {
				return err
			}
		}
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

// checkRemoval returns an error of kind Busy if volumes need a disk for a majority. Nodes that are down may never
// return, so their replicas do not count, unless the disk has failed and is of no use anyway.
func checkRemoval(ctx context.Context, s Store, groups []GroupMeta, at Storage, failed bool) error {
	names, err := dependents(ctx, s, groups, at.holds, nil)
	if err == nil && names != "" {
		return block.Errorf(block.Busy,
			"without disk %s, data of these volumes is lost for good: %s. Bring it back, or remove it with --force",
			at.Disk, names)
	}
	if err != nil || failed {
		return err
	}
	down, err := downPeers(ctx, s, groups, at)
	if err != nil || len(down) == 0 {
		return err
	}
	if names, err = dependents(ctx, s, groups, at.holds, down); err != nil || names == "" {
		return err
	}
	var ids []string
	for _, id := range down {
		ids = append(ids, strconv.FormatUint(uint64(id), 10))
	}
	return block.Errorf(block.Busy,
		"without disk %s, these volumes depend on nodes that are down (%s): %s. Bring the disk or those nodes back, or remove it with --force",
		at.Disk, strings.Join(ids, ", "), names)
}

// downPeers returns the other nodes that are down and share a group with a disk, by ascending id.
func downPeers(ctx context.Context, s Store, groups []GroupMeta, at Storage) (down []block.NodeID, err error) {
	peers := map[block.NodeID]bool{}
	for _, g := range groups {
		if g.Ended || !slices.ContainsFunc(g.Replicas, at.holds) {
			continue
		}
		for _, r := range g.Replicas {
			if r.Node != at.Node && !r.Dead() && !r.Joining {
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

// dependents returns the names of the volumes in which a group would lose its majority if certain replicas
// were lost. The callback gone returns true for those replicas. Replicas on the nodes in down do not count
// for a majority.
func dependents(ctx context.Context, s Store, groups []GroupMeta, gone func(ReplicaMeta) bool,
	down []block.NodeID) (string, error) {
	nodes, err := ListNodes(ctx, s)
	if err != nil {
		return "", err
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
			if here = here || gone(r); !gone(r) && !out[r.Disk] && !slices.Contains(down, r.Node) {
				others++
			}
		}
		needs[g.ID] = !g.Ended && here && 2*others <= members
	}
	volumes, err := ListVolumes(ctx, s)
	if err != nil {
		return "", err
	}
	var names []string
	for _, v := range volumes {
		if v.State != Deleting && slices.ContainsFunc(v.Groups(), func(g block.GroupID) bool { return needs[g] }) {
			names = append(names, v.Name)
		}
	}
	if len(names) > maxNamedVolumes {
		names = append(names[:maxNamedVolumes], "...")
	}
	return strings.Join(names, ", "), nil
}
