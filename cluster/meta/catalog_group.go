package meta

import (
	"context"
	"slices"

	"firn.io/firn/internal/block"
)

// ReplaceReplica orders a new replica at the given place to replace an old one. The new replica gets an
// id that the group has never assigned (C1). conf is the ConfVersion on which the order is based (C2).
// If the members have changed since, or a replacement is already under way, ReplaceReplica changes
// nothing and returns no error.
//
// The node at that place then creates the replica. After that the group's leader makes it a member
// and calls EndReplacement.
func ReplaceReplica(ctx context.Context, s Store, g Guard, id block.GroupID, conf uint64, old block.ReplicaID,
	at ReplicaLocation) error {
	return writeReplicaTasks(ctx, s, g, id, conf, []ReplicaLocation{at},
		func(gm *GroupMeta) bool { return gm.leave(old, false) })
}

// BalanceReplica is like ReplaceReplica, but nothing is wrong with the old replica (see
// ReplicaMeta.Balance). All nodes must know feature.Balance.
func BalanceReplica(ctx context.Context, s Store, g Guard, id block.GroupID, conf uint64, old block.ReplicaID,
	at ReplicaLocation) error {
	return writeReplicaTasks(ctx, s, g, id, conf, []ReplicaLocation{at},
		func(gm *GroupMeta) bool { return gm.leave(old, true) })
}

// leave marks a replica as Leaving. It returns false if the group does not have it.
func (g *GroupMeta) leave(old block.ReplicaID, balance bool) bool {
	i := slices.IndexFunc(g.Replicas, func(r ReplicaMeta) bool { return r.Replica == old })
	if i >= 0 {
		g.Replicas[i].Leaving, g.Replicas[i].Balance = true, balance
	}
	return i >= 0
}

// AddReplicas orders more replicas, one at each place, for a group that has lost none. Otherwise it is
// like ReplaceReplica.
func AddReplicas(ctx context.Context, s Store, g Guard, id block.GroupID, conf uint64, at []ReplicaLocation) error {
	return writeReplicaTasks(ctx, s, g, id, conf, at, func(*GroupMeta) bool { return true })
}

// writeReplicaTasks writes an order for one new replica at each of the given places. The callback leave
// marks the members that are to be replaced. If it returns false, nothing is ordered.
func writeReplicaTasks(ctx context.Context, s Store, g Guard, id block.GroupID, conf uint64, at []ReplicaLocation,
	leave func(*GroupMeta) bool) error {
	return attempt(ctx, "order a replica", func() (bool, error) {
		gm, kv, err := readGroup(ctx, s, id)
		if err != nil {
			return false, err
		}
		if gm.ConfVersion != conf || gm.Joining() || gm.Ended || !leave(&gm) {
			return true, nil
		}
		gm.Born, gm.Surplus = gm.BirthMembers(), nil
		for _, r := range gm.Replicas {
			gm.LastReplica = max(gm.LastReplica, r.Replica)
		}
		for _, p := range at {
			gm.LastReplica++
			gm.Replicas = append(gm.Replicas, ReplicaMeta{Node: p.Node, Disk: p.Disk, Replica: gm.LastReplica,
				Joining: true})
		}
		done, _, err := guarded(ctx, s, "order a replica", g, Txn{
			If: append(g.Conds(), Unchanged(kv)), Then: []Op{Put(kv.Key, EncodeGroup(gm), 0)},
			Else: []Op{Read(ElectionKey)},
		})
		return done, err
	})
}

