package cli

import (
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/units"
)

// Quota returns `firn quota` with its subcommands.
func Quota(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{Use: "quota", Short: "Limit what the volumes of a team may take together"}
	r.Flags(cmd)
	cmd.AddCommand(quotaSet(r), quotaLs(r), quotaRm(r))
	return cmd
}

func quotaSet(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{
		Use: "set PATTERN SIZE", Short: "Set the quota for a pattern of names", Args: cobra.ExactArgs(2),
		Long: `Set the quota for a pattern of names. Each volume and each snapshot counts with its size times its
replicas, whatever has been written, and also while it is in the trash. No write is ever refused.`,
		Example: "  firn quota set 'team-a-*' 1T",
	}
	without := cmd.Flags().Bool("without-snapshots", false, "do not count snapshots, which can then fill the disks")
	cmd.RunE = func(cmd *cobra.Command, args []string) (err error) {
		req := &api.SetQuotaRequest{Pattern: args[0]}
		if req.LimitBytes, err = units.ParseSize(args[1]); err != nil {
			return err
		}
		if cmd.Flags().Changed("without-snapshots") {
			req.WithoutSnapshots = without
		}
		return ask(cmd, r, "setting the quota", r.API().Quotas.SetQuota, req, func(w io.Writer, q *api.Quota) {
			fmt.Fprintf(w, "%s may take %s, and takes %s\n", q.Pattern, units.FormatSize(q.LimitBytes),
				units.FormatSize(q.TakenBytes))
			if q.Volumes == 0 {
				fmt.Fprintln(w, "no volume matches it yet; if one should, compare it with `firn volume ls`")
			} else if q.TakenBytes > q.LimitBytes {
				fmt.Fprintln(w, "its volumes go on working, but nothing can be added or grow")
			}
		})
	}
	return cmd
}

func quotaLs(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "ls", Short: "List the quotas, and what is taken of them", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			answer, err := call(cmd.Context(), r, "listing quotas", r.API().Quotas.ListQuotas, &api.ListQuotasRequest{})
			if err != nil {
				return err
			}
			return r.Print(listOf(answer.Quotas), func(w io.Writer) {
				fmt.Fprintln(w, "PATTERN\tQUOTA\tTAKEN\tBY SNAPSHOTS\tBY THE TRASH\tVOLUMES")
				for _, q := range answer.Quotas {
					snapshots := units.FormatSize(q.SnapshotBytes)
					if q.WithoutSnapshots {
						snapshots = "not counted"
					}
					fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\t%d\n", q.Pattern, units.FormatSize(q.LimitBytes),
						units.FormatSize(q.TakenBytes), snapshots, units.FormatSize(q.TrashBytes), q.Volumes)
				}
			})
		},
	}
}

func quotaRm(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "rm PATTERN", Short: "Lift a quota", Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			req := &api.RemoveQuotaRequest{Pattern: args[0]}
			if _, err := call(cmd.Context(), r, "lifting the quota", r.API().Quotas.RemoveQuota, req); err != nil {
				return err
			}
			return r.Print(JSON(req), func(w io.Writer) { fmt.Fprintln(w, args[0], "has no quota any more") })
		},
	}
}
