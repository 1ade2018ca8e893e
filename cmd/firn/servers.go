package main

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/cli"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/enroll"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/server"
)

const indexCacheHelp = "memory for caching the indexes of all disks (default: 1/16 of the memory)"
const indexJournalHelp = "faster overwrites on large disks; start once with =false before going back to 0.3.0"

func newUp(c *term.Console) *cobra.Command {
	cfg := server.DefaultUp()
	cmd := &cobra.Command{
		Use: "up", Short: "Run everything in one process: etcd, storage nodes and a gateway", Args: cobra.NoArgs,
		Example: "  firn up --volume demo=10G\n" +
			"  firn up --nodes 3 --data /srv/firn --volume vm1=100G --volume vm2=100G\n" +
			"  firn up --join TOKEN --disk /srv/disk1 --disk /srv/disk2",
	}
	f := cmd.Flags()
	f.StringVar(&cfg.Data, "data", cfg.Data, "folder for everything")
	f.IntVar(&cfg.Nodes, "nodes", 0,
		"number of storage nodes; with 3 or more, new volumes have 3 replicas (default 1, or as many as before)")
	f.Var(&cfg.Capacity, "capacity", "how much each node may fill (default: most of what is free, shared equally)")
	f.StringArrayVar(&cfg.Volumes, "volume", nil, "NAME=SIZE: create this volume if it is missing; may be repeated")
	f.StringArrayVar(&cfg.Disks, "disk", nil,
		"PATH[=SIZE]: a folder on its own disk, or a raw device, always for node 1; may be repeated (default: as before, or in --data)")
	f.StringVar(&cfg.Adopt, "adopt", "", "after --data was lost, go on with the raw devices of this `CLUSTER`")
	term.FlagOnly(cmd, "adopt")
	f.StringVar(&cfg.Join, "join", "", "join the cluster whose 'firn invite' has printed this `TOKEN`")
	f.StringSliceVar(&cfg.Peers, "peers", nil, "form, join or find a cluster of the servers at these addresses or DNS names")
	f.IntVar(&cfg.InitialServers, "initial-servers", cfg.InitialServers, "with --peers: how many servers a new cluster needs")
	f.StringVar(&cfg.JoinSecrets, "join-secrets", "", "with --peers: `DIR` with the secrets named server, controller and node")
	f.DurationVar(&cfg.StopWait, "stop-wait", 0, "when asked to stop, go on for up to this long while the cluster needs this server")
	f.StringVar(&cfg.Address, "address", "", cli.AddressHelp)
	f.DurationVar(&cfg.CertLifetime, "cert-lifetime", cfg.CertLifetime,
		"how long the cluster's own certificates are valid; they are renewed after a third of it")
	replaceAfterFlag(f, &cfg.ReplaceAfter)
	repairFlags(f, &cfg.Repair)
	c.ProfileFlag(f)
	f.StringArrayVar(&cfg.DropDamaged, "drop-damaged", nil,
		"give up the record with this `KEY` in etcd, if it is damaged; firn health names such keys")
	term.FlagOnly(cmd, "drop-damaged")
	f.BoolVar(&cfg.Wire, "wire", false, "connect nodes and gateway by TCP over loopback instead of in memory")
	f.Var(&cfg.IndexCache, "index-cache", indexCacheHelp)
	f.BoolVar(&cfg.IndexJournal, "index-journal", cfg.IndexJournal, indexJournalHelp)
	tierFlags(f, &cfg.Tier)
	diskIOFlags(f, &cfg.IO)
	rdmaFlags(f, &cfg.RDMA)
	frontendFlags(cmd, &cfg.Frontend, " (default: ssd in --data)")
	serve(cmd, c, "warn", nil, func(ctx context.Context, p server.Process) error {
		if err := server.CheckUpNodes(cfg.Nodes); err != nil && f.Changed("nodes") {
			return err
		}
		if t, err := enroll.ParseToken(cfg.Join); err == nil && c.Search.MayServe(t) != nil {
			return c.Search.MayServe(t)
		}
		cfg.Frontend.SSD.Exact = f.Changed("ssd-size")
		return cfg.Run(ctx, p)
	}, func(w io.Writer, s server.Started) {
		fmt.Fprintf(w, "firn up: %d %s, data in %s\n\n", s.Nodes, textfmt.Plural(s.Nodes, "node"),
			textfmt.QuotePath(cfg.Data))
		if s.Server != "" {
			fmt.Fprintf(w, "this is %s, at %s; `firn server ls` lists the others\n\n", s.Server, s.Address)
		}
		if dir := c.Search.Enrolment(); dir != "" { // the usual advice, with its mkfs, would reach that cluster
			fmt.Fprintf(w, "NBD   %s\nAPI   %s\n\nCommands on this machine go to the cluster of %s.\nTo reach this server, add --profile none.\n",
				s.NBD, s.API, textfmt.QuotePath(dir))
			return
		}
		a := announcement{Started: s, Config: &cfg.Frontend}
		a.describe(w)
		if len(s.Volumes) == 0 && s.Server == "" {
			fmt.Fprintf(w, "\nno volumes yet: %s\n", a.creation())
		}
	})
	return cmd
}

