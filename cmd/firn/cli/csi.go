package cli

import (
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/host/csi"
)

const csiLong = `Serve the Container Storage Interface (CSI), so that Kubernetes can create,
attach and mount volumes.

--controller creates, grows and removes volumes, through the admin API of a gateway.
One instance is enough. --node runs on every machine that uses volumes, as root. It
attaches them like 'firn attach --exclusive', and needs the programs mount, blkid,
mkfs and fsck, and cryptsetup for encrypted volumes. A second process, the keeper,
keeps the devices connected. They go on working while the driver is stopped. In a
container, use --external-keeper: I/O over TLS and to shared files needs the keeper.`

// CSI returns `firn csi`. version is that of the program.
func CSI(r *term.Remote, version string) *cobra.Command {
	cfg := csi.Config{Version: version}
	var level string
	cmd := &cobra.Command{
		Use: "csi", Short: "Serve volumes to Kubernetes, as a CSI driver", Args: cobra.NoArgs, Long: csiLong,
		Example: "  firn csi --controller --endpoint unix:///csi/csi.sock --api gw1:7400\n" +
			"  firn csi --node --endpoint unix:///csi/csi.sock --gateway gw1:10809,gw2:10809",
		RunE: func(cmd *cobra.Command, args []string) error {
			log, err := term.StartLog(r.Console, level)
			if err != nil {
				return err
			}
			return csi.Run(cmd.Context(), clusterOf(r), cfg, log)
		},
	}
	cmd.Flags().StringVar(&cfg.Endpoint, "endpoint", "unix:///csi/csi.sock", "socket to serve")
	cmd.Flags().BoolVar(&cfg.Controller, "controller", false, "create, grow and remove volumes")
	cmd.Flags().BoolVar(&cfg.Node, "node", false, "attach and mount volumes on this machine")
	cmd.Flags().StringVar(&cfg.Name, "driver", "csi.firn.io",
		"name of the driver; several Firn clusters need a name each")
	cmd.Flags().StringVar(&cfg.Zone, "zone", "",
		"the part of the Kubernetes cluster that can reach this Firn cluster; empty: all of it")
	cmd.Flags().BoolVar(&cfg.Machine.ExternalDaemon, "external-keeper", false,
		"use the keeper that 'firn csi keeper RUN-DIR --standalone' runs in another container")
	cmd.Flags().StringVar(&cfg.NodeName, "node-name", "", "this node's name in Kubernetes")
	cmd.Flags().Int64Var(&cfg.MaxVolumes, "max-volumes", 0, "volumes on this node; 0: automatic; -1: any")
	cmd.Flags().BoolVar(&cfg.RegisteredOnly, "registered-only", false, "refuse nodes that have not registered")
	term.LogFlag(cmd, &level, "info")
	machineFlags(cmd.Flags(), &cfg.Machine)
	cmd.AddCommand(csiDeviceDaemon(r.Console))
	r.Flags(cmd)
	return cmd
}

func csiDeviceDaemon(c *term.Console) *cobra.Command {
	var standalone bool
	var stopWait time.Duration
	cmd := &cobra.Command{
		Use: "keeper DIR", Short: "Keep the devices of this machine connected", Args: cobra.ExactArgs(1), Hidden: true,
		RunE: func(cmd *cobra.Command, args []string) error {
			log, err := term.StartLog(c, "info")
			if err != nil {
				return err
			}
			return csi.RunKeeper(cmd.Context(), args[0], standalone, stopWait, log)
		},
	}
	cmd.Flags().BoolVar(&standalone, "standalone", false, "serve a driver that has --external-keeper, until stopped")
	cmd.Flags().DurationVar(&stopWait, "stop-wait", 0, "when asked to stop, go on for up to this long while devices are in use")
	return cmd
}
