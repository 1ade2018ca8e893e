package cli

import (
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/host/nfs"
)

const fsMountLong = `Mount a file system with the kernel's NFS client. A small background process, the relay,
connects it to the machine that serves. While there is none, programs wait. The gateway at
--api knows the servers. A host that may not use the admin API names one of them in --server,
and learns the others from it.

The relay ends when the file system is unmounted. If it was killed, programs wait until
the same command is run again.`

func fsMount(r *term.Remote) *cobra.Command {
	c := r.Console
	var o nfs.MountOptions
	var foreground bool
	cmd := &cobra.Command{
		Use: "mount NAME FOLDER", Short: "Mount a file system on this machine", Args: cobra.ExactArgs(2),
		Long: fsMountLong,
		Example: "  firn fs mount home /mnt/home --server fs1,fs2 \\\n" +
			"    --tls-cert web1.pem --tls-key web1.key --tls-ca ca.pem",
		RunE: func(cmd *cobra.Command, args []string) error {
			o.Name, o.Dir, o.UseAPI = args[0], args[1], cmd.Flags().Changed("api")
			log, err := term.StartLog(c, o.LogLevel)
			if err != nil {
				return err
			}
			show := func(v nfs.Mounted) error { return showMounted(c, v) }
			if foreground {
				return nfs.Relay(cmd.Context(), clusterOf(r), o, c, log, show)
			}
			v, err := nfs.Mount(cmd.Context(), clusterOf(r), o, c, func(int) {})
			if err != nil {
				return err
			}
			return show(v)
		},
	}
	serverFlag(cmd, &o.Servers)
	cmd.Flags().BoolVar(&o.ReadOnly, "read-only", false, "mount it read-only")
	cmd.Flags().DurationVar(&o.Wait, "wait", 0, "how long to keep trying if no machine serves at first")
	cmd.Flags().BoolVar(&foreground, "foreground", false,
		"run the relay in the foreground, and unmount at SIGTERM, as under systemd")
	term.LogFlag(cmd, &o.LogLevel, "info")
	return cmd
}

func showMounted(c *term.Console, v nfs.Mounted) error {
	return c.Print(v, func(w io.Writer) {
		if v.PID == 0 {
			fmt.Fprintf(w, "%s is mounted on %s already; to change its servers or options, unmount it first\n",
				v.Name, v.Path)
			return
		}
		fmt.Fprintf(w, "%s is mounted on %s\n", v.Name, v.Path)
		for _, text := range v.Warnings {
			fmt.Fprintf(w, "warning: %s\n", text)
		}
	})
}

func fsUmount(c *term.Console) *cobra.Command {
	var force bool
	var consent term.Consent
	cmd := &cobra.Command{
		Use: "umount FOLDER", Short: "Unmount a file system", Args: cobra.ExactArgs(1),
		Long: `Unmount a file system; its relay then ends by itself. umount(8) does the same. If no
server will come back, --force makes the requests that wait fail, and loses what
programs have not synced.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			confirm := func(v nfs.Mounted) error {
				return c.Confirm(cmd.Context(), consent, term.Question{Text: "This unmounts " + v.Name + " from " +
					v.Path + " at once. Data that have not reached its server are lost."})
			}
			v, err := nfs.Unmount(cmd.Context(), args[0], force, confirm, c)
			if err != nil {
				return err
			}
			return c.Print(v, func(w io.Writer) { fmt.Fprintf(w, "%s is unmounted from %s\n", v.Name, v.Path) })
		},
	}
	cmd.Flags().BoolVar(&force, "force", false, "unmount even if it is in use; requests that wait fail")
	term.FlagOnly(cmd, "force")
	consent.Register(cmd)
	return cmd
}
