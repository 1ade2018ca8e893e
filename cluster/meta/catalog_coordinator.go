package meta

import (
	"context"

	"firn.io/firn/internal/block"
)

// Guard makes each of a coordinator's transactions check that the coordinator is still elected: that the election
// key still has the same creation revision and nonce. A transaction by a former coordinator changes nothing (C2).
type Guard struct {
	created Revision
	value   []byte
}

// Conds returns the guard's conditions for a transaction.
func (g Guard) Conds() []Cond {
	return []Cond{CreatedAt(ElectionKey, g.created), ValueIs(ElectionKey, g.value)}
}

// Term returns the number that identifies this coordinator in GroupMeta.Unused.
func (g Guard) Term() Revision { return g.created }

// errDeposed is the error of a guarded function once another coordinator is elected.
func errDeposed(what string) error {
	return block.Errorf(block.Fenced, "%s: this coordinator's time is over", what)
}

// Campaign tries to become the coordinator, under the lease. won is false while another candidate is elected.
// After an error, retry with the same nonce, so that Campaign recognizes a key that the failed call wrote.
// After a win, use a new nonce for the next campaign.
func Campaign(ctx context.Context, s Store, node block.NodeID, nonce uint64,
	lease LeaseID) (g Guard, won bool, err error) {
	value := encode(Leader{V: Format, Node: node, Nonce: nonce})
	r, err := leased(ctx, s, Txn{
		If:   []Cond{Absent(ElectionKey)},
		Then: []Op{Put(ElectionKey, value, lease), Read(ElectionKey)},
		Else: []Op{Read(ElectionKey)},
	})
	if err != nil {
		return Guard{}, false, err
	}
	kv := r.Read[0]
	if string(kv.Value) != string(value) || kv.Lease != lease {
		return Guard{}, false, nil
	}
	return Guard{created: kv.Created, value: value}, true, nil
}

// ReplicaLocation is where a replica of a new group is created.
type ReplicaLocation struct {
	Node block.NodeID
	Disk block.DiskID
}

// MaxNewGroups bounds the groups in one CreateGroups call.
const MaxNewGroups = MaxTxnOps - 8

// CreateGroups writes new groups, one for each list of places. Group ids come from the counter,
// replica ids start at 1. The nodes then create the replicas and acknowledge them. If CreateGroups
// fails with Unavailable, the groups may have been created anyway. List the groups before retrying, because
// another call would create additional ones.
func CreateGroups(ctx context.Context, s Store, g Guard, places [][]ReplicaLocation) ([]GroupMeta, error) {
	if len(places) > MaxNewGroups {
		return nil, block.Errorf(block.Internal, "%d new groups in one transaction, the limit is %d",
			len(places), MaxNewGroups)
	}
	var out []GroupMeta
	err := attempt(ctx, "create groups", func() (bool, error) {
		out = out[:0]
		counter, err := s.Get(ctx, GroupCounterKey)
		if err != nil {
			return false, err
		}
		last, err := DecodeCounter(counter)
		if err != nil {
			return false, err
		}
		t := Txn{
			If:   append(g.Conds(), Unchanged(counter)),
			Then: []Op{Put(GroupCounterKey, encodeCounter(last+uint64(len(places))), 0)},
			Else: []Op{Read(ElectionKey)},
		}
		for i, p := range places {
			gm := GroupMeta{V: Format, ID: block.GroupID(last + uint64(i) + 1), Era: 1}
			for j, at := range p {
				gm.Replicas = append(gm.Replicas, ReplicaMeta{Node: at.Node, Disk: at.Disk,
					Replica: block.ReplicaID(j + 1)})
			}
			out = append(out, gm)
			t.If = append(t.If, Absent(GroupKey(gm.ID)))
			t.Then = append(t.Then, Put(GroupKey(gm.ID), EncodeGroup(gm), 0))
		}
		done, _, err := guarded(ctx, s, "create groups", g, t)
		return done, err
	})
	return out, err
}