// AbandonReplacement cancels the order that added a new replica (the argument joining), because that replica
// was lost before it became a member. The group's leader drops the replica and calls EndReplacement. If this
// is not the current replacement, AbandonReplacement changes nothing and returns no error.
func AbandonReplacement(ctx context.Context, s Store, g Guard, id block.GroupID, joining block.ReplicaID) error {
	return attempt(ctx, "give a replacement up", func() (bool, error) {
		gm, kv, err := readGroup(ctx, s, id)
		if err != nil {
			return false, err
		}
		i := slices.IndexFunc(gm.Replicas, func(r ReplicaMeta) bool { return r.Joining && r.Replica == joining })
		if i < 0 || gm.Replicas[i].GivenUp {
			return true, nil
		}
		for j := range gm.Replicas {
			gm.Replicas[j].GivenUp = gm.Replicas[j].Joining
		}
		done, _, err := guarded(ctx, s, "give a replacement up", g, Txn{
			If: append(g.Conds(), Unchanged(kv)), Then: []Op{Put(kv.Key, EncodeGroup(gm), 0)},
			Else: []Op{Read(ElectionKey)},
		})
		return done, err
	})
}

// Membership lists the members of a group, according to the applied state of its leader. The group itself
// is authoritative. The catalog only holds a copy, which a restore can set back (S8).
type Membership struct {
	// Index is the Raft index of the entry that decided the members (C2).
	Index uint64
	// First is true if the members have not changed since the group was created.
	First bool
	// Last is the highest replica id that the group has assigned.
	Last block.ReplicaID
	// Members are the voters. Born are the members that the group began with.
	Members, Born []MemberMeta
	// Dropped are replicas that the group added and dropped again, if known.
	Dropped []MemberMeta
	Era     uint16
}

// version returns the matching GroupMeta.ConfVersion.
func (m *Membership) version() uint64 {
	if m.First {
		return 0
	}
	return m.Index
}

// apply replaces the members in gm, the catalog's record of the group, with now.Members. Any other replica that the
// catalog lists is no longer a member and never will be again, so its node is told to remove its data, unless
// a rescue has given that node up.
func (now *Membership) apply(gm *GroupMeta, rescued RescueMeta) {
	was := gm.Replicas
	gm.Replicas, gm.Surplus = nil, nil
	for _, m := range now.Members {
		row := ReplicaMeta{Node: m.Node, Disk: m.Disk, Replica: m.Replica, Created: true}
		if i := slices.IndexFunc(was, func(r ReplicaMeta) bool { return r.Member() == m }); i >= 0 {
			row = was[i]
			row.settle()
		}
		gm.Replicas = append(gm.Replicas, row)
	}
	gm.Removed = slices.DeleteFunc(gm.Removed,
		func(r ReplicaMeta) bool { return slices.Contains(now.Members, r.Member()) })
	remove := func(r ReplicaMeta) {
		known := func(o ReplicaMeta) bool { return o.Member() == r.Member() }
		if !slices.Contains(now.Members, r.Member()) && !slices.ContainsFunc(gm.Removed, known) {
			r.settle()
			gm.Removed = append(gm.Removed, r)
		}
		gm.LastReplica = max(gm.LastReplica, r.Replica)
	}
	for _, r := range was {
		remove(r)
	}
	for _, m := range now.Dropped {
		remove(ReplicaMeta{Node: m.Node, Disk: m.Disk, Replica: m.Replica, Created: true})
	}
	rescued.strike(gm)
	gm.Removed = gm.Removed[max(0, len(gm.Removed)-MaxRemoved):]
	gm.ConfVersion = now.version()
	gm.LastReplica = max(gm.LastReplica, now.Last)
	gm.Born = nil
	if !now.First {
		gm.Born = now.Born
	}
}

// EndReplacement records the outcome of the replacement that added a new replica (the argument
// joining). The group's leader calls it when the replacement can have no further effect. If the current
// order no longer includes that replica, EndReplacement changes nothing.
func EndReplacement(ctx context.Context, s Store, id block.GroupID, joining block.ReplicaID, now Membership) error {
	return attempt(ctx, "end a replacement", func() (bool, error) {
		gm, kv, err := readGroup(ctx, s, id)
		if err != nil {
			return false, err
		}
		if !slices.ContainsFunc(gm.Replicas, func(r ReplicaMeta) bool { return r.Joining && r.Replica == joining }) {
			return true, nil
		}
		if now.Index < gm.ConfVersion {
			return true, nil // reported by a former leader
		}
		rescued, err := GetRescue(ctx, s)
		if err != nil {
			return false, err
		}
		now.apply(&gm, rescued)
		res, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(kv)}, Then: []Op{Put(kv.Key, EncodeGroup(gm), 0)}})
		return res.Succeeded, err
	})
}