func newGateway(c *term.Console, r *term.Remote) *cobra.Command {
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
	rdmaFlags(f, &cfg.RDMA)
	frontendFlags(cmd, &cfg.Frontend, "")
	f.BoolVar(&cfg.StrictReads, "strict-reads", false,
		"read only from leaders, and cache nothing; for a virtual machine that may be paused")
	serve(cmd, c, "info", []string{"id", "data", "etcd"}, func(ctx context.Context, p server.Process) error {
		cfg.Frontend.SSD.Exact = f.Changed("ssd-size")
		return cfg.Run(ctx, p)
	}, func(w io.Writer, s server.Started) { announcement{Started: s, Config: &cfg.Frontend}.describe(w) })
	rm := cli.GatewayRm(r)
	r.Flags(rm)
	cmd.AddCommand(rm)
	return cmd
}

func newNode(c *term.Console, r *term.Remote) *cobra.Command {
	cfg := server.DefaultNode()
	cmd := &cobra.Command{
		Use: "node --id ID --disk DIR[=SIZE]... --etcd URLS", Short: "Store replicas; `node ls` lists the nodes, `node drain` empties one",
		Args:    cobra.NoArgs,
		Example: "  firn node --id 1 --disk /srv/disk1 --disk /srv/disk2=2T --etcd http://etcd:2379 \\\n    --listen 10.0.0.1:7410 --tls-cert n1.pem --tls-key n1.key --tls-ca ca.pem",
	}
	f := cmd.Flags()
	f.Uint32Var(&cfg.ID, "id", 0, "number of this node, unique in the cluster; never change it")
	f.StringArrayVar(&cfg.Disks, "disk", nil,
		"folder on its own disk or raw device, and how much of it to fill (default: all); may be repeated")
	f.StringVar(&cfg.Notes, "notes", cfg.Notes, notesHelp)
	etcdFlags(f, &cfg.Etcd)
	diskIOFlags(f, &cfg.IO)
	f.StringVar(&cfg.Listen, "listen", cfg.Listen, "serve nodes and gateways here")
	f.StringVar(&cfg.Advertise, "advertise", "",
		"HOST:PORT at which others reach --listen (default: its address, or this machine's)")
	rdmaFlags(f, &cfg.RDMA)
	term.HTTPFlags(f, &cfg.HTTP, "serve /healthz, /readyz and /metrics here")
	f.StringVar(&cfg.Zone, "zone", "", "failure zone: replicas are spread over zones")
	replaceAfterFlag(f, &cfg.ReplaceAfter)
	repairFlags(f, &cfg.Repair)
	f.BoolVar(&cfg.Balance, "balance", cfg.Balance,
		"move replicas from full disks to emptier ones; --balance=false on all nodes: never")
	f.Var(&cfg.IndexCache, "index-cache", indexCacheHelp)
	f.BoolVar(&cfg.IndexJournal, "index-journal", cfg.IndexJournal, indexJournalHelp)
	tierFlags(f, &cfg.Tier)
	term.TLSFlags(f, &cfg.TLS)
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
// command line or elsewhere. describe tells of the role once it is ready.
func serve(cmd *cobra.Command, c *term.Console, level string, required []string,
	run func(context.Context, server.Process) error, describe func(io.Writer, server.Started)) {
	term.LogFlag(cmd, &level, level)
	auditFile := cmd.Flags().String("audit-file", "",
		"write the audit log to this `FILE`; -: standard error (default: the journal, or the log at level info)")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		log, err := term.StartLog(c, level)
		if err != nil {
			return err
		}
		for _, name := range required {
			if !cmd.Flags().Changed(name) {
				return block.Errorf(block.Invalid, "--%s is missing; see `%s --help`", name, cmd.CommandPath())
			}
		}
		return run(cmd.Context(), server.Process{
			Log:       log,
			Version:   version(),
			Progress:  c,
			AuditFile: *auditFile,
			Stderr:    c.Err,
			Ready:     func(s server.Started) error { return printReady(c, s, func(w io.Writer) { describe(w, s) }) },
		})
	}
}

// readyView is what a role prints with --json once it is ready.
type readyView struct {
	Ready   bool                  `json:"ready"`
	Cluster string                `json:"cluster_id"`
	NBD     string                `json:"nbd,omitempty"`
	ISCSI   string                `json:"iscsi,omitempty"`
	API     string                `json:"api,omitempty"`
	HTTP    string                `json:"http,omitempty"`
	Listen  string                `json:"listen,omitempty"`
	Volumes cli.List[*api.Volume] `json:"volumes,omitempty"`
}

// printReady prints that a role is ready. text writes what comes before that.
func printReady(c *term.Console, s server.Started, text func(io.Writer)) error {
	v := readyView{true, s.Cluster.String(), s.NBD, s.ISCSI, s.API, s.HTTP, s.Listen, s.Volumes}
	return c.Print(v, func(w io.Writer) {
		text(w)
		fmt.Fprintln(w, "\nready; Ctrl-C stops")
	})
}