// guarded runs a coordinator's transaction. The only operation in t.Else must be a read of the election
// key. If the conditions fail, guarded uses that read to tell why: it returns an error of kind Fenced if
// the coordinator is no longer elected, and otherwise false without an error.
func guarded(ctx context.Context, s Store, what string, g Guard, t Txn) (done bool, at Revision, err error) {
	r, err := s.Txn(ctx, t)
	if err != nil || r.Succeeded {
		return err == nil, r.Revision, err
	}
	if kv := r.Read[0]; kv.Created != g.created || string(kv.Value) != string(g.value) {
		return false, 0, errDeposed(what)
	}
	return false, 0, nil
}

// ChangeVolume is the coordinator's compare-and-set of one volume. It calls change with the newest
// value. change may edit State, Waiting, Spans and Layout, or return false to leave the volume
// unchanged. ChangeVolume returns the resulting volume and its revision.
//
// The argument given lists the groups that the callback assigns to the volume, at most MaxGivenGroups. The error is
// NotFound if one of them has ended or is being removed, which the coordinator's view may not show yet.
func ChangeVolume(ctx context.Context, s Store, g Guard, id block.VolumeID, change func(*VolumeMeta) bool,
	given ...block.GroupID) (VolumeMeta, Revision, error) {
	var out VolumeMeta
	var at Revision
	err := attempt(ctx, "change the volume's layout", func() (bool, error) {
		v, kv, err := readVolume(ctx, s, id)
		if err != nil {
			return false, err
		}
		out, at = v, kv.Modified
		if !change(&v) {
			return true, nil
		}
		stay, err := g.groupsStay(ctx, s, given)
		if err != nil {
			return false, err
		}
		out = v
		var done bool
		done, at, err = guarded(ctx, s, "change the volume's layout", g, Txn{
			If: append(stay, Unchanged(kv)), Then: []Op{Put(kv.Key, EncodeVolume(v), 0)},
			Else: []Op{Read(ElectionKey)},
		})
		return done, err
	})
	return out, at, err
}

// MaxGivenGroups bounds the groups that a volume gets in one transaction.
const MaxGivenGroups = MaxTxnOps - 8

// groupsStay returns the guard's conditions, plus conditions that fail if one of the groups is marked as
// unused. Without the extra conditions, a group's leader could end the group before the coordinator sees
// that a volume uses it.
func (g Guard) groupsStay(ctx context.Context, s Store, groups []block.GroupID) ([]Cond, error) {
	conds := g.Conds()
	if len(groups) == 0 {
		return conds, nil
	}
	var t Txn
	for _, id := range groups {
		t.Then = append(t.Then, Read(GroupKey(id)))
	}
	r, err := s.Txn(ctx, t)
	if err != nil {
		return nil, err
	}
	for i, kv := range r.Read {
		ends := !kv.Exists()
		if !ends {
			gm, err := DecodeGroup(kv)
			if err != nil {
				return nil, err
			}
			ends = gm.Ended || gm.Unused == g.created || len(gm.Surplus) > 0
		}
		if ends {
			return nil, block.Errorf(block.NotFound, "group %d is being removed, or loses replicas", groups[i])
		}
		conds = append(conds, Unchanged(kv))
	}
	return conds, nil
}

// RemoveVolume removes the key of a volume in state Deleting, after all its groups have replaced their record
// of the volume with a tombstone. It is not an error if the key is gone.
func RemoveVolume(ctx context.Context, s Store, g Guard, id block.VolumeID) error {
	grants := KV{Key: volumeGrantsKey(id)} // most clusters have none, and need no further call
	return attempt(ctx, "remove the volume", func() (bool, error) {
		v, kv, err := readVolume(ctx, s, id)
		if err != nil {
			if block.KindOf(err) == block.NotFound {
				return true, nil
			}
			return false, err
		}
		if v.State != Deleting {
			return false, block.Errorf(block.Internal, "volume %s is to be removed in state %s", id, v.State)
		}
		done, _, err := guarded(ctx, s, "remove the volume", g, Txn{
			If: append(g.Conds(), Unchanged(kv), Unchanged(grants)),
			Then: append(v.lastUnpin(), Delete(kv.Key), Delete(ReservationsKey(id)), Delete(SnapshotsKey(id)),
				Delete(BackupsKey(id)), Delete(FilesKey(id)), Delete(BackupPolicyKey(id)), Delete(SitesKey(id))),
			Else: []Op{Read(ElectionKey)},
		})
		if err == nil && !done {
			grants, err = removeVolumeGrants(ctx, s, id)
		}
		return done, err
	})
}
