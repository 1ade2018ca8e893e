package meta

import (
	"context"
	"slices"

	"firn.io/firn/internal/block"
)

// A group that no volume uses ends in three steps, each one transaction:
//  1. The coordinator sets GroupMeta.Unused, and assigns no more volumes to the group.
//  2. The group's leader finds that the group holds no volume and no cold data, and sets
//     GroupMeta.Ended. The leader must check this, because a restored etcd may lack volumes that the
//     group still has (S8).
//  3. Each node removes its replica and then the replica's entry in GroupMeta.Replicas. The last node
//     removes the group's key.
//
// The key stays until then, so that a replica whose node or disk was offline learns that it is no longer needed.

// SetUnused records whether volumes use a group, as the coordinator sees it. An unused group ends at once
// if it has no replica left that could answer, or is Leaderless.
func SetUnused(ctx context.Context, s Store, g Guard, id block.GroupID, unused bool) error {
	return attempt(ctx, "mark an unused group", func() (bool, error) {
		gm, kv, err := readGroup(ctx, s, id)
		if err != nil {
			return false, err
		}
		was := gm.Unused
		if gm.Unused = 0; unused {
			gm.Unused = g.created
		}
		ends := unused && gm.Leaderless()
		if gm.Ended || !ends && (gm.Unused == was || unused && !gm.Settled()) {
			return true, nil
		}
		if well, _ := gm.Well(); ends || unused && well == 0 {
			gm.end()
			gm.Replicas = slices.DeleteFunc(gm.Replicas, func(r ReplicaMeta) bool { return r.Lost })
		}
		change := Put(kv.Key, EncodeGroup(gm), 0)
		if len(gm.Replicas) == 0 {
			change = Delete(kv.Key)
		}
		done, _, err := guarded(ctx, s, "mark an unused group", g, Txn{
			If: append(g.Conds(), Unchanged(kv)), Then: []Op{change},
			Else: []Op{Read(ElectionKey)},
		})
		return done, err
	})
}

// Settled reports whether no replica is being added or removed.
func (g *GroupMeta) Settled() bool { return !g.Joining() && len(g.Removed) == 0 }

// MajorityLost reports whether half of the members or more are no longer on their disks.
func (g *GroupMeta) MajorityLost() bool {
	members, lost := 0, 0
	for _, r := range g.Replicas {
		if !r.Joining {
			members++
			if r.Lost {
				lost++
			}
		}
	}
	return 2*lost >= members
}

// Leaderless reports whether the group can never have a leader again, because too many of its members are no
// longer on their disks. In a restored etcd, a group that ended after the backup looks like this.
func (g *GroupMeta) Leaderless() bool {
	members, left := 0, 0
	for _, r := range g.Replicas {
		if !r.Joining {
			members++
		}
		if !r.Lost { // a joining replica may have become a voter
			left++
		}
	}
	return 2*left <= members && len(g.Removed) == 0
}

// end marks a group as ended. It also saves the group's first members in Born, because nodes recognize the
// group by them and the entries of Replicas will now be removed one by one.
func (g *GroupMeta) end() { g.Ended, g.Born = true, g.BirthMembers() }

// EndGroup ends a group that was marked as unused. Its leader calls it once it is certain that the
// group holds nothing. If the coordinator that marked the group is no longer elected, EndGroup
// changes nothing and returns no error: its successor may have assigned a volume to the group.
func EndGroup(ctx context.Context, s Store, id block.GroupID, unused Revision) error {
	return attempt(ctx, "end an unused group", func() (bool, error) {
		elected, err := s.Get(ctx, ElectionKey)
		if err != nil {
			return false, err
		}
		gm, kv, err := readGroup(ctx, s, id)
		if err != nil {
			return false, err
		}
		if gm.Ended || gm.Unused != unused || unused == 0 || elected.Created != unused {
			return true, nil
		}
		gm.end()
		res, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(kv), CreatedAt(ElectionKey, unused)},
			Then: []Op{Put(kv.Key, EncodeGroup(gm), 0)}})
		return res.Succeeded, err
	})
}

// drop removes the entry of a replica that has no data left on its disk. It returns false if there is no
// such entry, or if the replica is still a member of a group that has not ended.
func (g *GroupMeta) drop(r block.ReplicaID, disk block.DiskID) bool {
	had := len(g.Removed) + len(g.Replicas)
	is := func(m ReplicaMeta) bool { return m.Replica == r && m.Disk == disk }
	g.Removed = slices.DeleteFunc(g.Removed, is)
	if g.Ended {
		g.Replicas = slices.DeleteFunc(g.Replicas, is)
	}
	return len(g.Removed)+len(g.Replicas) < had
}
