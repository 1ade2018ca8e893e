package cli

import (
	"errors"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/host/backup"
	"firn.io/firn/internal/block"
)

// dismissedView is what `firn backup dismiss` has done for a volume, as --json shows it.
type dismissedView struct {
	Volume    string   `json:"volume"`
	Stores    []string `json:"stores"`
	Snapshots []string `json:"snapshots"`
}

func backupDismiss(r *term.Remote) *cobra.Command {
	var consent term.Consent
	var o backup.DismissOptions
	cmd := &cobra.Command{
		Use: "dismiss VOLUME [URL]", Short: "Forget a store that gets no more backups of a volume",
		Args: func(cmd *cobra.Command, args []string) error {
			if o.All {
				return cobra.MaximumNArgs(1)(cmd, args)
			}
			return cobra.RangeArgs(1, 2)(cmd, args)
		},
		Long: `Make the cluster forget a volume's backups to a store that will get no more. That ends the
warnings about them, and removes the snapshot of the last one. The backups stay in the store.

Without URL, forget each store that 'firn health' warns of, and remove the snapshots of
backups whose store is unknown. With --all and without VOLUME, do that for all volumes.`,
		Example: "  firn backup dismiss vm1\n  firn backup dismiss --all file:///mnt/old",
		RunE: func(cmd *cobra.Command, args []string) error {
			if o.All {
				args = append([]string{""}, args...)
			}
			o.Volume, o.URL, o.DryRun = args[0], append(args, "")[1], consent.DryRun
			if swapped(o.URL, o.Volume) {
				return block.Errorf(block.Invalid, "the volume comes first: firn backup dismiss VOLUME URL, or --all for all volumes")
			}
			if r.Asks(consent) {
				o.Confirm = func(snapshots []string) error {
					return r.Confirm(cmd.Context(), consent, term.Question{Items: snapshots,
						Text: "This removes these snapshots for good. The backups stay in their stores."})
				}
			}
			done, failed := backup.Dismiss(cmd.Context(), cluster(r), o)
			if failed != nil && len(done) == 0 {
				return failed
			}
			views := make([]dismissedView, len(done))
			for i, d := range done {
				views[i] = dismissedView(d)
			}
			var shown any = views
			if !o.All {
				shown = views[0]
			}
			return errors.Join(failed, r.Print(shown, func(w io.Writer) { writeDismissed(w, o, done) }))
		},
	}
	cmd.Flags().BoolVar(&o.All, "all", false, "for all volumes")
	term.FlagOnly(cmd, "all")
	consent.RegisterWithDryRun(cmd)
	return cmd
}

func writeDismissed(w io.Writer, o backup.DismissOptions, done []backup.Dismissed) {
	forgot, removed, n := "no more backups of %s to %s are expected\n", "removed %s\n", 0
	if o.DryRun {
		forgot, removed = "would forget the backups of %s to %s\n", "would remove %s\n"
	}
	for _, v := range done {
		for _, url := range v.Stores {
			fmt.Fprintf(w, forgot, v.Volume, url)
		}
		for _, name := range v.Snapshots {
			fmt.Fprintf(w, removed, name)
		}
		n += len(v.Stores) + len(v.Snapshots)
	}
	if n == 0 {
		of := ""
		if !o.All {
			of = " of " + done[0].Volume
		}
		fmt.Fprintf(w, "no warning about backups%s is left; add a store's URL to forget it all the same\n", of)
	}
}
