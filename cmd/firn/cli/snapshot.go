package cli

import (
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/apijson"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

// Snapshot returns `firn snapshot` with its subcommands.
func Snapshot(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{Use: "snapshot", Short: "Take, list and remove snapshots of volumes",
		Long: `A snapshot is a volume as it was at one instant. It is called VOLUME@NAME, and every gateway
offers it over NBD under that name, read-only.`}
	r.Flags(cmd)
	cmd.AddCommand(snapshotCreate(r), snapshotLs(r), snapshotDiff(r), snapshotRm(r))
	return cmd
}

func snapshotCreate(r *term.Remote) *cobra.Command {
	var expendable bool
	cmd := &cobra.Command{
		Use: "create VOLUME@NAME...", Short: "Take a snapshot of a volume, or of several at one instant",
		Args: cobra.MinimumNArgs(1),
		Long: `Take a snapshot of a volume, while it is in use or not. It holds every write that was answered
before, as a power cut would leave them. Clients are not held up.

Several volumes are taken at one instant, all or none. New writes to them wait for some
milliseconds, and for a second at most.`,
		Example: "  firn snapshot create vm1@monday\n  firn snapshot create db@monday log@monday",
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) > 1 {
				return createSet(cmd.Context(), r, args, expendable)
			}
			return ask(cmd, r, "taking "+args[0], r.API().Snapshots.CreateSnapshot,
				&api.CreateSnapshotRequest{Name: args[0], Expendable: expendable}, func(w io.Writer, s *api.Snapshot) {
					fmt.Fprintf(w, "created %s@%s, %s\n", s.Volume, s.Name, units.FormatSize(s.SizeBytes))
				})
		},
	}
	cmd.Flags().BoolVar(&expendable, "expendable", false, "if disks fill up, remove it before writes are refused")
	return cmd
}

// createSet takes snapshots of several volumes at one instant.
func createSet(ctx context.Context, r *term.Remote, names []string, expendable bool) error {
	answer, err := call(ctx, r, "taking "+strings.Join(names, " "), r.API().Snapshots.CreateSnapshots,
		&api.CreateSnapshotsRequest{Names: names, Expendable: expendable})
	if err != nil {
		return err
	}
	return r.Print(listOf(answer.Snapshots), func(w io.Writer) {
		for _, s := range answer.Snapshots {
			fmt.Fprintf(w, "created %s@%s, %s\n", s.Volume, s.Name, units.FormatSize(s.SizeBytes))
		}
	})
}

func snapshotLs(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "ls [VOLUME]", Short: "List snapshots", Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			answer, err := call(cmd.Context(), r, "listing snapshots", r.API().Snapshots.ListSnapshots,
				&api.ListSnapshotsRequest{Volume: strings.Join(args, "")})
			if err != nil {
				return err
			}
			all := answer.Snapshots
			held := int64(0)
			if len(args) == 1 && len(all) > 0 && !r.JSON {
				held = heldBySnapshots(cmd.Context(), r, args[0])
			}
			return r.Print(listOf(all), func(w io.Writer) {
				fmt.Fprintln(w, "SNAPSHOT\tSIZE\tTAKEN\tSTATE\tCLONES\tBACKUP IN")
				for _, v := range all {
					taken := "-"
					if v.Created != 0 {
						taken = time.Unix(v.Created, 0).Format("2006-01-02 15:04")
					}
					state := v.State
					if v.Expendable {
						state += ", expendable"
					}
					fmt.Fprintf(w, "%s@%s\t%s\t%s\t%s\t%s\t%s\n", v.Volume, v.Name, units.FormatSize(v.SizeBytes),
						taken, state, textfmt.OrDash(strings.Join(v.Clones, ",")), textfmt.OrDash(v.Store))
				}
				if held > 0 {
					fmt.Fprintf(w, "\nThey keep %s on the disks that %s no longer has.\n", units.FormatSize(held),
						all[0].Volume)
				}
			})
		},
	}
}

// heldBySnapshots returns how many bytes are held only by a volume's snapshots, or 0 if that is unknown.
func heldBySnapshots(ctx context.Context, r *term.Remote, volume string) int64 {
	v, _ := lookUp(ctx, r, volume) // not fatal: the listing itself succeeded
	return v.GetSnapshotBytes()
}

func snapshotRm(r *term.Remote) *cobra.Command {
	var force bool
	var consent term.Consent
	cmd := &cobra.Command{
		Use: "rm VOLUME@NAME...", Short: "Remove snapshots, and free what only they hold",
		Args: cobra.MinimumNArgs(1),
		Long: `Remove snapshots for good. NAME may have the wildcards * and ?, in quotes; --dry-run shows
what they match. The names are free at once, and the space soon after. The volume and its
other snapshots stay as they are. The data of a snapshot that has clones stays until the last
of them is flattened or gone.`,
		Example: "  firn snapshot rm vm1@monday\n  firn snapshot rm 'vm1@daily-*' --dry-run",
		RunE: func(cmd *cobra.Command, args []string) error {
			ctx, req := cmd.Context(), &api.RemoveSnapshotsRequest{Names: args, Force: force}
			answer, err := preview(ctx, r, consent, r.API().Previews.RemoveSnapshots, req)
			if err != nil {
				return err
			}
			if consent.DryRun {
				return printRemoved(r, "would remove", answer.Snapshots)
			}
			q := term.Question{Text: "This removes these snapshots for good:", Items: args}
			if answer != nil {
				q.Text = "This removes " + counted(len(answer.Snapshots), "snapshot") + " for good:"
				q.Items = snapshotLines(answer.Snapshots)
				req.Names = apijson.Each(answer.Snapshots, (*api.Snapshot).GetId)
			}
			if err := r.Confirm(ctx, consent, q); err != nil {
				return err
			}
			answer, err = call(ctx, r, "removing "+strings.Join(args, " "), r.API().Snapshots.RemoveSnapshots, req)
			if err != nil {
				return err
			}
			return printRemoved(r, "removed", answer.Snapshots)
		},
	}
	cmd.Flags().BoolVar(&force, "force", false, "cut off clients of the snapshot")
	term.FlagOnly(cmd, "force")
	consent.RegisterWithDryRun(cmd)
	return cmd
}

func printRemoved(r *term.Remote, verb string, all []*api.Snapshot) error {
	return r.Print(listOf(all), func(w io.Writer) {
		for _, s := range all {
			stays := ""
			if n := len(s.Clones); n > 0 {
				stays = "; its data stays for " + counted(n, "clone")
			}
			fmt.Fprintf(w, "%s %s@%s%s\n", verb, s.Volume, s.Name, stays)
		}
	})
}
