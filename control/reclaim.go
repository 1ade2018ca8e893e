package control

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/control/audit"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

// Writes to a full disk wait for up to 25 s if the trash or snapshots take up space, so relief must free
// space sooner than that.
const (
	// reclaimEvery is how often the first gateway (see Server.first) checks for nearly full disks. Once it has
	// found one, it checks every reclaimSoon.
	reclaimEvery, reclaimSoon = 5 * time.Second, time.Second
	// reclaimSettles is how long relief waits after the disks last freed space, before it deletes again.
	// Without that wait, the whole trash would be gone before the first deletion had any effect. Until the
	// groups have confirmed the last deletion, the wait is reclaimStuck instead.
	reclaimSettles, reclaimStuck = 4 * time.Second, 15 * time.Second
)

// spaceReclaimer makes room on nearly full disks. It deletes volumes in the trash, and then expendable
// snapshots, as a crowding chooses them.
type spaceReclaimer struct {
	*Server
	last  block.VolumeID // the volume that was deleted last
	at    time.Time      // time of the last deletion, or when space was last freed after it
	bytes int64          // live data on the crowded disks at the last check
}

// run relieves disks until ctx ends.
func (r *spaceReclaimer) run(ctx context.Context) {
	for pause := reclaimEvery; ; {
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return
		}
		pause = reclaimEvery
		if full, err := r.poll(ctx, time.Now()); err != nil && ctx.Err() == nil {
			r.log.Warn("cannot make room on a disk that is nearly full; trying again", "err", err)
		} else if full {
			pause = reclaimSoon
		}
	}
}

// poll checks the disks, and deletes volumes or snapshots if necessary. It reports whether another deletion
// may be due soon.
func (r *spaceReclaimer) poll(ctx context.Context, now time.Time) (more bool, err error) {
	if first, err := r.first(ctx); err != nil || !first {
		return false, err
	}
	nodes, err := r.nodes(ctx)
	if err != nil {
		return false, err
	}
	w := r.addHealth(ctx, nodes, wire.TierRequest{})
	if !crowded(nodes) {
		return false, nil
	}
	if r.freeing(ctx, nodes, now) {
		return true, nil
	}
	volumes, err := meta.ListVolumes(ctx, r.store)
	if err != nil {
		return false, err
	}
	var failed error // on one disk, which must not hold up the others
	for _, disk := range crowdings(nodes, w.cold.filling, volumes) {
		if disk.need <= 0 {
			more = true
			continue
		}
		some, err := r.takeTrash(ctx, &disk, volumes)
		if err == nil && !some {
			some, err = r.expend(ctx, &disk, volumes, w.cold.sweeping)
		}
		if some {
			r.at = now
			return true, err
		}
		more, failed = more || len(disk.held) > 0, cmp.Or(failed, err)
	}
	return more, failed
}

// takeTrash deletes what the disk needs from the trash. It passes over volumes that are in use, and reports whether
// it has deleted any. Once a gateway has failed to answer, it tries only volumes without snapshots, since writes
// cannot wait for that gateway again and again.
func (r *spaceReclaimer) takeTrash(ctx context.Context, disk *diskPressure, volumes []meta.VolumeMeta) (some bool,
	err error) {
	if len(disk.trash) == 0 {
		return false, nil
	}
	trash, err := meta.OldestTrash(ctx, r.store)
	var unanswered error
	for err == nil && !some {
		chosen := disk.fromTrash(trash, volumes)
		if len(chosen) == 0 {
			return false, unanswered
		}
		for _, family := range chosen {
			switch err := r.deleteFamily(ctx, family, unanswered); {
			case err == nil:
				some = true
			case errors.Is(err, block.Unavailable), errors.Is(err, block.Invalid): // see role.AskGateway
				unanswered = err
			case !passable(err):
				return some, err
			}
			delete(disk.trash, family[0].ID)
		}
	}
	return some, err
}

// deleteFamily deletes a volume in the trash with its clones, unless any of them is in use. If unanswered
// is set, it returns that instead of asking the gateways.
func (r *spaceReclaimer) deleteFamily(ctx context.Context, family []meta.VolumeMeta, unanswered error) error {
	var ids []block.VolumeID
	for _, v := range family {
		if err := meta.CheckUnused(ctx, r.store, v); err != nil {
			return err
		}
		ids = append(ids, v.ID)
	}
	snapshots, err := r.snapshotsOf(ctx, ids...)
	if err != nil {
		return err
	}
	if unanswered != nil && len(snapshots) > 0 {
		return unanswered
	}
	return r.withoutClients(ctx, snapshots, false, "wait", func(ctx context.Context) error {
		return meta.EmptyTrash(family, func(v meta.VolumeMeta) error {
			_, err := meta.DeleteVolumeAs(ctx, r.store, v.Name, v.ID)
			if err == nil {
				r.last = v.ID
				r.guard.Audit(audit.Deleted("DeleteVolume", authz.Volume{Name: v.Trash.Name, ID: v.ID},
					"it was in the trash, and a disk is nearly full"))
				r.log.Warn("deleted a volume from the trash early, because a disk is nearly full",
					"volume", v.Trash.Name)
			}
			return err
		})
	})
}

// passable reports whether an error of a deletion leaves others worth a try: its object is gone, or in use.
func passable(err error) bool {
	return errors.Is(err, block.Busy) || errors.Is(err, block.NotFound)
}

// freeing reports whether the last deletion may still free more space.
func (r *spaceReclaimer) freeing(ctx context.Context, nodes []*api.Node, now time.Time) bool {
	was := r.bytes
	r.bytes = 0
	for _, n := range nodes {
		for _, d := range n.Disks {
			if crowdedDisk(d) {
				r.bytes += d.LiveBytes
			}
		}
	}
	if r.bytes < was && now.Sub(r.at) < reclaimStuck {
		r.at = now
	}
	patience := reclaimSettles
	if _, err := meta.GetVolume(ctx, r.store, r.last); !errors.Is(err, block.NotFound) {
		patience = reclaimStuck
	}
	return now.Sub(r.at) < patience
}

// crowded reports whether any disk of the nodes is crowded.
func crowded(nodes []*api.Node) bool {
	return slices.ContainsFunc(nodes, func(n *api.Node) bool { return slices.ContainsFunc(n.Disks, crowdedDisk) })
}

// crowdedDisk reports whether live data fill a disk to the point where writes are slowed or refused. Space
// held by the log does not count, since the next checkpoints free it without any loss.
func crowdedDisk(d *api.Disk) bool {
	return !d.Failed && d.RoomBytes > 0 && d.LiveBytes >= crowdedFrom(d)
}

func crowdedFrom(d *api.Disk) int64 { return d.RoomBytes / 100 * api.SlowPercent }
