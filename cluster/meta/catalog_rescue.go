package meta

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
)

const (
	// RescueKey holds RescueMeta.
	RescueKey = CountersPrefix + "rescue"
	// rescuingKey holds RescueProgress while a rescue is unfinished.
	rescuingKey = Root + "rescuing"
)

// ErrGivenUp is the cause of the error with which a node or gateway stops that a rescue has left behind.
var ErrGivenUp = errors.New("see docs/reference/rescue.md")

// RescueMeta is the outcome of all rescues of a cluster (C6). It only grows. Nodes keep a copy on their disks.
type RescueMeta struct {
	V   int       `json:"v"`
	Era block.Era `json:"era"`
	// Nodes were given up, and are refused for good. They are sorted.
	Nodes []block.NodeID `json:"nodes"`
}

// GaveUp reports whether a node was given up.
func (r RescueMeta) GaveUp(id block.NodeID) bool { return slices.Contains(r.Nodes, id) }

// CheckNode returns an error of kind Denied if a node was given up.
func (r RescueMeta) CheckNode(id block.NodeID) error {
	if !r.GaveUp(id) {
		return nil
	}
	return block.Wrap(block.Denied, ErrGivenUp,
		"node %d was given up by `firn rescue`, and the cluster has gone on without it; its data is kept. To join anew, start it with an --id that was never used, empty disks, and the --etcd of the rescued cluster", id)
}

// Merge returns all that r and o know, and whether that is more than r does.
func (r RescueMeta) Merge(o RescueMeta) (_ RescueMeta, grown bool) {
	all := RescueMeta{V: Format, Era: max(r.Era, o.Era), Nodes: slices.Concat(r.Nodes, o.Nodes)}
	slices.Sort(all.Nodes)
	all.Nodes = slices.Compact(all.Nodes)
	return all, all.Era > r.Era || len(all.Nodes) > len(r.Nodes)
}

// EncodeRescue returns the stored form of r.
func EncodeRescue(r RescueMeta) []byte { r.V = Format; return encode(r) }

// DecodeRescue is the inverse of EncodeRescue. An empty value means that there was no rescue.
func DecodeRescue(value []byte) (r RescueMeta, err error) {
	if len(value) > 0 {
		err = decode(KV{Key: RescueKey, Value: value}, &r, &r.V)
	}
	return r, err
}

// GetRescue returns the cluster's era, and the nodes that it has given up.
func GetRescue(ctx context.Context, s Store) (RescueMeta, error) {
	kv, err := s.Get(ctx, RescueKey)
	if err != nil {
		return RescueMeta{}, err
	}
	return DecodeRescue(kv.Value)
}

// RescueProgress lets a rescue go on after an interruption.
type RescueProgress struct {
	// V is 0 if no rescue is unfinished.
	V int `json:"v"`
	// Forced lists the groups whose members were changed by force, or are about to be.
	Forced []block.GroupID `json:"forced"`
}

// GetRescueProgress returns the progress of the unfinished rescue.
func GetRescueProgress(ctx context.Context, s Store) (RescueProgress, error) {
	p, _, err := readRescueProgress(ctx, s)
	return p, err
}

func readRescueProgress(ctx context.Context, s Store) (p RescueProgress, kv KV, err error) {
	if kv, err = s.Get(ctx, rescuingKey); err == nil && kv.Exists() {
		err = decode(kv, &p, &p.V)
	}
	return p, kv, err
}

// RecordRescue adds r to the cluster's record and forced to the progress, in one transaction. The rescue is then
// unfinished until FinishRescue.
func RecordRescue(ctx context.Context, s Store, r RescueMeta, forced []block.GroupID) error {
	return attempt(ctx, "record the rescue", func() (bool, error) {
		p, kv, err := readRescueProgress(ctx, s)
		if err != nil {
			return false, err
		}
		all := slices.Concat(p.Forced, forced)
		slices.Sort(all)
		value := encode(RescueProgress{V: Format, Forced: slices.Compact(all)})
		return r.mergeInto(ctx, s, Txn{If: []Cond{Unchanged(kv)}, Then: []Op{Put(kv.Key, value, 0)}})
	})
}

// mergeInto runs t, extended so that it adds r to the cluster's record.
func (r RescueMeta) mergeInto(ctx context.Context, s Store, t Txn) (done bool, err error) {
	kv, err := s.Get(ctx, RescueKey)
	if err != nil {
		return false, err
	}
	was, err := DecodeRescue(kv.Value)
	if err != nil {
		return false, err
	}
	all, _ := was.Merge(r)
	t.If, t.Then = append(t.If, Unchanged(kv)), append(t.Then, Put(RescueKey, EncodeRescue(all), 0))
	res, err := s.Txn(ctx, t)
	return res.Succeeded, err
}

// FinishRescue records that nothing is left to do.
func FinishRescue(ctx context.Context, s Store) error {
	_, err := s.Txn(ctx, Txn{Then: []Op{Delete(rescuingKey)}})
	return err
}

