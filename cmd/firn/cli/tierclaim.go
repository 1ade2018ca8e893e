package cli

import (
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
)

func tierClaim(r *term.Remote) *cobra.Command {
	var consent term.Consent
	cmd := &cobra.Command{
		Use: "claim", Short: "Confirm that no copy of this cluster uses its object store", Args: cobra.NoArgs,
		Long: `Confirm that no copy of this cluster uses its object store.

A copy of the data folder, such as a backup that was started on another machine, needs
the same objects as the original. Once one of them has noticed the other, neither deletes
objects. Run this on the one that stays, when the other one is gone for good. Objects
that nobody needs are then deleted after 10 minutes, unless the other one is noticed again.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := r.Confirm(cmd.Context(), consent, term.Question{
				Text: "This lets the cluster delete all objects that it does not need itself. A copy of it that still needs them loses its cold data for good."}); err != nil {
				return err
			}
			_, err := call(cmd.Context(), r, "claiming the object store", r.API().Admin.ClaimTier, &api.TierRequest{})
			if err != nil {
				return err
			}
			return r.Print(struct{}{}, func(w io.Writer) {
				fmt.Fprintln(w, "the object store belongs to this cluster alone; objects that nobody needs are deleted after 10 minutes")
			})
		},
	}
	consent.Register(cmd)
	return cmd
}
