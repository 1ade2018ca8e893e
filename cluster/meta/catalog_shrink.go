package meta

import (
	"context"
	"slices"

	"firn.io/firn/internal/block"
)

// A group loses members only by an operator's order, GroupMeta.Surplus. That the volumes of a group ask for fewer
// replicas than it has is no reason: a restored etcd may lack a volume, or the setting that asked for more (O1).
//
// The group's leader carries the order out, and reports the new members (ReconcileGroup). Any other order or
// change of members cancels it.

// ShrinkGroup orders the removal of members without a replacement. conf is the ConfVersion on which the order is
// based (C2). If the members have changed since, or are changing, ShrinkGroup changes nothing and returns no
// error. It replaces an earlier order. All nodes must know feature.FewerReplicas.
func ShrinkGroup(ctx context.Context, s Store, id block.GroupID, conf uint64, surplus []block.ReplicaID) error {
	return changeSurplus(ctx, s, id, conf, func(gm *GroupMeta) bool {
		if gm.Joining() || gm.Ended || slices.Equal(gm.Surplus, surplus) {
			return false
		}
		gm.Surplus = surplus
		return true
	})
}

// CancelShrink withdraws the order of ShrinkGroup. The group's leader calls it when it must not carry it out.
func CancelShrink(ctx context.Context, s Store, id block.GroupID, conf uint64) error {
	return changeSurplus(ctx, s, id, conf, func(gm *GroupMeta) bool {
		ordered := len(gm.Surplus) > 0
		gm.Surplus = nil
		return ordered
	})
}

func changeSurplus(ctx context.Context, s Store, id block.GroupID, conf uint64, change func(*GroupMeta) bool) error {
	return attempt(ctx, "change the order for fewer replicas", func() (bool, error) {
		gm, kv, err := readGroup(ctx, s, id)
		if err != nil || gm.ConfVersion != conf || !change(&gm) {
			return err == nil, err
		}
		r, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(kv)}, Then: []Op{Put(kv.Key, EncodeGroup(gm), 0)}})
		return r.Succeeded, err
	})
}

// Members returns the number of replicas that vote, or did before they died.
func (g *GroupMeta) Members() int {
	_, members := g.Well()
	return members
}

// Growing reports whether replicas are being added that replace none.
func (g *GroupMeta) Growing() bool {
	return g.Joining() && !slices.ContainsFunc(g.Replicas, func(r ReplicaMeta) bool { return r.Leaving })
}

// Demands returns, for each of the volumes, the volume that asks for the most replicas of its data: the volume
// itself, or a clone that reads through it. Volumes in the trash count like any other.
func Demands(all []VolumeMeta) map[block.VolumeID]*VolumeMeta {
	byID, out := map[block.VolumeID]*VolumeMeta{}, map[block.VolumeID]*VolumeMeta{}
	for i := range all {
		byID[all[i].ID], out[all[i].ID] = &all[i], &all[i]
	}
	for i := range all {
		clone := &all[i]
		if clone.State == Deleting {
			continue
		}
		for v, depth := clone, 0; v.Parent != nil && depth < MaxAncestors; depth++ {
			if v = byID[v.Parent.Volume]; v == nil {
				break
			}
			if out[v.ID].Replicas < clone.Replicas {
				out[v.ID] = clone
			}
		}
	}
	return out
}
