package meta

import (
	"context"
	"slices"

	"firn.io/firn/internal/block"
)

// PlanAbandon returns what AbandonNodes would cost, and changes nothing. It fails with Busy if a node is running.
func PlanAbandon(ctx context.Context, s Store, ids []block.NodeID) (DiskLoss, error) {
	live, err := ListLive(ctx, s)
	if err != nil {
		return DiskLoss{}, err
	}
	for _, id := range ids {
		if _, alive := live[id]; alive {
			return DiskLoss{}, block.Errorf(block.Busy, "node %d is running: drain it, or stop it and wait %v",
				id, NodeTTL)
		}
	}
	groups, err := ListGroups(ctx, s)
	if err != nil {
		return DiskLoss{}, err
	}
	return lossWithout(ctx, s, groups, WholeNodes(ids), false)
}

// AbandonNodes makes the cluster forget stopped nodes with all their disks, even if their replicas have no other
// place yet. These stay in their groups as lost members, until the coordinator finds a node for new ones. If
// volumes would lose data, or might because other nodes are down, the error has kind Busy and names them, unless
// force is set. Unknown nodes are no error, so an interrupted call can be repeated.
func AbandonNodes(ctx context.Context, s Store, ids []block.NodeID, force bool) error {
	loss, err := PlanAbandon(ctx, s, ids)
	if err == nil && !force {
		err = loss.Refusal(nameNodes(ids))
	}
	if err != nil {
		return err
	}
	groups, err := list(ctx, s, GroupsPrefix, DecodeGroup) // includes groups that have ended
	if err != nil {
		return err
	}
	if err := loseReplicas(ctx, s, groups, WholeNodes(ids)); err != nil {
		return err
	}
	for _, id := range ids {
		if err := deleteNode(ctx, s, id); err != nil {
			return err
		}
	}
	return nil
}

// awaitsNode reports whether a working group of that size has a member on a node that was abandoned. The cluster is
// then between the loss of a node and its replacement, and new volumes can share such groups.
func awaitsNode(ctx context.Context, s Store, nodes []NodeMeta, replicas int) (bool, error) {
	if len(nodes) >= replicas || 2*len(nodes) <= replicas {
		return false, nil
	}
	groups, err := ListGroups(ctx, s)
	return slices.ContainsFunc(groups, func(g GroupMeta) bool {
		well, members := g.Well()
		return members == replicas && well < members && 2*well > members
	}), err
}