// ReconcileRescue corrects a catalog that was restored from before a rescue (S8). The record comes last, since its
// absence is what makes nodes try again.
func ReconcileRescue(ctx context.Context, s Store, r RescueMeta) error {
	if err := ForgetGivenUp(ctx, s, r); err != nil {
		return err
	}
	return attempt(ctx, "record the rescue", func() (bool, error) { return r.mergeInto(ctx, s, Txn{}) })
}

// ForgetGivenUp removes the nodes that were given up from the catalog, and has their replicas replaced.
func ForgetGivenUp(ctx context.Context, s Store, r RescueMeta) error {
	groups, err := list(ctx, s, GroupsPrefix, DecodeGroup)
	if err != nil {
		return err
	}
	for _, g := range groups {
		if !r.strike(&g) {
			continue
		}
		err := attempt(ctx, "give up replicas", func() (bool, error) {
			gm, kv, err := readGroup(ctx, s, g.ID)
			if err != nil || !r.strike(&gm) {
				return true, err
			}
			change := Put(kv.Key, EncodeGroup(gm), 0)
			if len(gm.Replicas) == 0 {
				change = Delete(kv.Key)
			}
			res, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(kv)}, Then: []Op{change}})
			return res.Succeeded, err
		})
		if err != nil && !errors.Is(err, block.NotFound) {
			return err
		}
	}
	for _, id := range r.Nodes {
		ops := []Op{Delete(NodeKey(id)), Delete(LiveKey(id)), Delete(Storage{Node: id}.key())}
		if _, err := s.Txn(ctx, Txn{Then: ops}); err != nil {
			return err
		}
	}
	return nil
}

// strike marks the replicas on given-up nodes as lost, and withdraws all orders to delete their data. It reports
// whether g has changed.
//
// If a minority survives, the members are left for the group's leader to correct. The group would otherwise count as
// Leaderless, and be deleted if a restored catalog lacks its volumes.
func (r RescueMeta) strike(g *GroupMeta) bool {
	gone := func(m ReplicaMeta) bool { return r.GaveUp(m.Node) }
	had, left := len(g.Removed)+len(g.Replicas), 0
	if g.Removed = slices.DeleteFunc(g.Removed, gone); g.Ended {
		g.Replicas = slices.DeleteFunc(g.Replicas, gone)
	}
	changed := len(g.Removed)+len(g.Replicas) < had
	for _, m := range g.Replicas {
		if !gone(m) && !m.Lost {
			left++
		}
	}
	for i, m := range g.Replicas {
		if gone(m) && !m.Lost && (m.Joining || left == 0 || 2*left > g.Members()) {
			g.Replicas[i].Lost, changed = true, true
		}
	}
	return changed
}

// enterEra ends the volume's attachment, and shuts out the devices that have used it (F9). They may remember writes
// that are lost. So may an unfinished revert, which starts over.
func (v *VolumeMeta) enterEra(era block.Era) {
	v.hold(OwnerMeta{})
	v.Epoch, v.Forced = era.FirstEpoch(), true
	v.Admission = Admission{Since: v.Epoch}
	if v.Revert != nil {
		v.Revert.DoneBytes, v.Revert.TrimmedBytes = 0, 0
	}
}

// RescueVolume cuts off all users of a volume that a rescue may set back. It acts once in an era. The new epoch
// hides from ReconcileVolume that an old catalog has missed an attachment. So the caller says what the survivors know:
// the last epoch, and whether the volume was closed.
func RescueVolume(ctx context.Context, s Store, id block.VolumeID, era block.Era, last block.Epoch, closed bool) error {
	return attempt(ctx, "cut off the volume's clients", func() (bool, error) {
		v, kv, err := readVolume(ctx, s, id)
		if err != nil || v.Epoch.Era() >= era {
			return true, err
		}
		t, err := (&VolumeRecord{Epoch: last}).correct(ctx, s, &v, kv)
		if err != nil {
			return false, err
		}
		v.Closed = v.Closed || closed && last > v.Epoch
		v.enterEra(era)
		t.Then = append(t.Then, Delete(OwnerKey(id)), Put(kv.Key, EncodeVolume(v), 0))
		r, err := s.Txn(ctx, t)
		return r.Succeeded, err
	})
}

// IncompleteName returns the name that a snapshot gets if a rescue has lost some of its writes.
func (s *Snapshot) IncompleteName() string {
	prefix := fmt.Sprintf("incomplete-%d-", s.Generation)
	name := prefix + strings.TrimPrefix(s.Name, prefix)
	return strings.TrimRight(name[:min(len(name), MaxVolumeName)], "-_.")
}

// MarkSnapshotIncomplete renames a snapshot, so that neither a user nor the next backup relies on it.
func MarkSnapshotIncomplete(ctx context.Context, s Store, volume, id block.VolumeID) error {
	return changeSnapshot(ctx, s, nil, volume, id, func(one *Snapshot) bool {
		one.Name, one.Set, one.Due, one.Store = one.IncompleteName(), false, 0, ""
		return true
	})
}
