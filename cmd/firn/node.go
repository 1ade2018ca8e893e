package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/cmd/firn/cli"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/units"
)

const (
	defaultListen   = "127.0.0.1:7410"
	defaultNodeHTTP = "127.0.0.1:7490"
)

// parseDisk parses DIR or DIR=SIZE. A '=' that is followed by a '/' belongs to the path. So a
// folder with '=' in its own name must be written with a '/' at the end.
func parseDisk(text string) (node.DiskConfig, error) {
	d := node.DiskConfig{Dir: text}
	if at := strings.LastIndexByte(text, '='); at >= 0 && !strings.Contains(text[at:], "/") {
		n, err := units.ParseSize(text[at+1:])
		if err != nil {
			return d, block.Wrap(block.Invalid, err,
				"--disk %s (a folder with '=' in its name is written with '/' at the end)", text)
		}
		if err := checkCapacity(n); err != nil {
			return d, block.Wrap(block.Invalid, err, "--disk %s", text)
		}
		d.Dir, d.CapacityBytes = text[:at], n
	}
	if d.Dir == "" {
		return d, block.Errorf(block.Invalid, "--disk %q: write it as DIR or DIR=SIZE", text)
	}
	return d, nil
}

// checkCapacity rejects a disk capacity that is too small, before anything is created on the disk. A capacity
// of 0 means the whole disk.
func checkCapacity(n int64) error {
	if least := seglog.MinBytes(seglog.Superblock{SegmentBytes: node.DefaultPace.SegmentBytes}); n != 0 && n < least {
		return block.Errorf(block.Invalid, "a disk needs at least %s", units.FormatSize(least))
	}
	return nil
}

// nodeFlags holds the flags of `firn node`.
type nodeFlags struct {
	id                      uint32
	disks                   []string
	etcd                    daemon.EtcdFlags
	listen, advertise, zone string
	http                    daemon.HTTPFlags
	tls                     certs.Mutual
	replaceAfter            time.Duration
	balance                 bool
	tier                    tierFlags
	logLevel                string
}

func newNode(c *console.Console, r *console.Remote) *cobra.Command {
	var flags nodeFlags
	cmd := &cobra.Command{
		Use: "node --id ID --disk DIR[=SIZE]... --etcd URLS", Short: "Store replicas; `node ls` lists the nodes, `node drain` empties one",
		Args:    cobra.NoArgs,
		Example: "  firn node --id 1 --disk /srv/disk1 --disk /srv/disk2=2T --etcd http://etcd:2379 \\\n    --listen 10.0.0.1:7410 --tls-cert n1.pem --tls-key n1.key --tls-ca ca.pem",
		RunE: func(cmd *cobra.Command, args []string) error {
			log, err := daemon.StartLog(c, flags.logLevel)
			if err != nil {
				return err
			}
			if err := required(cmd, "id", "disk", "etcd"); err != nil {
				return err
			}
			if err := flags.check(); err != nil {
				return err
			}
			certificates, err := flags.tls.Open()
			if err != nil {
				return err
			}
			disks, err := flags.diskConfigs()
			if err != nil {
				return err
			}
			return daemon.ServeUntil(cmd.Context(), log,
				func(ctx context.Context, parts *daemon.Stack, _ func(error)) error {
					return flags.open(ctx, c, disks, certificates, parts)
				})
		},
	}
	f := cmd.Flags()
	f.Uint32Var(&flags.id, "id", 0, "number of this node, unique in the cluster; never change it")
	f.StringArrayVar(&flags.disks, "disk", nil,
		"folder on its own disk, and how much of the disk to fill (default: all); may be repeated")
	flags.etcd.Register(f)
	f.StringVar(&flags.listen, "listen", defaultListen, "serve nodes and gateways here")
	f.StringVar(&flags.advertise, "advertise", "",
		"HOST:PORT at which others reach --listen (default: its address, or this machine's)")
	flags.http.Register(f, defaultNodeHTTP, "serve /healthz, /readyz and /metrics here")
	f.StringVar(&flags.zone, "zone", "", "failure zone: replicas are spread over zones")
	f.DurationVar(&flags.replaceAfter, "replace-after", 0, replaceAfterUsage)
	f.BoolVar(&flags.balance, "balance", true,
		"move replicas from full disks to emptier ones; --balance=false on all nodes: never")
	flags.tier.register(f)
	console.TLSFlags(f, &flags.tls)
	daemon.LogFlag(cmd, &flags.logLevel, "info")
	for _, sub := range []*cobra.Command{cli.NodeLs(r), cli.NodeDrain(r), cli.NodeRm(r)} {
		r.Flags(sub)
		cmd.AddCommand(sub)
	}
	return cmd
}