// Agrees reports whether the catalog's record g needs no correction, given the members that the group's
// leader reports. That is so if g matches or is newer, if a replacement in progress will update it, or if
// the group has ended.
func (g *GroupMeta) Agrees(now Membership) bool {
	switch {
	case g.Ended:
		return true // this replica will be removed, too
	case g.ConfVersion > now.version():
		return true // reported by a former leader
	case g.Joining() && (g.ConfVersion == now.version() || g.replacing()):
		return true // EndReplacement will complete it
	}
	return g.ConfVersion == now.version() && len(g.Replicas) == len(now.Members) &&
		!slices.ContainsFunc(g.Replicas, func(r ReplicaMeta) bool { return !slices.Contains(now.Members, r.Member()) })
}

// replacing reports whether a leader is carrying out the current replacement.
func (g *GroupMeta) replacing() bool {
	return slices.ContainsFunc(g.Replicas, func(r ReplicaMeta) bool { return r.Joining && (r.Created || r.GivenUp) })
}

// ReconcileGroup corrects the catalog after a restore from a backup: it adds a missing group, or
// updates older members to those that the group's leader reports (S8). It also raises the counter
// of group ids. If the catalog already agrees, it changes nothing and returns no error.
func ReconcileGroup(ctx context.Context, s Store, id block.GroupID, now Membership) error {
	return attempt(ctx, "reconcile a group", func() (bool, error) {
		gm, kv, err := readGroup(ctx, s, id)
		t := Txn{If: []Cond{Unchanged(kv)}}
		switch {
		case err == nil && gm.Agrees(now):
			return true, nil
		case err != nil && block.KindOf(err) == block.NotFound:
			gm, t.If = GroupMeta{ID: id, Era: now.Era}, []Cond{Absent(GroupKey(id))}
			counter, err := s.Get(ctx, GroupCounterKey)
			if err != nil {
				return false, err
			}
			highest, err := DecodeCounter(counter)
			if err != nil {
				return false, err
			}
			if uint64(id) > highest {
				t.If = append(t.If, Unchanged(counter))
				t.Then = append(t.Then, Put(GroupCounterKey, encodeCounter(uint64(id)), 0))
			}
		case err != nil:
			return false, err
		}
		rescued, err := GetRescue(ctx, s)
		if err != nil {
			return false, err
		}
		now.apply(&gm, rescued)
		t.Then = append(t.Then, Put(GroupKey(id), EncodeGroup(gm), 0))
		res, err := s.Txn(ctx, t)
		return res.Succeeded, err
	})
}

// ForgetReplica records that a replica has no data left on its disk. It applies to a replica that was
// removed from its group, or whose group has ended. The replica's node calls ForgetReplica. Repeating
// the call is not an error.
func ForgetReplica(ctx context.Context, s Store, id block.GroupID, r block.ReplicaID, disk block.DiskID) error {
	return attempt(ctx, "forget a removed replica", func() (bool, error) {
		gm, kv, err := readGroup(ctx, s, id)
		if err != nil {
			return false, err
		}
		if !gm.drop(r, disk) {
			return true, nil
		}
		change := Put(kv.Key, EncodeGroup(gm), 0)
		if len(gm.Replicas) == 0 {
			change = Delete(kv.Key)
		}
		res, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(kv)}, Then: []Op{change}})
		return res.Succeeded, err
	})
}

func readGroup(ctx context.Context, s Store, id block.GroupID) (GroupMeta, KV, error) {
	kv, err := s.Get(ctx, GroupKey(id))
	if err != nil {
		return GroupMeta{}, kv, err
	}
	if !kv.Exists() {
		return GroupMeta{}, kv, block.Errorf(block.NotFound, "there is no group %d", id)
	}
	gm, err := DecodeGroup(kv)
	return gm, kv, err
}
