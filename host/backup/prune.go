package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/spf13/cobra"

	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	store "firn.io/firn/tier/backup"
)

// prunedView is what `firn backup prune` or `firn backup rm` has done, as --json shows it.
type prunedView struct {
	Removed []backupView `json:"removed"`
	// Deleted lists the backups that are gone for good. Relisted lists removed ones that are listed again.
	Deleted        []backupView `json:"deleted"`
	Relisted       []backupView `json:"relisted"`
	DeletedObjects int          `json:"deleted_objects"`
	// Keep is the policy in words.
	Keep   string `json:"keep,omitempty"`
	DryRun bool   `json:"dry_run,omitempty"`
}

func entryViews(all []store.Entry) []backupView {
	out := make([]backupView, len(all))
	for i, e := range all {
		out[i] = entryView(e)
	}
	return out
}

// title names a backup in a line of its own.
func title(e store.Entry) string {
	return fmt.Sprintf("%s of %s (%s)", cmp.Or(e.Name(), e.Volume.String()), e.Taken.Local().Format(minutes),
		e.ID.Short())
}

func among(all []store.Entry, e store.Entry) bool {
	return slices.ContainsFunc(all, func(other store.Entry) bool { return other.ID == e.ID })
}

// printPruned prints what was done. keep is empty for `firn backup rm`. objects says which objects were deleted.
func printPruned(r *console.Remote, done store.Pruned, keep string, dryRun bool, objects string) error {
	for _, text := range slices.Compact(done.Warnings) {
		fmt.Fprintf(r.Err, "firn: %s\n", text)
	}
	out := prunedView{entryViews(done.Removed), entryViews(done.Erased), entryViews(done.Relisted), done.Deleted,
		keep, dryRun}
	removed, deleted, listed := "removed", "deleted", "listed"
	if dryRun {
		removed, deleted, listed = "would remove", "would delete", "would list"
	}
	return r.Print(out, func(w io.Writer) {
		for _, e := range done.Relisted {
			fmt.Fprintf(w, "%s %s again\n", listed, title(e))
		}
		for _, e := range done.Removed {
			if !among(done.Erased, e) {
				fmt.Fprintf(w, "%s %s\n", removed, title(e))
			}
		}
		for _, e := range done.Erased {
			verb := deleted
			if among(done.Removed, e) {
				verb = removed
			}
			fmt.Fprintf(w, "%s %s for good\n", verb, title(e))
		}
		fmt.Fprintf(w, "%s %d %s that %s\n", deleted, done.Deleted, textfmt.Plural(done.Deleted, "object"), objects)
		if keep != "" {
			fmt.Fprintf(w, "each volume keeps its newest backup, and %s\n", keep)
		}
	})
}

// pruning holds the flags of `firn backup prune`.
type pruning struct {
	*console.Remote
	consent      console.Consent
	keep, within []string
	now          bool
}

func prune(r *console.Remote) *cobra.Command {
	f := pruning{Remote: r}
	cmd := &cobra.Command{
		Use: "prune URL --keep RULES", Short: "Remove old backups", Args: cobra.ExactArgs(1),
		Long: `Remove old backups of all volumes in an object store. --keep 7d,4w,12m keeps the newest
backup of each of the last 7 days that have one, of 4 weeks and of 12 months (m is months
here). Hours (h) and years (y) are possible, too. All rules add up. The newest backup of
a volume always stays; ` + "`firn backup rm`" + ` removes that, too.

Prune first checks the backups. A damaged one counts for no rule; if it stays, it is
named, and the exit status is 11.

Removed backups are no longer listed. Their data is deleted by the first prune that runs
a day later or more, as far as no other backup needs it. Backups may run at the same time.
The keys must be allowed to delete objects. On a terminal, prune asks first.`,
		Example: "  firn backup prune s3://bucket/backups --keep 7d,4w,12m --dry-run\n" +
			"  firn backup prune s3://bucket/backups --keep 7d,4w,12m --keep-within 14d",
		RunE: func(cmd *cobra.Command, args []string) error {
			frugal()
			return f.run(cmd.Context(), args[0])
		},
	}
	cmd.Flags().StringArrayVar(&f.keep, "keep", nil, "which backups stay, as `RULES` such as 7d,4w,12m; may be repeated")
	cmd.Flags().StringArrayVar(&f.within, "keep-within", nil,
		"also keep all that were taken, or received by the store, within this `TIME`, such as 14d or 6m (months)")
	cmd.Flags().BoolVar(&f.now, "now", false, "delete for good at once instead of a day later; works in a full store")
	f.consent.RegisterWithDryRun(cmd)
	console.FlagOnly(cmd, "keep", "keep-within", "now")
	return cmd
}

// policy returns the sum of all rules.
func (f *pruning) policy() (keep store.Keep, err error) {
	for i, text := range slices.Concat(f.keep, f.within) {
		parse := store.ParseKeep
		if i >= len(f.keep) {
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

func (f *pruning) run(ctx context.Context, address string) error {
	keep, err := f.policy()
	if err != nil {
		return err
	}
	s, err := openStore(f.Remote, address)
	if err != nil {
		return err
	}
	var volumes []block.VolumeID
	err = f.Waiting(ctx, "reading the backups", func(ctx context.Context) (err error) {
		volumes, err = s.Volumes(ctx)
		return err
	})
	if err != nil {
		return err
	}
	if len(volumes) == 0 {
		fmt.Fprintf(f.Err, "firn: %s has no backups: see that the URL is right, and that its disk is mounted\n", s)
	}
	how := store.Pruning{Keep: keep, Now: f.now, DryRun: f.consent.DryRun}
	if f.Asks(f.consent) {
		if how.Agreed, err = f.agree(ctx, s, volumes, how); err != nil {
			return err
		}
	}
	done, err := f.all(ctx, s, volumes, how)
	objects := "no backup has needed for a day"
	if f.now {
		objects = "no backup needs"
	}
	if err != nil && len(done.Removed)+len(done.Erased)+len(done.Relisted)+len(done.Warnings)+done.Deleted == 0 {
		return err
	}
	return errors.Join(err, printPruned(f.Remote, done, keep.String(), how.DryRun, objects))
}

// agree lists what would go, asks, and returns the backups that the user has agreed to.
func (f *pruning) agree(ctx context.Context, s *store.Store, volumes []block.VolumeID,
	how store.Pruning) (map[store.ID]bool, error) {
	how.DryRun = true
	would, _ := f.all(ctx, s, volumes, how) // the real run meets the same errors, and reports them
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	agreed := map[store.ID]bool{}
	q := console.Question{Text: fmt.Sprintf("Each volume keeps its newest backup, and %s. These backups go:", how.Keep)}
	for _, e := range slices.Concat(would.Erased, would.Removed) {
		if !agreed[e.ID] {
			fate := map[bool]string{true: "deleted for good now", false: "removed now, deleted a day later"}
			agreed[e.ID], q.Items = true, append(q.Items, title(e)+": "+fate[among(would.Erased, e)])
		}
	}
	if len(agreed) == 0 {
		return agreed, nil
	}
	return agreed, f.Confirm(ctx, f.consent, q)
}

// all prunes each volume. If one fails, it continues with the others.
func (f *pruning) all(ctx context.Context, s *store.Store, volumes []block.VolumeID,
	how store.Pruning) (sum store.Pruned, err error) {
	what := map[bool]string{true: "checking the backups", false: "removing old backups"}[how.DryRun]
	err = f.Waiting(ctx, what, func(ctx context.Context) (failed error) {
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
