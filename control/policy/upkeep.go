package policy

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/job"
	"firn.io/firn/internal/block"
	"firn.io/firn/tier/backup"
)

// verifySlices is the number of days in which all data are verified once. Chunk c is in slice c mod verifySlices.
const verifySlices = 30

// upkeep prunes and verifies the backups of one volume.
type upkeep struct {
	*Keeper
	member
	store *backup.Store
	now   int64
	// repair is set if the newest backup was found damaged.
	repair bool
	// found has the backups that this upkeep has found damaged.
	found []backup.Entry
}

// keepUp is the work of a job of kind upkeep.
func (k *Keeper) keepUp(ctx context.Context, j meta.JobMeta, meter *job.Meter) error {
	leave, err := enter(ctx, k.upkeeps, meter)
	if err != nil {
		return err
	}
	defer leave()
	p, err := meta.GetBackupPolicy(ctx, k.cfg.Catalog, j.Volume)
	if err != nil || p.Backup.Began == 0 {
		return job.Retry(err)
	}
	u, err := k.inForce(ctx, p)
	if len(u) == 0 {
		return job.Retry(err)
	}
	w := &upkeep{Keeper: k, member: u[0], now: k.cfg.Now().Unix()}
	if w.store, err = k.open(ctx, p.Store, meter); err == nil {
		err = w.run(ctx, meter)
	}
	end := k.ending(ctx, j, w.now, err)
	return cmp.Or(err, k.note(ctx, u, func(now *meta.BackupPolicy) {
		repair := now.Checks.Repair || w.repair
		if now.Upkeep.Tried != 0 { // otherwise the policy was set meanwhile, which asks for another upkeep
			end(&now.Upkeep)
			now.Checks = w.Checks
		}
		now.Checks.Repair = repair
	}))
}

// run does not prune while the newest backup is damaged. While others are, it prunes only after verifying, which tells
// which they are. Otherwise they might stay in place of whole ones (O1).
func (w *upkeep) run(ctx context.Context, meter *job.Meter) error {
	if w.Checks.Verified == 0 || apart(w.now, w.Checks.Verified) >= day {
		if err := w.verify(ctx, meter); err != nil {
			return err
		}
	}
	if w.Keep == "" || w.repair || w.Checks.Repair || w.Checks.Damage != "" && len(w.found) == 0 {
		return nil
	}
	return w.prune(ctx)
}

func (w *upkeep) prune(ctx context.Context) error {
	named, err := meta.GetBackupStore(ctx, w.cfg.Catalog, w.Store)
	if err != nil {
		return err
	}
	if w.Checks.AddOnly = !named.MayDelete; w.Checks.AddOnly {
		return nil
	}
	// Verifying may have taken hours, and a gateway that has lost the job is not told of changes.
	now, err := meta.GetBackupPolicy(ctx, w.cfg.Catalog, w.Volume)
	if err != nil || now.Store != w.Store || now.Keep != w.Keep {
		return err
	}
	keep, err := backup.ParseKeep(w.Keep)
	if err != nil {
		return err
	}
	done, err := w.store.PruneAs(ctx, w.Volume, backup.Pruning{Keep: keep, Damaged: w.found})
	if len(done.Removed)+len(done.Erased) > 0 {
		w.cfg.Pruned(w.volume, fmt.Sprintf("store=%s keep=%s removed=%d deleted=%d", w.Store, w.Keep,
			len(done.Removed), len(done.Erased)))
	}
	if err == nil {
		w.Checks.Pruned = w.now
	}
	if len(w.found) > 0 && errors.Is(err, block.Corrupt) { // Checks.Damage reports it
		return nil
	}
	return err
}

// verify reads the next slice of all listed backups, and the slices that have had damage.
func (w *upkeep) verify(ctx context.Context, meter *job.Meter) error {
	listed, err := w.store.Backups(ctx, w.Volume)
	if err != nil {
		return err
	}
	if len(listed) == 0 {
		w.repair = true
		return block.Errorf(block.NotFound, "%s has no backup of the volume: see that it is mounted", w.store)
	}
	wanted := w.Checks.Damaged | 1<<(w.Checks.Slice%verifySlices)
	manifests, _ := backup.Manifests(listed) // the entries have the errors
	found, err := w.store.VerifyChunks(ctx, manifests,
		func(c block.Chunk) bool { return wanted&(1<<(c%verifySlices)) != 0 }, meter.Progress)
	if err != nil {
		return err
	}
	damaged, err := w.damaged(ctx, found)
	if err != nil {
		return err
	}
	c := &w.Checks
	c.Verified, c.Slice, c.Damaged, c.Damage = w.now, (c.Slice+1)%verifySlices, 0, ""
	if len(damaged) > 0 {
		last := damaged[len(damaged)-1]
		w.found, c.Damaged, w.repair = damaged, wanted, last.ID == listed[len(listed)-1].ID
		c.Damage = textOf(fmt.Errorf("%d of %d, such as %s: %w", len(damaged), len(listed), last.ID.Short(), last.Err))
	}
	return nil
}

// damaged returns the damaged backups, with Err set. It lists them anew, since one that was deleted meanwhile only
// looks damaged.
func (w *upkeep) damaged(ctx context.Context, found []backup.Verified) ([]backup.Entry, error) {
	why := map[backup.ID]error{}
	for _, v := range found {
		why[v.ID] = v.Err
	}
	still, err := w.store.Backups(ctx, w.Volume)
	for i, e := range still {
		still[i].Err = cmp.Or(e.Err, why[e.ID])
	}
	return slices.DeleteFunc(still, func(e backup.Entry) bool { return e.Err == nil }), err
}
