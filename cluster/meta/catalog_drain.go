package meta

import (
	"context"
	"slices"
	"strconv"
	"strings"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// Drains names the nodes and disks that are being drained: the coordinator moves their replicas away and
// gives them no new ones. Each drain has its own key. A flag in NodeMeta would be lost, because a node
// rewrites that value at each start.
type Drains struct {
	nodes map[block.NodeID]bool
	disks map[block.DiskID]bool
}

// Has reports whether a disk is being drained, alone or with its whole node.
func (d *Drains) Has(node block.NodeID, disk block.DiskID) bool {
	return d.nodes[node] || d.disks[disk]
}

// HasNode reports whether a whole node is being drained.
func (d *Drains) HasNode(node block.NodeID) bool { return d.nodes[node] }

// Change applies a change of a key below DrainsPrefix.
func (d *Drains) Change(kv KV) error {
	if kv.sum == damaged {
		return errDamaged(kv.Key, wrongSum)
	}
	name := strings.TrimPrefix(kv.Key, DrainsPrefix)
	if d.nodes == nil {
		d.nodes, d.disks = map[block.NodeID]bool{}, map[block.DiskID]bool{}
	}
	if n, err := strconv.ParseUint(name, 10, 31); err == nil {
		d.nodes[block.NodeID(n)] = kv.Exists()
		return nil
	}
	disk, err := block.ParseUUID(name)
	if err != nil {
		return block.Errorf(block.Corrupt, "key %q names neither a node nor a disk", kv.Key)
	}
	d.disks[disk] = kv.Exists()
	return nil
}

// ListDrains returns the nodes and disks that are being drained.
func ListDrains(ctx context.Context, s Store) (d Drains, err error) {
	kvs, _, err := s.List(ctx, DrainsPrefix)
	for _, kv := range kvs {
		if err == nil {
			err = d.Change(kv)
		}
	}
	return d, err
}

// Storage is a node or, unless Disk is zero, one of its disks.
type Storage struct {
	Node block.NodeID
	Disk block.DiskID
}

func (at Storage) key() string {
	if at.Disk.IsZero() {
		return DrainsPrefix + strconv.FormatUint(uint64(at.Node), 10)
	}
	return DrainsPrefix + at.Disk.String()
}

// Storages are nodes or disks that are drained or given up together.
type Storages []Storage

// WholeNodes returns the nodes with all their disks.
func WholeNodes(ids []block.NodeID) (out Storages) {
	for _, id := range ids {
		out = append(out, Storage{Node: id})
	}
	return out
}

// Has reports whether a disk is among them, alone or with its whole node.
func (all Storages) Has(node block.NodeID, disk block.DiskID) bool {
	return slices.Contains(all, Storage{Node: node}) || slices.Contains(all, Storage{node, disk})
}

func (all Storages) holds(r ReplicaMeta) bool { return all.Has(r.Node, r.Disk) }

func (all Storages) nodes() (ids []block.NodeID) {
	for _, at := range all {
		ids = append(ids, at.Node)
	}
	return ids
}

// SetDrain starts or cancels the drain of a node or a disk.
func SetDrain(ctx context.Context, s Store, at Storage, on bool) error {
	return SetDrains(ctx, s, Storages{at}, on)
}

// SetDrains starts or cancels several drains at once, so that no replica moves from one of them to another.
func SetDrains(ctx context.Context, s Store, all Storages, on bool) error {
	if on {
		return StartDrains(ctx, s, all, 0)
	}
	var t Txn
	for _, at := range all {
		t.Then = append(t.Then, Delete(at.key()))
	}
	_, err := s.Txn(ctx, t)
	return err
}

// DrainMeta says how a drain began, and serves only to show its progress. Older builds record nothing.
type DrainMeta struct {
	V        int   `json:"v"`
	Replicas int   `json:"replicas,omitempty"`
	Started  int64 `json:"started,omitempty"` // seconds since 1970, or 0 if unknown
}

// StartDrains starts several drains at once. One that is running keeps its record.
func StartDrains(ctx context.Context, s Store, all Storages, now int64) error {
	groups, err := ListGroups(ctx, s)
	if err != nil {
		return err
	}
	var t Txn
	for _, at := range all {
		d, err := GetDrain(ctx, s, at)
		if err != nil {
			return err
		}
		if d.Started == 0 {
			d = DrainMeta{V: Format, Replicas: at.Replicas(groups), Started: now}
		}
		t.Then = append(t.Then, Put(at.key(), encode(d), 0))
	}
	_, err = s.Txn(ctx, t)
	return err
}

// Replicas returns how many of the groups have a replica on the node or disk.
func (at Storage) Replicas(groups []GroupMeta) (n int) {
	for _, g := range groups {
		if slices.ContainsFunc(g.Replicas, Storages{at}.holds) {
			n++
		}
	}
	return n
}

// GetDrain returns the zero value if there is no drain.
func GetDrain(ctx context.Context, s Store, at Storage) (d DrainMeta, err error) {
	kv, err := s.Get(ctx, at.key())
	if err == nil && kv.Exists() {
		err = decode(kv, &d, &d.V)
	}
	return d, err
}

// PlanDrain returns how many replicas must leave some nodes or disks. It returns an error of kind
// Invalid, which says why, if the other nodes cannot take them.
func PlanDrain(ctx context.Context, s Store, all ...Storage) (replicas int, err error) {
	at := Storages(all)
	if err := Require(ctx, s, feature.MoveReplicas); err != nil {
		return 0, err
	}
	nodes, err := ListNodes(ctx, s)
	if err != nil {
		return 0, err
	}
	drains, err := ListDrains(ctx, s)
	if err != nil {
		return 0, err
	}
	nodes = slices.DeleteFunc(nodes, func(n NodeMeta) bool {
		return slices.Contains(at.nodes(), n.ID) || !slices.ContainsFunc(n.Disks,
			func(d DiskMeta) bool { return !d.Failed && !d.Absent && !drains.Has(n.ID, d.ID) })
	})
	groups, err := ListGroups(ctx, s)
	if err != nil {
		return 0, err
	}
	if err := checkSource(ctx, s, at, groups); err != nil {
		return 0, err
	}
	most := 0 // member count of the largest group whose replicas cannot move
	for _, g := range groups {
		if !slices.ContainsFunc(g.Replicas, at.holds) {
			continue
		}
		places := len(nodes)
		for _, r := range g.Replicas {
			if at.holds(r) {
				replicas++
			}
			if slices.ContainsFunc(nodes, func(n NodeMeta) bool { return n.ID == r.Node }) {
				places--
			}
			// Replicas of other drains need a destination, too. A Leaving replica already has one.
			if (at.holds(r) || drains.Has(r.Node, r.Disk)) && !r.Leaving {
				places--
			}
		}
		if places < 0 {
			_, members := g.Well()
			most = max(most, members)
		}
	}
	if most > 0 {
		return replicas, block.Errorf(block.Invalid,
			"volumes on %s need a node for each replica (replicas=%d), and too few others have a working disk (%d): add a node first",
			nameNodes(at.nodes()), most, len(nodes))
	}
	return replicas, nil
}

// checkSource checks that the replicas on a node or disk can be rebuilt elsewhere. It returns an error of
// kind Invalid if the node is down and some volumes have no majority without those replicas.
func checkSource(ctx context.Context, s Store, at Storages, groups []GroupMeta) error {
	live, err := ListLive(ctx, s)
	at = slices.DeleteFunc(slices.Clone(at), func(one Storage) bool { _, alive := live[one.Node]; return alive })
	if err != nil || len(at) == 0 {
		return err
	}
	lost, err := dependents(ctx, s, groups, at.holds, nil)
	if err != nil || len(lost) == 0 {
		return err
	}
	return block.Errorf(block.Invalid,
		"node %d is down, and these volumes have no majority without it: %s. Bring it back. Only if it will never return, give up their data with `firn disk rm ID --force` for each of its disks",
		at[0].Node, someNames(lost))
}

// FindStorage returns the node with that id or, if disk is not zero, the one that has the disk. It fails with
// NotFound if there is none.
func FindStorage(ctx context.Context, s Store, node block.NodeID, disk block.DiskID) (NodeMeta, error) {
	nodes, err := ListNodes(ctx, s)
	if err != nil {
		return NodeMeta{}, err
	}
	for _, n := range nodes {
		if disk.IsZero() && n.ID == node || !disk.IsZero() && slices.ContainsFunc(n.Disks,
			func(d DiskMeta) bool { return d.ID == disk }) {
			return n, nil
		}
	}
	if disk.IsZero() {
		return NodeMeta{}, block.Errorf(block.NotFound, "there is no node %d; `firn node ls` lists them", node)
	}
	return NodeMeta{}, block.Errorf(block.NotFound, "there is no disk %s; `firn status` lists them", disk)
}

// RemoveNode makes the cluster forget a stopped node that holds no member of any group. Kinds:
// NotFound, and Busy with the reason.
func RemoveNode(ctx context.Context, s Store, id block.NodeID) error {
	if _, err := FindStorage(ctx, s, id, block.DiskID{}); err != nil {
		return err
	}
	live, err := s.Get(ctx, LiveKey(id))
	if err != nil {
		return err
	}
	if live.Exists() {
		return block.Errorf(block.Busy, "node %d is running: empty it with `firn node drain %d`, stop it, and wait %v",
			id, id, NodeTTL)
	}
	if err := forgetNode(ctx, s, id); err != nil {
		return err
	}
	return deleteNode(ctx, s, id)
}

// deleteNode removes the keys of a node, unless it runs.
func deleteNode(ctx context.Context, s Store, id block.NodeID) error {
	return attempt(ctx, "remove the node", func() (bool, error) {
		r, err := s.Txn(ctx, Txn{If: []Cond{Absent(LiveKey(id))},
			Then: []Op{Delete(NodeKey(id)), Delete(Storage{Node: id}.key())}})
		if err == nil && !r.Succeeded {
			err = block.Errorf(block.Busy, "node %d has just started", id)
		}
		return r.Succeeded, err
	})
}

// forgetNode removes the replicas on a node from the catalog records of their groups. It returns
// an error of kind Busy if a group still needs one of these replicas.
func forgetNode(ctx context.Context, s Store, id block.NodeID) error {
	at := Storages{{Node: id}}
	groups, err := list(ctx, s, GroupsPrefix, DecodeGroup) // includes groups that have ended
	if err != nil {
		return err
	}
	counts, lost := 0, true
	for _, g := range groups {
		if i := slices.IndexFunc(g.Replicas, at.holds); i >= 0 && !g.Ended {
			counts, lost = counts+1, lost && g.Replicas[i].Lost
		}
	}
	if counts > 0 && lost {
		return block.Errorf(block.Busy,
			"the lost replicas of node %d are still listed: if their disks will never return, remove volumes that had no other copy, and try again in a few minutes; `firn status` shows repairs",
			id)
	}
	if counts > 0 {
		if err := checkSource(ctx, s, at, groups); err != nil {
			return block.Errorf(block.Busy, "%v", err)
		}
		return block.Errorf(block.Busy,
			"%d groups have replicas on node %d: `firn node drain %d` replaces them, also those of a node that will never return",
			counts, id, id)
	}
	return loseReplicas(ctx, s, groups, at)
}
