package cli

import (
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/host/attach"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
	"firn.io/firn/web"
)

const attachLong = `Attach a volume as a block device of this machine: /dev/nbdN, and /dev/firn/NAME.

A small background process keeps the device connected. If the gateway fails, it
connects to the same gateway again or to another one of the cluster, and the kernel
repeats all unanswered requests. Programs that use the device notice a pause but no
error, unless --dead-time limits the pause. If the volume grows, the device grows too.

Attaching an attached volume changes nothing. If the background process was stopped
or killed, the device works until its connections break; run the same command again
to keep it connected. Without --gateway, it keeps the gateways that it had.

With --encrypt, /dev/firn/NAME is a dm-crypt device, and only ciphertext leaves this
machine. An empty volume gets a LUKS2 header first; one with other data is refused.
Without the key, nobody can read the volume, its snapshots or its backups.

'firn detach NAME' detaches the volume.`

// Attach returns `firn attach` and its subcommands.
func Attach(c *term.Console) *cobra.Command {
	o := attach.Options{Summary: web.Without}
	var foreground bool
	cmd := &cobra.Command{
		Use: "attach NAME", Short: "Attach a volume as a block device of this machine", Args: cobra.ExactArgs(1),
		Long: attachLong,
		Example: "  firn attach db\n  firn attach db --gateway gw1:10809,gw2:10809\n  mkfs.ext4 /dev/firn/db\n" +
			"  firn attach db --encrypt --key-file /etc/firn/db.key\n" +
			"  firn attach db@monday   # a snapshot, read-only",
		RunE: func(cmd *cobra.Command, args []string) error {
			log, err := term.StartLog(c, o.LogLevel)
			if err != nil {
				return err
			}
			o.DefaultGateways, o.Search = !cmd.Flags().Changed("gateway"), c.Search
			o.Stderr = term.Unguarded(c.Err)
			show := func(v attach.View) error { return showAttached(c, o, v) }
			if foreground {
				return attach.Keep(cmd.Context(), args[0], &o, log, show)
			}
			v, err := attach.Start(cmd.Context(), args[0], &o, log, c)
			if err != nil {
				return err
			}
			return show(v)
		},
	}
	flags := cmd.Flags()
	gatewayFlag(flags, &o.Gateways)
	c.ProfileFlag(flags)
	flags.IntVar(&o.Connections, "connections", 1,
		"number of parallel connections; more are faster, but slower to fail over")
	flags.StringVar(&o.Device, "device", "", "device to use, /dev/nbdN (default: any free one)")
	flags.IntVar(&o.BlockSize, "block-size", 0,
		"logical block size of the device in bytes, 512 or 4096 (default: the volume's)")
	flags.BoolVar(&o.Exclusive, "exclusive", false,
		"keep all other hosts off the volume until this one detaches it, or has been gone for some seconds")
	term.FlagOnly(cmd, "exclusive")
	flags.DurationVar(&o.RequestTime, "request-time", 0,
		"resend unanswered requests on a new connection after this long (default: never; 30s with several connections)")
	flags.DurationVar(&o.DeadTime, "dead-time", 0, "fail requests after this long without a gateway; 0: they wait")
	flags.DurationVar(&o.Wait, "wait", 0, "how long to keep trying if no gateway answers at first")
	flags.StringVar(&o.TLS.CA, "tls-ca", "", "PEM authorities of the gateways' certificates; makes TLS mandatory")
	flags.StringVar(&o.TLS.Cert, "tls-cert", "", "PEM certificate to show to gateways; needs --tls-ca")
	flags.StringVar(&o.TLS.Key, "tls-key", "", "PEM key of --tls-cert")
	flags.StringVar(&o.TokenFile, "token-file", "", "present the token in this file, over TLS or within this machine")
	flags.BoolVar(&o.Key.Encrypt, "encrypt", false,
		"encrypt on this machine, with LUKS2; an empty volume is formatted first")
	flags.StringVar(&o.Key.File, "key-file", "", "file with the key for --encrypt; -: standard input")
	flags.StringVar(&o.Key.Command, "key-command", "",
		"shell command that prints the key for --encrypt; $FIRN_VOLUME names the volume")
	flags.BoolVar(&foreground, "foreground", false, "stay in the foreground, as under systemd")
	flags.StringVar(&o.HTTP, "http", "", "serve /healthz, /readyz and /metrics of this attachment here; empty: nowhere")
	term.LogFlag(cmd, &o.LogLevel, "info")
	runDirFlag(cmd.PersistentFlags(), &o.RunDir)
	cmd.AddCommand(attachLs(c, &o.RunDir), attachUdev(c, &o.RunDir))
	return cmd
}

