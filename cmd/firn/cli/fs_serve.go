package cli

import (
	"cmp"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/host/nfs"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

const fsServeLong = `Serve a file system, or stand by while another machine does. Run this as root on two
machines or more. When the one that serves is lost, another takes its place, and
programs on the clients only notice a pause. The old one can never write again.

Clients reach the file system only through --listen, with 'firn fs mount'. No NFS port
is opened. Beyond loopback, --listen needs TLS or --insecure. A host that 'firn access'
lets use the volume NAME.fs has all rights to all files.

The server reports to the gateway at --api, with the same certificates. That lets hosts
find it, 'firn health' watch it, and the folder .snapshots show the volume's snapshots.

Each file system needs its own 'firn fs serve', and on one machine its own port.`

func fsServe(r *term.Remote) *cobra.Command {
	var o nfs.ServeOptions
	var level string
	cmd := &cobra.Command{
		Use: "serve NAME", Short: "Serve a file system, or stand by for it", Args: cobra.ExactArgs(1),
		Long: fsServeLong,
		Example: "  firn fs serve home --listen :7420 --gateway gw1:10809,gw2:10809 --api gw1:7400 \\\n" +
			"    --tls-cert fs1.pem --tls-key fs1.key --tls-ca ca.pem",
		RunE: func(cmd *cobra.Command, args []string) error {
			log, err := term.StartLog(r.Console, level)
			if err != nil {
				return err
			}
			o.Stderr = term.Unguarded(r.Err)
			return nfs.Serve(cmd.Context(), clusterOf(r), args[0], o, log)
		},
	}
	cmd.Flags().StringVar(&o.Listen, "listen", nfs.DefaultListen, "address for firn fs mount and firn fs show")
	cmd.Flags().StringVar(&o.Advertise, "advertise", "",
		"address at which hosts reach --listen (default: its host, or this machine's name)")
	machineFlags(cmd.Flags(), &o.Machine)
	term.LogFlag(cmd, &level, "info")
	return cmd
}

func fsSweep() *cobra.Command {
	return &cobra.Command{
		Use: "sweep FOLDER", Short: "Free the volume once the firn fs serve that started this has ended",
		Args: cobra.ExactArgs(1), Hidden: true,
		RunE: func(_ *cobra.Command, args []string) error {
			return nfs.Sweep(args[0])
		},
	}
}

func fsStatus(c *term.Remote) *cobra.Command {
	var servers []string
	cmd := &cobra.Command{
		Use: "show NAME", Aliases: []string{"status"},
		Short: "Show the servers, hosts and space of a file system", Args: cobra.ExactArgs(1),
		Long: `Ask the servers of a file system which of them serves, which hosts use it, and how full
it is. This fails if none serves, and warns if none stands by.`,
		Example: "  firn fs show home\n  firn fs show home --server fs1",
		RunE: func(cmd *cobra.Command, args []string) error {
			v, err := nfs.Survey(cmd.Context(), clusterOf(c), args[0], servers, c)
			if v == nil {
				return err
			}
			return cmp.Or(c.Print(v, func(w io.Writer) { writeFSStatus(w, v) }), err)
		},
	}
	serverFlag(cmd, &servers)
	return cmd
}

func serverFlag(cmd *cobra.Command, addrs *[]string) {
	cmd.Flags().StringSliceVar(addrs, "server", nil,
		"machines that run firn fs serve for the file system, as HOST or HOST:PORT (default: ask --api)")
}

func writeFSStatus(w io.Writer, v *nfs.Status) {
	fmt.Fprintln(w, "SERVER\tHOST\tROLE\tNOTES")
	for _, s := range v.Servers {
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", s.Addr, textfmt.OrDash(textfmt.Printable(s.Host)),
			textfmt.Printable(s.Role), textfmt.OrDash(textfmt.Printable(s.Problem)))
	}
	if b := v.Serving(); v.Server != "" {
		fmt.Fprintf(w, "\nsize\t%s\nfree\t%s\nopen files\t%d\nhosts\t%s\n", units.FormatSize(b.SizeBytes),
			units.FormatSize(b.FreeBytes), b.OpenFiles,
			textfmt.OrDash(textfmt.Printable(strings.Join(b.Hosts, ", "))))
	}
	for _, text := range v.Warnings {
		fmt.Fprintln(w, "warning:", text)
	}
}
