package coordinator

import (
	"slices"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// ageTrash deletes the volumes whose time in the trash is over. Time in the trash advances by one hour for each full
// hour that a coordinator stays elected, so a volume stays longer if coordinators change or the cluster is down.
func (l *leaderTerm) ageTrash() {
	l.c.cfg.Loop.After(time.Hour, func() {
		if l.over {
			return
		}
		var ids []block.VolumeID
		for id, v := range l.view.volumes {
			if v.Trash != nil && v.State != meta.Deleting {
				ids = append(ids, id)
			}
		}
		slices.SortFunc(ids, func(a, b block.VolumeID) int { return slices.Compare(a[:], b[:]) })
		var err error
		l.c.cfg.Loop.Do(loop.Meta, func() {
			for _, id := range ids {
				var deleted string
				if deleted, err = meta.AgeTrash(l.ctx, l.c.cfg.Store, l.guard, id, 1); err != nil {
					return
				}
				if deleted != "" && l.c.cfg.Expired != nil {
					l.c.cfg.Expired(deleted, id)
				}
			}
		}, func() {
			if !l.over && (err == nil || !l.failed("delete what is in the trash", err)) {
				l.ageTrash()
			}
		})
	})
}
