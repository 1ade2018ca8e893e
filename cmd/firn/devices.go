package main

import (
	"fmt"
	"io"
	"path"

	"github.com/spf13/cobra"

	"firn.io/firn/cmd/firn/cli"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
	"firn.io/firn/server"
	"firn.io/firn/server/device"
)

const notesHelp = "folder that remembers the raw devices of --disk, and which have failed"

// newDisk adds the commands for this machine's raw devices to `firn disk`.
func newDisk(r *term.Remote) *cobra.Command {
	cmd := cli.Disk(r)
	cmd.AddCommand(diskInspect(r.Console), diskWipe(r.Console), diskGrant(r.Console))
	return cmd
}

func diskInspect(c *term.Console) *cobra.Command {
	return &cobra.Command{
		Use: "inspect DEVICE", Short: "Show what a raw device holds, without a node", Args: cobra.ExactArgs(1),
		RunE: func(_ *cobra.Command, args []string) error {
			r, err := device.Inspect(args[0])
			if err != nil {
				return err
			}
			return c.Print(r, func(w io.Writer) {
				fmt.Fprintf(w, "device\t%s\nsize\t%s\nholds\t%s\nuse\t%s\n", r.Device, units.FormatSize(r.SizeBytes),
					r.Holds, textfmt.OrDash(r.InUse))
				if r.State == device.Firn {
					fmt.Fprintf(w, "format\t%d\ncreated\t%s\nfiles\t%d (--json lists them)\nunallocated\t%s\n",
						r.Format, textfmt.OrDash(r.Created), len(r.Files), units.FormatSize(r.FreeBytes))
					fmt.Fprintf(w, "can grow to\t%s\ndamaged metadata\t%d %s\n", units.FormatSize(r.MaxBytes),
						r.Damaged, textfmt.Plural(r.Damaged, "block"))
				}
			})
		},
	}
}

func diskWipe(c *term.Console) *cobra.Command {
	var consent term.Consent
	cmd := &cobra.Command{
		Use: "wipe DEVICE", Short: "Destroy what a device holds, so that --disk takes it", Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			r, err := device.Wipe(args[0], consent.DryRun, func(r device.Report) error {
				return c.Confirm(cmd.Context(), consent, term.Question{Word: path.Base(r.Device), Always: true,
					Items: []string{r.Holds}, Text: fmt.Sprintf("All data on %s (%s) will be lost for good. It holds:",
						r.Device, units.FormatSize(r.SizeBytes))})
			})
			if err != nil {
				return err
			}
			format := "%s is wiped; it held %s\n"
			if consent.DryRun {
				format = "%s would be wiped; it holds %s\n"
			}
			return c.Print(map[string]any{"device": r.Device, "held": r.Holds, "wiped": !consent.DryRun},
				func(w io.Writer) { fmt.Fprintf(w, format, r.Device, r.Holds) })
		},
	}
	consent.RegisterWithDryRun(cmd)
	return cmd
}

func diskGrant(c *term.Console) *cobra.Command {
	cfg := server.DefaultNode()
	cmd := &cobra.Command{
		Use: "grant USER", Short: "Let a user open the raw devices of --disk", Args: cobra.ExactArgs(1),
		Long: `Make a user the owner of the raw devices of --disk, until the next boot. Only blank
devices and disks of Firn are granted. The package's units run this before each start,
and their journal says why a device was refused. The default is the disks of 'firn up'.`,
		RunE: func(_ *cobra.Command, args []string) error {
			granted, err := server.GrantDevices(args[0], cfg.Disks, cfg.Notes)
			if err != nil {
				return err
			}
			return c.Print(map[string]any{"devices": granted}, func(w io.Writer) {
				for _, name := range granted {
					fmt.Fprintf(w, "%s belongs to %s\n", name, args[0])
				}
			})
		},
	}
	cmd.Flags().StringArrayVar(&cfg.Disks, "disk", nil, "a disk of the node; only names in /dev count; may be repeated")
	cmd.Flags().StringVar(&cfg.Notes, "notes", cfg.Notes, notesHelp)
	return cmd
}
