package main

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"firn.io/firn/cmd/firn/cli"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/server"
)

func newUp(c *console.Console) *cobra.Command {
	cfg := server.DefaultUp()
	cmd := &cobra.Command{
		Use: "up", Short: "Run everything in one process: etcd, storage nodes and a gateway", Args: cobra.NoArgs,
		Example: "  firn up --volume demo=10G\n" +
			"  firn up --nodes 3 --data /srv/firn --volume vm1=100G --volume vm2=100G",
	}
	f := cmd.Flags()
	f.StringVar(&cfg.Data, "data", cfg.Data, "folder for everything")
	f.IntVar(&cfg.Nodes, "nodes", 0,
		"number of storage nodes; with 3 or more, new volumes have 3 replicas (default 1, or as many as before)")
	f.Var(&cfg.Capacity, "capacity", "how much each node may fill (default: most of what is free, shared equally)")
	f.StringArrayVar(&cfg.Volumes, "volume", nil, "NAME=SIZE: create this volume if it is missing; may be repeated")
	f.BoolVar(&cfg.Wire, "wire", false, "connect nodes and gateway by TCP over loopback instead of in memory")
	tierFlags(f, &cfg.Tier)
	frontendFlags(cmd, &cfg.Frontend, " (default: ssd in --data)")
	serve(cmd, c, "warn", nil, func(ctx context.Context, p server.Process) error {
		if err := server.CheckUpNodes(cfg.Nodes); err != nil && f.Changed("nodes") {
			return err
		}
		cfg.Frontend.SSD.Exact = f.Changed("ssd-size")
		return cfg.Run(ctx, p)
	}, func(w io.Writer, s server.Started) {
		fmt.Fprintf(w, "firn up: %d %s, data in %s\n\n", s.Nodes, textfmt.Plural(s.Nodes, "node"),
			textfmt.QuotePath(cfg.Data))
		a := announcement{s, &cfg.Frontend}
		a.write(w)
		if len(s.Volumes) == 0 {
			fmt.Fprintf(w, "\nno volumes yet: %s\n", a.creation())
		}
	})
	return cmd
}

func newGateway(c *console.Console) *cobra.Command {
	cfg := server.DefaultGateway()
	cmd := &cobra.Command{
		Use: "gateway --id ID --data DIR --etcd URLS", Short: "Serve the cluster's volumes over NBD and iSCSI",
		Args:    cobra.NoArgs,
		Example: "  firn gateway --id gw1 --data /var/lib/firn-gateway --etcd http://etcd:2379 \\\n    --tls-cert gw.pem --tls-key gw.key --tls-ca ca.pem",
	}
	f := cmd.Flags()
	f.StringVar(&cfg.ID, "id", "", "name of this gateway, unique in the cluster")
	f.StringVar(&cfg.Data, "data", "", "folder that only this gateway uses")
	etcdFlags(f, &cfg.Etcd)
	frontendFlags(cmd, &cfg.Frontend, "")
	f.BoolVar(&cfg.StrictReads, "strict-reads", false,
		"read only from leaders, and cache nothing; for a virtual machine that may be paused")
	serve(cmd, c, "info", []string{"id", "data", "etcd"}, func(ctx context.Context, p server.Process) error {
		cfg.Frontend.SSD.Exact = f.Changed("ssd-size")
		return cfg.Run(ctx, p)
	}, func(w io.Writer, s server.Started) { announcement{s, &cfg.Frontend}.write(w) })
	return cmd
}

func newNode(c *console.Console, r *console.Remote) *cobra.Command {
	cfg := server.DefaultNode()
	cmd := &cobra.Command{
		Use: "node --id ID --disk DIR[=SIZE]... --etcd URLS", Short: "Store replicas; `node ls` lists the nodes, `node drain` empties one",
		Args:    cobra.NoArgs,
		Example: "  firn node --id 1 --disk /srv/disk1 --disk /srv/disk2=2T --etcd http://etcd:2379 \\\n    --listen 10.0.0.1:7410 --tls-cert n1.pem --tls-key n1.key --tls-ca ca.pem",
	}
	f := cmd.Flags()
	f.Uint32Var(&cfg.ID, "id", 0, "number of this node, unique in the cluster; never change it")
	f.StringArrayVar(&cfg.Disks, "disk", nil,
		"folder on its own disk, and how much of the disk to fill (default: all); may be repeated")
	etcdFlags(f, &cfg.Etcd)
	f.StringVar(&cfg.Listen, "listen", cfg.Listen, "serve nodes and gateways here")
	f.StringVar(&cfg.Advertise, "advertise", "",
		"HOST:PORT at which others reach --listen (default: its address, or this machine's)")
	console.HTTPFlags(f, &cfg.HTTP, "serve /healthz, /readyz and /metrics here")
	f.StringVar(&cfg.Zone, "zone", "", "failure zone: replicas are spread over zones")
	f.DurationVar(&cfg.ReplaceAfter, "replace-after", 0,
		"replace the replicas of a node that is down for this long, such as 30m; 0: never; set it on all nodes")
	f.BoolVar(&cfg.Balance, "balance", cfg.Balance,
		"move replicas from full disks to emptier ones; --balance=false on all nodes: never")
	tierFlags(f, &cfg.Tier)
	console.TLSFlags(f, &cfg.TLS)
	serve(cmd, c, "info", []string{"id", "disk", "etcd"},
		func(ctx context.Context, p server.Process) error { return cfg.Run(ctx, p) },
		func(w io.Writer, s server.Started) { fmt.Fprintf(w, "node %d serves on %s", cfg.ID, s.Listen) })
	for _, sub := range []*cobra.Command{cli.NodeLs(r), cli.NodeDrain(r), cli.NodeRm(r)} {
		r.Flags(sub)
		cmd.AddCommand(sub)
	}
	return cmd
}

// serve makes cmd run a role, with level as the default of --log-level. The required flags must be set, on the
// command line or elsewhere. announce describes the role once it is ready.
func serve(cmd *cobra.Command, c *console.Console, level string, required []string,
	run func(context.Context, server.Process) error, announce func(io.Writer, server.Started)) {
	console.LogFlag(cmd, &level, level)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		log, err := console.StartLog(c, level)
		if err != nil {
			return err
		}
		for _, name := range required {
			if !cmd.Flags().Changed(name) {
				return block.Errorf(block.Invalid, "--%s is missing; see `%s --help`", name, cmd.CommandPath())
			}
		}
		return run(cmd.Context(), server.Process{
			Log:      log,
			Version:  version(),
			Progress: c,
			Ready:    func(s server.Started) error { return printReady(c, s, func(w io.Writer) { announce(w, s) }) },
		})
	}
}