func (f *nodeFlags) check() error {
	if f.id == 0 || f.id > meta.MaxNodeID {
		return block.Errorf(block.Invalid, "--id %d: use 1 to %d", f.id, meta.MaxNodeID)
	}
	if err := errors.Join(address.Check("--listen", f.listen), address.Check("--http", f.http.Addr),
		f.etcd.Check()); err != nil {
		return err
	}
	if err := f.tls.Guard("--listen", f.listen); err != nil {
		return err
	}
	return errors.Join(checkReplaceAfter(f.replaceAfter), f.tier.check())
}

const replaceAfterUsage = "replace the replicas of a node that is down for this long, such as 30m; 0: never; set it on all nodes"

// checkReplaceAfter refuses a time that is so short that restarts would cause replacements.
func checkReplaceAfter(d time.Duration) error {
	if d != 0 && d < minReplaceAfter {
		return block.Errorf(block.Invalid,
			"--replace-after %v: a node that restarts or is slow is not lost; use at least %v, or 0 for never",
			d, minReplaceAfter)
	}
	return nil
}

const minReplaceAfter = time.Minute

func (f *nodeFlags) diskConfigs() ([]node.DiskConfig, error) {
	var out []node.DiskConfig
	for _, text := range f.disks {
		d, err := parseDisk(text)
		if err != nil {
			return nil, err
		}
		if slices.ContainsFunc(out, func(o node.DiskConfig) bool {
			return filepath.Clean(o.Dir) == filepath.Clean(d.Dir)
		}) {
			return nil, block.Errorf(block.Invalid, "--disk %s is given twice", d.Dir)
		}
		out = append(out, d)
	}
	return out, nil
}

// open starts the node and waits until it is ready. It pushes everything that it opens onto parts, even if it
// fails.
func (f *nodeFlags) open(ctx context.Context, c *console.Console, disks []node.DiskConfig,
	certificates *certs.Certificates, parts *daemon.Stack) error {
	certificates.LogTo(parts.Log)
	web, page, noHTTP := daemon.OpenHTTP(f.http, parts)
	advertise, err := address.ThisMachine(parts.Log, f.etcd.Endpoints).NodeAddress(ctx, f.listen, f.advertise)
	if err := errors.Join(noHTTP, err); err != nil {
		return err
	}
	if err := f.tls.CheckServer("--listen", cmp.Or(advertise, f.listen)); err != nil {
		return err
	}
	store, clusterID, err := f.etcd.Open(ctx, c, page, parts)
	if err != nil {
		return err
	}
	etcdCertificates, err := f.etcd.Certificates()
	if err != nil {
		return err
	}
	page.Metrics.MustRegister(daemon.CertificateMetrics(certificates, etcdCertificates))
	id := block.NodeID(f.id)
	if slices.ContainsFunc(disks, func(d node.DiskConfig) bool { return daemon.Missing(d.Dir) }) {
		// A start that is refused must not leave a new folder behind.
		free := func(ctx context.Context) error { return nodeFree(ctx, store, id, 0) }
		if err := c.Waiting(ctx, "registering", func(ctx context.Context) error {
			return daemon.AwaitPlace(ctx, parts.Log, free)
		}); err != nil {
			return err
		}
	}
	cold, err := f.tier.open(ctx, clusterID, store, parts)
	if err != nil {
		return err
	}
	cfg := storageConfig{
		id: id, cluster: clusterID, listen: f.listen, advertise: advertise, zone: f.zone, disks: disks,
		store: store, replaceAfter: f.replaceAfter, stay: !f.balance, metrics: page.Metrics, cold: cold,
		coldAfter: time.Duration(f.tier.after),
		coldKeep:  time.Duration(f.tier.keep),
		network: func(l loop.Loop, id transport.Identity, _ string) transport.Network {
			return tcpNetwork(l, id, certificates, parts.Log)
		},
	}
	var s *storage
	err = c.Waiting(ctx, "opening the disks", func(ctx context.Context) (err error) {
		s, err = openStorage(ctx, cfg, parts)
		return err
	})
	if err != nil {
		return err
	}
	if err := s.start(ctx, cfg, parts); err != nil {
		return err
	}
	v := readyView{Ready: true, Cluster: clusterID.String(), Listen: s.node.Addr()}
	if web != nil {
		v.HTTP = web.Addr().String()
	}
	page.Set(s.ready, nil)
	parts.Push("readiness", func(context.Context) error { page.WaitsFor("it is stopping"); return nil })
	if err := c.Waiting(ctx, "starting", s.awaitStarted); err != nil {
		return err
	}
	addProcessors(len(disks))
	return c.Print(v, func(w io.Writer) {
		fmt.Fprintf(w, "node %d serves on %s\nready; Ctrl-C stops\n", id, v.Listen)
	})
}
