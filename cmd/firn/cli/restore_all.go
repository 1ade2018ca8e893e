package cli

import (
	"cmp"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/host/backup"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
)

// withRestoreAll gives `firn restore` its form for a whole cluster. The other flags fill each and filling.
func withRestoreAll(r *term.Remote, cmd *cobra.Command, each *backup.RestoreOptions,
	filling *image.Filling) *cobra.Command {
	var o backup.RebuildOptions
	var consent term.Consent
	all := cmd.Flags().Bool("all", false, "without VOLUME: all volumes, templates, targets, access rules and quotas")
	cmd.Flags().StringVar(&o.Cluster, "cluster", "", "with --all: the `UUID` of the cluster, if the store has several")
	cmd.Flags().BoolVar(&o.WithoutAccess, "without-access", false, "with --all: leave this cluster's access rules alone")
	consent.RegisterWithDryRun(cmd)
	cmd.Flags().Lookup("dry-run").Usage = "with --all: only list the volumes and access rules that would come back"
	argsOfOne, one := cmd.Args, cmd.RunE
	cmd.Args = func(cmd *cobra.Command, args []string) error {
		if *all {
			return cobra.ExactArgs(1)(cmd, args)
		}
		return argsOfOne(cmd, args)
	}
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		switch {
		case !*all && (consent.DryRun || o.WithoutAccess || o.Cluster != ""):
			return block.Errorf(block.Invalid, "--dry-run, --cluster and --without-access are for --all: leave them out")
		case !*all:
			return one(cmd, args)
		case each.File != "" || each.Name != "" || each.Salvage:
			return block.Errorf(block.Invalid, "--to, --name and --salvage are for one volume: name it in place of --all")
		}
		frugal()
		o.RestoreOptions, o.DryRun = *each, consent.DryRun
		o.Location, o.Resume, o.Reach = storeAt(cmd, args[0]), filling.Resume, filling.Reach
		o.Confirm = func(items []string, forgeable bool) error {
			text := "This adds the targets, quotas and policies that are missing, and:"
			if forgeable {
				text = "Check the access rules: the store has no key, so whoever writes to it can change them. " + text
			}
			return r.Confirm(cmd.Context(), consent, term.Question{Text: text, Items: items, Always: forgeable})
		}
		if err := checkRestore(cmd, o.RestoreOptions); err != nil {
			return err
		}
		return restoreAll(cmd, r, o)
	}
	return cmd
}

func restoreAll(cmd *cobra.Command, r *term.Remote, o backup.RebuildOptions) error {
	o.Each = func(item string) {
		if !r.JSON {
			fmt.Fprintln(r.Out, map[bool]string{false: "restored", true: "would restore"}[o.DryRun],
				textfmt.Printable(item))
		}
	}
	done, err := backup.RestoreAll(cmd.Context(), cluster(r), o)
	if done == nil {
		return err
	}
	return cmp.Or(err, r.Print(done, func(w io.Writer) {
		if err == nil && len(done.Restored) == 0 && !o.DryRun {
			fmt.Fprintln(w, "nothing was left to restore")
		}
		for _, item := range done.Missing {
			fmt.Fprintln(w, "not restored:", textfmt.Printable(item))
		}
	}))
}
