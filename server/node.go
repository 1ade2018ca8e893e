package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/control/grants"
	"firn.io/firn/control/permit"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/peercred"
	"firn.io/firn/internal/units"
)

// ParseDisk parses DIR or DIR=SIZE. A '=' that is followed by a '/' belongs to the path. So a
// folder with '=' in its own name must be written with a '/' at the end.
func ParseDisk(text string) (node.DiskConfig, error) {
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

// NodeConfig is the configuration of `firn node`.
type NodeConfig struct {
	// ID is unique in the cluster, and never changes.
	ID uint32
	// Disks are folders or raw devices, each as PATH or PATH=SIZE.
	Disks []string
	// Notes is the folder for notes about raw devices. Nodes may share it.
	Notes string
	IO    DiskIO
	Etcd  EtcdConfig
	// Advertise is where others reach Listen, if that cannot be found out.
	Listen, Advertise string
	// Zone is the failure zone. Replicas are spread over zones.
	Zone string
	HTTP daemon.HTTPConfig
	TLS  certs.Mutual
	RDMA RDMAConfig
	// ReplaceAfter is how long a node may be down before its replicas are replaced. 0 means forever.
	ReplaceAfter time.Duration
	Repair       RepairConfig
	// IndexCache is the memory for caching the indexes of all disks. 0 means a share of the machine's.
	IndexCache units.Size
	// IndexJournal lets large disks use a faster format of the index. Without it, they are converted back.
	IndexJournal bool
	// Balance moves replicas from full disks to emptier ones.
	Balance bool
	Tier    TierConfig
}

// Run stores replicas until ctx ends.
func (f NodeConfig) Run(ctx context.Context, p Process) error {
	if err := f.check(); err != nil {
		return err
	}
	certificates, err := f.TLS.Open()
	if err != nil {
		return err
	}
	disks, err := parseDisks(f.Disks)
	if err != nil {
		return err
	}
	return daemon.ServeUntil(ctx, p.Log, func(ctx context.Context, parts *daemon.Stack, failed func(error)) error {
		return f.open(ctx, p, disks, certificates, parts, failed)
	})
}

func (f *NodeConfig) check() error {
	if f.ID == 0 || f.ID > meta.MaxNodeID {
		return block.Errorf(block.Invalid, "--id %d: use 1 to %d", f.ID, meta.MaxNodeID)
	}
	if err := errors.Join(address.Check("--listen", f.Listen), address.Check("--http", f.HTTP.Addr),
		f.Etcd.Check(), f.RDMA.check(f.TLS.Cert != "")); err != nil {
		return err
	}
	if err := f.TLS.Guard("--listen", f.Listen); err != nil {
		return err
	}
	return errors.Join(checkReplaceAfter(f.ReplaceAfter), f.Repair.check(),
		f.Tier.check(), checkIndexCache(f.IndexCache, 0))
}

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

func parseDisks(texts []string) ([]node.DiskConfig, error) {
	var out []node.DiskConfig
	for _, text := range texts {
		d, err := ParseDisk(text)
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
func (f *NodeConfig) open(ctx context.Context, p Process, disks []node.DiskConfig,
	certificates *certs.Certificates, parts *daemon.Stack, failed func(error)) error {
	name := fmt.Sprint("node ", f.ID)
	if err := p.openAudit(ctx, name, parts); err != nil {
		return err
	}
	certificates.LogTo(parts.Log)
	keeper := grants.New(parts.Log, p.audit.Record)
	web, page, noHTTP := openHTTP(f.HTTP, parts)
	advertise, err := address.ThisMachine(parts.Log, f.Etcd.Endpoints).NodeAddress(ctx, f.Listen, f.Advertise)
	if err := errors.Join(noHTTP, err); err != nil {
		return err
	}
	page.Guard(permit.Pages(keeper.Guard(), peercred.Users{}.Of))
	if err := f.TLS.CheckServer("--listen", cmp.Or(advertise, f.Listen)); err != nil {
		return err
	}
	fast, err := f.RDMA.open(name, page.Metrics, parts)
	if err != nil {
		return err
	}
	store, clusterID, err := f.Etcd.open(ctx, p.Progress, page, parts)
	if err != nil {
		return err
	}
	p.shareAudit(store, name, page.Metrics, parts)
	etcdCertificates, err := f.Etcd.Certificates()
	if err != nil {
		return err
	}
	page.Metrics.MustRegister(daemon.CertificateMetrics(certificates, etcdCertificates))
	id := block.NodeID(f.ID)
	// Refuse before a disk is touched. If etcd does not answer now, the running node finds out.
	if rescued, err := meta.GetRescue(ctx, store); err == nil && rescued.GaveUp(id) {
		return rescued.CheckNode(id)
	}
	if slices.ContainsFunc(disks, func(d node.DiskConfig) bool { return daemon.Missing(d.Dir) }) {
		// A start that is refused must not leave a new folder behind.
		free := func(ctx context.Context) error { return nodeFree(ctx, store, id, 0) }
		if err := p.Progress.Waiting(ctx, "registering", func(ctx context.Context) error {
			return daemon.AwaitSlot(ctx, parts.Log, free)
		}); err != nil {
			return err
		}
	}
	cold, err := f.Tier.open(ctx, clusterID, store, parts)
	if err != nil {
		return err
	}
	cfg := storageConfig{
		id: id, cluster: clusterID, listen: f.Listen, advertise: advertise, zone: f.Zone, disks: disks, diskIO: f.IO,
		store: store, replaceAfter: f.ReplaceAfter, stay: !f.Balance, metrics: page.Metrics, cold: cold,
		coldAfter: time.Duration(f.Tier.After),
		repair:    f.Repair,
		coldKeep:  time.Duration(f.Tier.Keep),
		failed:    failed,
		audit:     p.audit,
		network: func(l loop.Loop, id transport.Identity, _ string) transport.Network {
			return tcpNetwork(l, id, certificates, fast, admitMembers(keeper.Guard(), peercred.Users{}), parts.Log)
		},
		rdma: fast,
	}
	cfg.indexJournal, cfg.credentials = f.IndexJournal, ownCredentials(certificates)
	if cfg.indexCache, err = indexCacheBytes(f.IndexCache, 0, len(disks)); err != nil {
		return err
	}
	var s *storageNode
	err = p.Progress.Waiting(ctx, "opening the disks", func(ctx context.Context) (err error) {
		notes := filepath.Join(f.Notes, fmt.Sprintf("%v-%d", clusterID, id))
		if cfg.devices, err = openDevices(ctx, disks, notes, parts); err != nil {
			return err
		}
		s, err = openStorage(ctx, cfg, parts)
		return err
	})
	if err != nil {
		return err
	}
	followAccess(keeper, store, clusterID, cfg.accessFolders, parts)
	if err := daemon.AwaitSlot(ctx, parts.Log, keeper.Sync); err != nil {
		return err
	}
	if err := s.start(ctx, cfg, parts); err != nil {
		return err
	}
	v := Started{Cluster: clusterID, Listen: s.node.Addr()}
	if web != nil {
		v.HTTP = web.Addr().String()
	}
	page.Set(s.ready, nil)
	parts.Push("readiness", func(context.Context) error { page.WaitsFor("it is stopping"); return nil })
	if err := p.Progress.Waiting(ctx, "starting", s.awaitStarted); err != nil {
		return err
	}
	addProcessors(len(disks))
	return p.Ready(v)
}
