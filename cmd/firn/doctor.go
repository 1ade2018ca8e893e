package main

import (
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/host/locate"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/server"
	"firn.io/firn/server/doctor"
)

const doctorLong = `Look for what commonly keeps Firn or its clients from working: slow or full disks, taken
ports, missing kernel modules, clocks, limits, etcd, and what 'firn health' reports.
For each problem, it shows the command that fixes it. It changes nothing.
It also says what a raw device holds, and whether a node here would use io_uring and FUA.

It works before Firn runs, and on a machine that only has clients. With --config, it
checks what that node or gateway would use. The exit status is 0 unless
something FAILs.`

func newDoctor(r *term.Remote) *cobra.Command {
	cfg := doctor.Config{Version: version(),
		Connect: func(addr string) (*client.Client, error) { return r.At(addr).Client() }}
	var bundle bool
	cmd := &cobra.Command{
		Use: "doctor", Short: "Find what keeps Firn from working here, and how to fix it", Long: doctorLong,
		Args: func(cmd *cobra.Command, args []string) error {
			cfg.Named = cmd.Flags().Changed("api") // the environment and --config are read later
			if bundle {
				return cobra.MaximumNArgs(1)(cmd, args)
			}
			return cobra.NoArgs(cmd, args)
		},
		Example: "  firn doctor --disk /srv/firn\n  sudo firn doctor --config /etc/firn/node.yaml\n  sudo firn doctor --bundle",
		RunE: func(cmd *cobra.Command, args []string) error {
			cfg.API, cfg.Chosen = r.Addr(), cmd.Flags().Changed("api")
			found, err := r.Found()
			cfg.Belongs = err != nil || locate.Described(found)
			report, err := doctor.Run(cmd.Context(), cfg, r.Console, func(f doctor.Finding) {
				if !r.JSON {
					writeFinding(r.Out, f)
				}
			})
			if err == nil && bundle {
				cfg.SettingsFile = cmd.Flag("config").Value.String()
				report.Bundle, err = doctor.Bundle(cmd.Context(), cfg, report, cmd.Flags().Arg(0), r.Console)
			}
			if err != nil {
				return err
			}
			return printVerdict(r.Console, report)
		},
	}
	r.Flags(cmd)
	f := cmd.Flags()
	f.StringArrayVar(&cfg.Disks, "disk", nil,
		"folder or raw device of a node, or --data of firn up; may be repeated (default ./firn-data without --api and --etcd)")
	f.StringVar(&cfg.Notes, "notes", server.DefaultNode().Notes, notesHelp)
	f.StringVar(&cfg.NBD, "nbd", api.DefaultNBD, "address to serve NBD on")
	f.StringVar(&cfg.HTTP, "http", server.DefaultHTTP, "address to serve the HTTP pages on")
	f.StringVar(&cfg.ISCSI, "iscsi", "", "address to serve iSCSI on")
	f.StringVar(&cfg.Listen, "listen", "", "address for a node to listen on")
	f.BoolVar(&bundle, "bundle", false, "write an archive for a bug report, without secrets or data; its name may follow")
	diskIOFlags(f, &cfg.IO)
	etcdFlags(f, &cfg.Etcd)
	return cmd
}

func writeFinding(w io.Writer, f doctor.Finding) {
	label := string(f.State)
	if f.State == doctor.Fail {
		label = "FAIL"
	}
	// Process names and error texts come from outside Firn, so make them printable.
	fmt.Fprintf(w, "%-4s  %-9s  %s\n", label, f.Check, textfmt.Printable(strings.ReplaceAll(f.What, "\n", "; ")))
	if f.Remedy != "" {
		fmt.Fprintf(w, "%17s%s\n", "", textfmt.Printable(f.Remedy))
	}
}

// printVerdict sums a report up. It returns an error if a check has failed, unless a bundle was the aim.
func printVerdict(c *term.Console, report doctor.Report) error {
	warnings, failures := report.Count(doctor.Warn), report.Count(doctor.Fail)
	err := c.Print(report, func(w io.Writer) {
		switch {
		case report.Bundle != "":
			fmt.Fprintf(w, "\nwrote %s: it has names and addresses, but no secrets or data\n", report.Bundle)
		case failures > 0:
			fmt.Fprintf(w, "\n%d %s, %d %s\n",
				failures, textfmt.Plural(failures, "failure"), warnings, textfmt.Plural(warnings, "warning"))
		case warnings > 0:
			fmt.Fprintf(w, "\nnothing failed, %d %s\n", warnings, textfmt.Plural(warnings, "warning"))
		default:
			fmt.Fprintln(w, "\nall is well")
		}
	})
	if err == nil && failures > 0 && report.Bundle == "" {
		err = term.Shown(block.Errorf(block.Internal, "something failed"))
	}
	return err
}
