package meta

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"firn.io/firn/internal/block"
)

// Member is one snapshot of a set. All snapshots of a set are taken at one instant (S11).
type Member struct{ Volume, Snapshot block.VolumeID }

// FinishSet makes the snapshots of a set ready, in one transaction. The caller knows that writes to all
// the volumes were paused at the same time, and that all groups have ended their generations. It may
// repeat the call. FinishSet fails with Unavailable if one of the snapshots was abandoned; in that case the set
// never becomes ready.
func FinishSet(ctx context.Context, s Store, set []Member) error {
	return attempt(ctx, "finish the snapshots", func() (bool, error) {
		var t Txn
		for _, m := range set {
			kv, err := s.Get(ctx, SnapshotsKey(m.Volume))
			if err != nil {
				return false, err
			}
			all, err := DecodeSnapshots(kv)
			if err != nil {
				return false, err
			}
			i := slices.IndexFunc(all.Snapshots, func(one Snapshot) bool { return one.ID == m.Snapshot })
			if i >= 0 && all.Snapshots[i].State == SnapshotReady && !all.Snapshots[i].Set {
				continue
			}
			if i < 0 || all.Snapshots[i].State != SnapshotTaking {
				return false, block.Errorf(block.Unavailable,
					"a volume has moved to another gateway, or its snapshot was removed meanwhile: try again")
			}
			one := &all.Snapshots[i]
			one.State, one.Taker, one.Set = SnapshotReady, 0, false
			t.If, t.Then = append(t.If, Unchanged(kv)), append(t.Then, all.put())
		}
		if len(t.Then) == 0 {
			return true, nil
		}
		r, err := s.Txn(ctx, t)
		return r.Succeeded, err
	})
}

// AbandonSet removes the snapshots of a set, unless FinishSet has made them ready. Every gateway that
// takes part may call it at any time.
func AbandonSet(ctx context.Context, s Store, set []Member) (first error) {
	for _, m := range set {
		err := changeSnapshot(ctx, s, nil, m.Volume, m.Snapshot, func(one *Snapshot) bool {
			if one.State == SnapshotTaking || one.Set {
				one.State, one.Taker = SnapshotRemoving, 0
			}
			return true
		})
		if !errors.Is(err, block.NotFound) {
			first = cmp.Or(first, err)
		}
	}
	return first
}

// orphan marks a snapshot as ready after the owner that was taking it has gone. The snapshot is kept
// because, if the store was restored from a backup, it may in fact be finished and in use. A member of
// a set is also renamed, because it may show a different instant from the other members.
func (s *Snapshot) orphan() {
	s.State, s.Taker = SnapshotReady, 0
	if s.Set {
		s.Name = fmt.Sprintf("recovered-%d", s.Generation)
	}
}
