package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/settings"
)

const policyHelp = `
  backup=STORE|none  the cluster backs it up by itself, to a store of 'firn store ls'
  every=TIME         how often, such as 1min or 6h (at first: 1d)
  keep=RULES|all     which of its backups in that store stay (at first: all). 24h,7d,12m
                     keeps the newest of each of 24 hours, 7 days and 12 months`

func volumeDefault(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "default [SETTING=VALUE...]", Short: "Show or change how new volumes are backed up",
		Long:    "Show or change how new volumes are backed up. Existing ones stay as they are.\n" + policyHelp,
		Example: "  firn volume default backup=offsite every=1d keep=7d,4w,12m", Args: cobra.ArbitraryArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			req, others, err := settings.CutPolicy(args)
			if len(others) > 0 {
				err = block.Errorf(block.Invalid, "%.80q has no default: give backup=, every= or keep=", others[0])
			} else if req != nil {
				req.ForNewVolumes = true
				_, err = call(cmd.Context(), r, "changing the default", r.API().Policies.SetBackupPolicy, req)
			}
			if err != nil {
				return err
			}
			return ask(cmd, r, "asking for the default", r.API().Policies.GetDefaultPolicy,
				&api.GetDefaultPolicyRequest{},
				func(w io.Writer, p *api.BackupPolicy) { fmt.Fprintln(w, "new volumes:", settings.Policy(p)) })
		},
	}
}

func volumeBackup(r *term.Remote) *cobra.Command {
	return jobCommand(r, &cobra.Command{
		Use: "backup NAME", Short: "Have the cluster back up a volume now", Args: cobra.ExactArgs(1),
		Long: `Have the cluster back up a volume now, with its group, to the store that
'firn volume set NAME backup=STORE' has named.`,
		Example: "  firn volume backup db",
	}, api.JobBackup, func(ctx context.Context, j *api.Job, err error) error {
		if err != nil {
			return err
		}
		v, err := lookUp(ctx, r, cmp.Or(j.VolumeId, j.Volume))
		if err != nil {
			return err
		}
		return done(r, v, "%s is backed up to %s", v.Name, j.Target)
	})
}

// setPolicies changes the policies of volumes, or only has them checked, unless req is nil.
func setPolicies(ctx context.Context, r *term.Remote, all []*api.Volume, req *api.SetBackupPolicyRequest,
	dryRun bool) error {
	if req == nil {
		return nil
	}
	req.VolumeIds, req.DryRun = nil, dryRun
	for _, v := range all {
		req.VolumeIds = append(req.VolumeIds, v.Id)
	}
	_, err := call(ctx, r, "setting up backups", r.API().Policies.SetBackupPolicy, req)
	return err
}
