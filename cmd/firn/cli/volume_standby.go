package cli

import (
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/await"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
)

func volumeFollow(r *term.Remote) *cobra.Command {
	var req api.FollowRequest
	var noWait bool
	var maxLag string
	cmd := &cobra.Command{
		Use: "follow STORE VOLUME", Short: "Keep a standby of a volume at another site", Args: cobra.ExactArgs(2),
		Long: `Keep a read-only copy of a volume that another cluster backs up to STORE. The gateways apply
each new backup whole, also after this command has ended. Repeat it to catch up at once.

After a failover, run it at the old site: the volume there becomes the standby, and only changes
are copied. If both sites were written, nothing is changed without --force.`,
		Example: "  firn volume follow offsite db",
		RunE: func(cmd *cobra.Command, args []string) error {
			if req.Store, req.Source = args[0], args[1]; maxLag != "" {
				lag, err := units.ParseTime(maxLag)
				if req.MaxLagSeconds = int64(lag / time.Second); err != nil || lag < time.Second {
					return block.Errorf(block.Invalid, "--max-lag %.80q: write a time, such as 10min or 2h", maxLag)
				}
			}
			step, err := await.Follow(cmd.Context(), r.API(), r, &req, !noWait)
			if err != nil {
				return err
			}
			return printStep(r, step, "is a standby, "+step.Standby.Lag())
		},
	}
	f := cmd.Flags()
	f.StringVar(&req.Name, "name", "", "the standby's `NAME`, if not that of the volume")
	f.Uint32Var(&req.Replicas, "replicas", 0, "replicas of a new standby: 1, 3 or 5 (default: as for any new volume)")
	f.StringVar(&maxLag, "max-lag", "", "warn if it is more than this `TIME` behind (default: two intervals)")
	f.BoolVar(&req.Force, "force", false, "if both sites were written, give way, and keep a snapshot of this one")
	f.BoolVar(&noWait, "no-wait", false, "do not wait until it has caught up")
	term.FlagOnly(cmd, "force")
	return cmd
}

func volumePromote(r *term.Remote) *cobra.Command {
	var req api.PromoteRequest
	cmd := &cobra.Command{
		Use: "promote VOLUME", Short: "Make a standby writable", Args: cobra.ExactArgs(1),
		Long: `Apply the newest backup to a standby, and make it writable. After firn volume demote at the
other site, no write is lost. If that site is gone, --force does without the writes since its
last backup. It does not stop the clients there.`,
		Example: "  firn volume promote db\n  firn volume promote db --force",
		RunE: func(cmd *cobra.Command, args []string) error {
			v, err := lookUp(cmd.Context(), r, args[0])
			if err != nil {
				return err
			}
			req.VolumeId = v.Id
			step, err := await.Standby(cmd.Context(), r, v.Name, r.API().Standbys.Promote, &req)
			if err != nil {
				return err
			}
			if v.Standby == nil {
				return printStep(r, step, "was promoted already")
			}
			if v.BackupPolicy.GetStore() != v.Standby.Store {
				r.Warn(fmt.Sprintf("other sites can follow only its backups: run `firn volume set %s backup=%s`",
					v.Name, v.Standby.Store))
			}
			return printStep(r, step, "is promoted, as of "+time.Unix(step.Standby.Taken, 0).Format(time.DateTime))
		},
	}
	cmd.Flags().BoolVar(&req.Force, "force", false, "go on although the volume at the other site was not demoted")
	cmd.Flags().BoolVar(&req.AsIs, "as-is", false, "like --force, but take the applied backup, and do not ask the store")
	term.FlagOnly(cmd, "force")
	term.FlagOnly(cmd, "as-is")
	return cmd
}

func volumeDemote(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "demote VOLUME [STORE]", Short: "Hand a volume over to its standby", Args: cobra.RangeArgs(1, 2),
		Long: `Make a last backup of a volume that nobody uses, and turn the volume into a standby. Then run
firn volume promote at the other site, or here to undo this.`,
		Example: "  firn volume demote db",
		RunE: func(cmd *cobra.Command, args []string) error {
			v, err := lookUp(cmd.Context(), r, args[0])
			if err != nil {
				return err
			}
			step, err := await.Demote(cmd.Context(), r.API(), r, v, append(args, "")[1])
			if err != nil {
				return err
			}
			return printStep(r, step, "is a standby; `firn volume promote` makes it writable at either site")
		},
	}
}

func volumeForgetStandbys(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "forget-standbys VOLUME", Short: "End the warnings about standbys that are gone", Args: cobra.ExactArgs(1),
		Example: "  firn volume forget-standbys db",
		RunE: func(cmd *cobra.Command, args []string) error {
			v, err := lookUp(cmd.Context(), r, args[0])
			if err != nil {
				return err
			}
			step, err := await.Standby(cmd.Context(), r, v.Name, r.API().Standbys.ForgetStandbys,
				&api.ForgetStandbysRequest{VolumeId: v.Id})
			if err != nil {
				return err
			}
			return printStep(r, step, "has forgotten its standbys; those that still exist report again")
		},
	}
}

func printStep(r *term.Remote, step *api.StandbyStep, text string) error {
	return r.Print(JSON(step), func(w io.Writer) { fmt.Fprintln(w, step.Volume, text) })
}

func writeSites(w io.Writer, v *api.Volume) {
	if s := v.Standby; s != nil {
		if fmt.Fprintf(w, "standby\tthrough store %s, %s\n", s.Store, s.Lag()); s.Problem != "" {
			fmt.Fprintf(w, "problem\t%s\n", s.Problem)
		}
	}
	for _, s := range v.Standbys {
		fmt.Fprintf(w, "its standby\tin cluster %.8s, %s\n", s.Cluster, s.Lag())
	}
	if v.PromotedIn != "" {
		fmt.Fprintf(w, "also writable\tin cluster %.8s: see `firn health`\n", v.PromotedIn)
	}
}
