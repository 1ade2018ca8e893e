package cli

import (
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/spf13/cobra"

	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/host/backup"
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

func viewEntries(all []store.Entry) []backupView {
	out := make([]backupView, len(all))
	for i, e := range all {
		out[i] = viewEntry(e)
	}
	return out
}

// printPruned prints what was done. keep is empty for `firn backup rm`. objects says which objects were deleted.
func printPruned(r *term.Remote, done store.Pruned, keep string, dryRun bool, objects string) error {
	for _, text := range slices.Compact(done.Warnings) {
		fmt.Fprintf(r.Err, "firn: %s\n", text)
	}
	out := prunedView{viewEntries(done.Removed), viewEntries(done.Erased), viewEntries(done.Relisted), done.Deleted,
		keep, dryRun}
	removed, deleted, listed := "removed", "deleted", "listed"
	if dryRun {
		removed, deleted, listed = "would remove", "would delete", "would list"
	}
	return r.Print(out, func(w io.Writer) {
		for _, e := range done.Relisted {
			fmt.Fprintf(w, "%s %s again\n", listed, backup.Title(e))
		}
		for _, e := range done.Removed {
			if !backup.Among(done.Erased, e) {
				fmt.Fprintf(w, "%s %s\n", removed, backup.Title(e))
			}
		}
		for _, e := range done.Erased {
			verb := deleted
			if backup.Among(done.Removed, e) {
				verb = removed
			}
			fmt.Fprintf(w, "%s %s for good\n", verb, backup.Title(e))
		}
		fmt.Fprintf(w, "%s %d %s that %s\n", deleted, done.Deleted, textfmt.Plural(done.Deleted, "object"), objects)
		if keep != "" {
			fmt.Fprintf(w, "each volume keeps its newest backup, and %s\n", keep)
		}
	})
}

func backupPrune(r *term.Remote) *cobra.Command {
	var consent term.Consent
	var keep, within []string
	var now bool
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
			policy, err := backup.ParsePolicy(keep, within)
			if err != nil {
				return err
			}
			o := backup.PruneOptions{Location: storeAt(cmd, args[0]), Keep: policy, Now: now, DryRun: consent.DryRun}
			if r.Asks(consent) {
				o.Confirm = func(going, erased []store.Entry) error {
					return r.Confirm(cmd.Context(), consent, pruneQuestion(policy, going, erased))
				}
			}
			done, err := backup.Prune(cmd.Context(), r, o)
			if done == nil {
				return err
			}
			objects := "no backup has needed for a day"
			if now {
				objects = "no backup needs"
			}
			return errors.Join(err, printPruned(r, *done, policy.String(), o.DryRun, objects))
		},
	}
	cmd.Flags().StringArrayVar(&keep, "keep", nil, "which backups stay, as `RULES` such as 7d,4w,12m; may be repeated")
	cmd.Flags().StringArrayVar(&within, "keep-within", nil,
		"also keep all that were taken, or received by the store, within this `TIME`, such as 14d or 6m (months)")
	cmd.Flags().BoolVar(&now, "now", false, "delete for good at once instead of a day later; works in a full store")
	consent.RegisterWithDryRun(cmd)
	term.FlagOnly(cmd, "keep", "keep-within", "now")
	return cmd
}

func pruneQuestion(keep store.Keep, going, erased []store.Entry) term.Question {
	q := term.Question{Text: fmt.Sprintf("Each volume keeps its newest backup, and %s. These backups go:", keep)}
	fate := map[bool]string{true: "deleted for good now", false: "removed now, deleted a day later"}
	for _, e := range going {
		q.Items = append(q.Items, backup.Title(e)+": "+fate[backup.Among(erased, e)])
	}
	return q
}

func backupRm(r *term.Remote) *cobra.Command {
	var consent term.Consent
	var o backup.RemoveOptions
	cmd := &cobra.Command{
		Use: "rm URL VOLUME [BACKUP...]", Short: "Delete some or all backups of a volume", Args: cobra.MinimumNArgs(2),
		Long: `Delete backups for good, at once, with all data that no other backup needs. The others stay
whole. VOLUME is a name or a UUID. BACKUP is an id or a date as ` + "`firn backup ls`" + ` shows
them; an id needs no VOLUME. With --all, delete all backups of the volume.

No cluster is needed. The keys must be allowed to delete objects. Backups may run at the
same time. On a terminal, rm lists what will go, and asks. If a cluster answers at --api,
it learns that these backups are not lost.`,
		Example: "  firn backup rm s3://bucket/backups vm1 '2026-12-24 03:00'\n" +
			"  firn backup rm s3://bucket/backups vm1 --all --dry-run",
		RunE: func(cmd *cobra.Command, args []string) error {
			frugal()
			if swapped(args[0], args[1]) {
				return block.Errorf(block.Invalid, "the URL comes first: firn backup rm URL VOLUME")
			}
			o.Location, o.Volume, o.Backups, o.DryRun = storeAt(cmd, args[0]), args[1], args[2:], consent.DryRun
			o.Confirm = func(url string, volume block.VolumeID, chosen []store.Entry) error {
				q := term.Question{Text: "This deletes these backups for good:"}
				if o.All {
					q.Text = fmt.Sprintf("This deletes all that %s has of volume %s, for good:", url, volume)
				}
				for _, e := range chosen {
					q.Items = append(q.Items, backup.Title(e))
				}
				return r.Confirm(cmd.Context(), consent, q)
			}
			done, err := backup.Remove(cmd.Context(), anyCluster(r), o)
			if done == nil {
				return err
			}
			return errors.Join(err, printPruned(r, *done, "", o.DryRun, "no other backup needs"))
		},
	}
	cmd.Flags().BoolVar(&o.All, "all", false, "delete all backups of the volume")
	cmd.Flags().BoolVar(&o.Force, "force", false,
		"with --all, also delete what killed backups have stored in the last day; no backup of the volume may run")
	cmd.Flags().BoolVar(&o.Unpin, "unpin", false,
		"also delete backups that a live restore or a standby has pinned; it loses what it has not copied")
	consent.RegisterWithDryRun(cmd)
	term.FlagOnly(cmd, "all", "force", "unpin")
	return cmd
}