func gatewayFlag(f *pflag.FlagSet, gateways *[]string) {
	f.StringSliceVar(gateways, "gateway", []string{api.DefaultNBD}, "NBD addresses of gateways, in order of preference")
}

func runDirFlag(f *pflag.FlagSet, dir *string) {
	f.StringVar(dir, "run-dir", attach.DefaultRunDir, "folder with the state of this machine's attachments")
}

// machineFlags adds the flags of a command that attaches volumes for its own use.
func machineFlags(f *pflag.FlagSet, o *attach.MachineOptions) {
	gatewayFlag(f, &o.Gateways)
	runDirFlag(f, &o.RunDir)
	f.StringVar(&o.TLS.CA, "nbd-tls-ca", "",
		"PEM authorities of the gateways' NBD certificates; makes TLS mandatory")
	f.StringVar(&o.TLS.Cert, "nbd-tls-cert", "", "PEM certificate to show over NBD; needs --nbd-tls-ca")
	f.StringVar(&o.TLS.Key, "nbd-tls-key", "", "PEM key of --nbd-tls-cert")
}

func showAttached(c *term.Console, o attach.Options, v attach.View) error {
	if v.Others != "" && !v.Exclusive {
		fmt.Fprintf(c.Err, "firn: warning: volume %s is also in use by %s; a file system that both mount is lost (see --exclusive)\n",
			v.Export, v.Others)
	}
	if !o.DefaultGateways && !slices.Equal(v.Gateways, o.Gateways) {
		fmt.Fprintf(c.Err,
			"firn: warning: --gateway was not applied, because volume %s is already attached with %s; to change that, run `firn detach %[1]s` first\n",
			v.Export, strings.Join(v.Gateways, ","))
	}
	if v.ReadOnly && !strings.Contains(v.Export, "@") {
		fmt.Fprintf(c.Err, "firn: volume %[1]s is read-only: to write, attach a clone (`firn volume clone %[1]s NAME`)\n",
			v.Export)
	}
	return c.Print(v, func(w io.Writer) { fmt.Fprintln(w, v.Device) })
}

func attachLs(c *term.Console, dir *string) *cobra.Command {
	return &cobra.Command{
		Use: "ls", Short: "List the volumes that are attached on this machine", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			views, err := attach.List(*dir)
			if err != nil {
				return err
			}
			return c.Print(views, func(w io.Writer) {
				fmt.Fprintln(w, "VOLUME\tDEVICE\tSIZE\tGATEWAY\tCONNECTIONS\tRECONNECTS\tNOTES")
				for _, v := range views {
					fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%d/%d\t%d\t%s\n", v.Export, v.Device, units.FormatSize(v.Bytes),
						v.Gateway, v.Live, v.Connections, v.Reconnects, attachNotes(v))
				}
			})
		},
	}
}

func attachNotes(v attach.View) string {
	if v.Locked {
		return "locked"
	}
	if !v.Kept && v.TLS && v.Profile == "" {
		return "requests wait: run `firn attach " + v.Export + "` again, with its TLS flags"
	}
	if !v.Kept {
		return "lost connections are not replaced: run `firn attach " + v.Export + "` again"
	}
	return textfmt.OrDash(v.Problem)
}

// attachUdev is used by the udev rule that Firn ships.
func attachUdev(c *term.Console, dir *string) *cobra.Command {
	return &cobra.Command{
		Use: "udev DEVICE", Short: "Print the volume of a device for udev", Args: cobra.ExactArgs(1), Hidden: true,
		RunE: func(cmd *cobra.Command, args []string) error {
			v, err := attach.At(*dir, args[0])
			if err == nil {
				fmt.Fprintf(c.Out, "FIRN_VOLUME=%s\nFIRN_VOLUME_ID=%s\n", v.Export, v.Backend)
			}
			return err
		},
	}
}
