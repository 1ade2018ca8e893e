package backup

import (
	"context"
	"errors"
	"slices"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
	store "firn.io/firn/tier/backup"
)

// PruneOptions say which backups Prune removes.
type PruneOptions struct {
	Location
	Keep store.Keep
	// Now deletes for good at once, instead of a day later.
	Now    bool
	DryRun bool
	// Confirm, if set, is asked before any backup goes, and ends the work with its error. Only what it was shown goes.
	// erased are those of them that are deleted for good now.
	Confirm func(going, erased []store.Entry) error
}

// ParsePolicy returns the sum of rules such as 7d,4w, and of times such as 14d within which all backups stay.
func ParsePolicy(rules, within []string) (keep store.Keep, err error) {
	for i, text := range slices.Concat(rules, within) {
		parse := store.ParseKeep
		if i >= len(rules) {
			parse = store.ParseWithin
		}
		more, err := parse(text)
		if err != nil {
			return nil, err
		}
		keep = append(keep, more...)
	}
	if len(keep) == 0 {
		return nil, block.Errorf(block.Invalid, "say with --keep which backups stay, for example --keep 7d,4w,12m")
	}
	return keep, nil
}

// Prune removes old backups of all volumes in a store. It may return a result with an error, if it has done a part.
func Prune(ctx context.Context, r progress.Reporter, o PruneOptions) (*store.Pruned, error) {
	s, err := openStore(r, o.Location, "")
	if err != nil {
		return nil, err
	}
	var volumes []block.VolumeID
	err = r.Waiting(ctx, "reading the backups", func(ctx context.Context) (err error) {
		volumes, err = s.Volumes(ctx)
		return err
	})
	if err != nil {
		return nil, err
	}
	if len(volumes) == 0 {
		r.Warn(s.String() + " has no backups: see that the URL is right, and that its disk is mounted")
	}
	how := store.Pruning{Keep: o.Keep, Now: o.Now, DryRun: o.DryRun}
	if o.Confirm != nil {
		trial := how
		trial.DryRun = true
		would, _ := pruneAll(ctx, r, s, volumes, trial) // the real run meets the same errors, and reports them
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		if how.Agreed, err = o.agree(would); err != nil {
			return nil, err
		}
	}
	done, err := pruneAll(ctx, r, s, volumes, how)
	if err != nil && len(done.Removed)+len(done.Erased)+len(done.Relisted)+len(done.Warnings)+done.Deleted == 0 {
		return nil, err
	}
	return &done, err
}

// agree asks about what would go, and returns the backups that the user has agreed to.
func (o PruneOptions) agree(would store.Pruned) (map[store.ID]bool, error) {
	agreed := map[store.ID]bool{}
	var going []store.Entry
	for _, e := range slices.Concat(would.Erased, would.Removed) {
		if !agreed[e.ID] {
			agreed[e.ID], going = true, append(going, e)
		}
	}
	if len(going) == 0 {
		return agreed, nil
	}
	return agreed, o.Confirm(going, would.Erased)
}

// pruneAll prunes each volume. If one fails, it continues with the others.
func pruneAll(ctx context.Context, r progress.Reporter, s *store.Store, volumes []block.VolumeID,
	how store.Pruning) (sum store.Pruned, err error) {
	what := map[bool]string{true: "checking the backups", false: "removing old backups"}[how.DryRun]
	err = r.Waiting(ctx, what, func(ctx context.Context) (failed error) {
		for _, v := range volumes {
			done, err := s.PruneAs(ctx, v, how)
			sum.Removed, sum.Erased = append(sum.Removed, done.Removed...), append(sum.Erased, done.Erased...)
			sum.Relisted, sum.Warnings = append(sum.Relisted, done.Relisted...), append(sum.Warnings, done.Warnings...)
			sum.Deleted += done.Deleted
			if failed = errors.Join(failed, err); ctx.Err() != nil {
				break
			}
		}
		return failed
	})
	return sum, err
}
