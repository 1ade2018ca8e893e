package server

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/transport/inproc"
	"firn.io/firn/gateway/targets"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/units"
	"firn.io/firn/internal/vfs"
)

// upState is the content of up.json, which describes the data folder of `firn up`.
type upState struct {
	Format int `json:"format"`
	// Nodes is the number of node folders.
	Nodes int `json:"nodes"`
	// Dir is the id that identifies the data folder in the catalog's owner keys (F3).
	Dir string `json:"folder"`
}

const (
	upFormat   = 1
	upName     = "up.json"
	maxUpBytes = 64 << 10
	// maxUpNodes bounds --nodes. More nodes on one machine would show nothing new.
	maxUpNodes = 16
)

// openUpState reads up.json, or prepares a new state. It raises upState.Nodes to nodes; save writes the result.
// If nodes is 0, an existing folder keeps its number of nodes, and a new folder gets one node.
func openUpState(disk vfs.FS, dir string, nodes int) (upState, error) {
	path := filepath.Join(dir, upName)
	s := upState{Format: upFormat}
	text, err := vfs.ReadFile(disk, path, maxUpBytes)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		s.Dir = block.FormatUUID(block.NewUUID())
	case err != nil:
		return s, err
	default:
		if err := json.Unmarshal(text, &s); err != nil || s.Nodes < 1 {
			return s, block.Errorf(block.Corrupt, "%s does not say how many nodes there are: %v", path, err)
		}
		if s.Format > upFormat {
			return s, block.Errorf(block.Unsupported, "%s was written by a newer firn (format %d)", path, s.Format)
		}
	}
	if nodes == 0 {
		nodes = max(1, s.Nodes)
	}
	if nodes < s.Nodes {
		return s, block.Errorf(block.Invalid,
			"the folder %s holds %d nodes, --nodes %d would leave some of their data behind; give --nodes %d, or nothing",
			dir, s.Nodes, nodes, s.Nodes)
	}
	s.Nodes = nodes
	return s, nil
}

// save durably writes up.json, unless the file already has this content: a full file system must
// not prevent a restart. Call save after all nodes were opened, because later starts refuse a
// smaller number of nodes. Call it before any node joins the cluster, because nodes that have
// joined are given data.
func (s upState) save(disk vfs.FS, dir string) error {
	text, err := json.MarshalIndent(s, "", "  ")
	if err != nil {
		return err
	}
	text, path := append(text, '\n'), filepath.Join(dir, upName)
	if was, err := vfs.ReadFile(disk, path, maxUpBytes); err == nil && bytes.Equal(was, text) {
		return nil // there may be no space to write it again
	}
	return vfs.WriteFileAtomic(disk, path, text)
}

// dirID returns the id that identifies a data folder in the catalog's owner keys. It creates the id if there
// is none.
func dirID(dir string) (string, error) {
	disk := vfs.NewOS()
	path := filepath.Join(dir, "folder.id")
	text, err := vfs.ReadFile(disk, path, maxUpBytes)
	if errors.Is(err, fs.ErrNotExist) {
		text = []byte(block.FormatUUID(block.NewUUID()))
		err = vfs.WriteFileAtomic(disk, path, text)
	}
	if err != nil {
		return "", err
	}
	id := strings.TrimSpace(string(text))
	if _, err := block.ParseUUID(id); err != nil {
		return "", block.Wrap(block.Corrupt, err, "%s", path)
	}
	return id, nil
}

// volumeSpec is the value NAME=SIZE of a --volume flag.
type volumeSpec struct {
	name  string
	bytes int64
}

func parseWanted(texts []string) ([]volumeSpec, error) {
	var out []volumeSpec
	for _, text := range texts {
		name, sizeText, ok := strings.Cut(text, "=")
		if !ok {
			return nil, block.Errorf(block.Invalid, "--volume %q: write it as NAME=SIZE, such as demo=10G", text)
		}
		if err := meta.CheckVolumeName(name); err != nil {
			return nil, block.Wrap(block.Invalid, err, "--volume %s", text)
		}
		n, err := units.ParseSize(sizeText)
		if err == nil {
			err = meta.CheckSize(n, 512)
		}
		if err != nil {
			return nil, block.Wrap(block.Invalid, err, "--volume %s", text)
		}
		for _, w := range out {
			if strings.EqualFold(w.name, name) {
				return nil, block.Errorf(block.Invalid, "--volume %s: %s is asked for twice", text, name)
			}
		}
		out = append(out, volumeSpec{name, n})
	}
	return out, nil
}

// UpConfig is the configuration of `firn up`.
type UpConfig struct {
	// Data is the folder for everything.
	Data string
	// Nodes is the number of storage nodes. 0 means as many as Data holds, or one.
	Nodes int
	// Capacity is how much each node may fill. 0 means an equal share of most of what is free.
	Capacity units.Size
	// Volumes are created if they are missing. Each is written as NAME=SIZE.
	Volumes []string
	// Wire connects nodes and gateway by TCP over loopback instead of in memory.
	Wire     bool
	Tier     TierConfig
	Frontend FrontendConfig
}

// CheckUpNodes returns an error unless one process can run n nodes.
func CheckUpNodes(n int) error {
	if n < 1 || n > maxUpNodes {
		return block.Errorf(block.Invalid, "--nodes %d: use 1 to %d", n, maxUpNodes)
	}
	return nil
}

// Run runs etcd, the nodes and a gateway until ctx ends or a part fails.
func (u UpConfig) Run(ctx context.Context, p Process) error {
	u.Frontend.SSD.hasOwn = true
	if err := errors.Join(u.Frontend.check(), u.Tier.check()); err != nil {
		return err
	}
	volumes, err := parseWanted(u.Volumes)
	if err != nil {
		return err
	}
	if err := checkCapacity(int64(u.Capacity)); err != nil {
		return block.Wrap(block.Invalid, err, "--capacity %s", u.Capacity.String())
	}
	if err := CheckUpNodes(cmp.Or(u.Nodes, 1)); err != nil {
		return err
	}
	return daemon.ServeUntil(ctx, p.Log, func(ctx context.Context, parts *daemon.Stack, failed func(error)) error {
		return u.open(ctx, p, volumes, parts, failed)
	})
}

// open starts etcd, the nodes and the gateway, in that order. It registers the shutdown of everything that it
// opens with parts, even if it fails.
func (u *UpConfig) open(ctx context.Context, p Process, volumes []volumeSpec, parts *daemon.Stack,
	failed func(error)) error {
	disk := vfs.NewOS()
	listeners, err := u.claim(ctx, p.Version, parts)
	if err != nil {
		return err
	}
	state, err := openUpState(disk, u.Data, u.Nodes)
	if err != nil {
		return err
	}
	if err := beginAnew(disk, u.Data, state); err != nil {
		return err
	}
	id, anew, err := formerCluster(disk, u.Data, state.Nodes)
	if err != nil {
		return err
	}
	for _, name := range []string{"etcd", "ssd"} { // the cache may not be opened; nodes see to their own folders
		if err := vfs.Conceal(disk, filepath.Join(u.Data, name)); err != nil {
			parts.Log.Warn("other users of this machine may be able to read the data", "folder", u.Data, "err", err)
		}
	}
	var etcd *embeddedEtcd
	err = p.Progress.Waiting(ctx, "opening etcd", func(ctx context.Context) (err error) {
		etcd, err = startEtcd(ctx, filepath.Join(u.Data, "etcd"), etcdQuotaBytes, parts.Log, failed)
		return err
	})
	if err != nil {
		return err
	}
	parts.Push("etcd", func(context.Context) error { etcd.Close(); return nil })
	clusterMeta, err := meta.InitCluster(ctx, etcd.store, id)
	if err != nil {
		return err
	}

	fabric := inproc.NewFabric(nil)
	network := func(l loop.Loop, id transport.Identity, name string) transport.Network {
		if u.Wire {
			return tcpNetwork(l, id, nil, parts.Log)
		}
		return fabric.Network(name, l, id)
	}
	cold, err := u.Tier.open(ctx, clusterMeta.ID, etcd.store, parts)
	if err != nil {
		return err
	}
	metrics := listeners.page.Metrics
	configs := make([]storageConfig, state.Nodes)
	for i := range configs {
		name := nodeDir(i)
		configs[i] = storageConfig{
			id:        block.NodeID(i + 1),
			cluster:   clusterMeta.ID,
			listen:    name,
			store:     etcd.store,
			network:   network,
			metrics:   metrics,
			cold:      cold,
			coldAfter: time.Duration(u.Tier.After),
			coldKeep:  time.Duration(u.Tier.Keep),
			disks: []node.DiskConfig{{Dir: filepath.Join(u.Data, name), CapacityBytes: int64(u.Capacity),
				Sharing: state.Nodes}},
		}
		if u.Wire {
			configs[i].listen = "127.0.0.1:0"
		}
	}
	var nodes upNodes
	err = p.Progress.Waiting(ctx, "opening the disks", func(ctx context.Context) error {
		for _, cfg := range configs {
			n, err := openStorage(ctx, cfg, parts)
			if err != nil {
				return err
			}
			nodes = append(nodes, n)
		}
		return nil
	})
	if err != nil {
		return err
	}
	if err := state.save(disk, u.Data); err != nil {
		return err
	}
	listeners.cfg.SSD.own, listeners.cfg.SSD.data = filepath.Join(u.Data, "ssd"), u.Data
	for i, n := range nodes {
		if err := n.start(ctx, configs[i], parts); err != nil {
			return err
		}
	}
	starting, cancel := context.WithTimeout(ctx, daemon.StartTime)
	defer cancel()
	if err := p.Progress.Waiting(starting, "starting", func(ctx context.Context) error {
		return daemon.AwaitReady(ctx, nodes.all((*storageNode).started))
	}); err != nil {
		return err
	}
	if anew {
		parts.Log.Warn("the files of the embedded etcd are gone: its catalog is rebuilt from the disks. Volumes that were never attached, the last renames, iSCSI targets, access rules and accounts are gone; until you make them again, --iscsi-auto=false keeps volumes closed to initiators")
		if err := p.Progress.Waiting(starting, "rebuilding the catalog",
			func(ctx context.Context) error {
				return daemon.AwaitReady(ctx, nodes.all((*storageNode).reconciled))
			}); err != nil {
			return err
		}
		if err := rebuilt(disk, u.Data); err != nil {
			return err
		}
	}
	var made atomic.Bool
	ready := func(ctx context.Context) error {
		if !made.Load() {
			return block.Errorf(block.Unavailable, "its volumes are being created")
		}
		return nodes.all((*storageNode).ready)(ctx)
	}
	s, err := openGateway(ctx, gatewayDeps{
		id: "up", cluster: clusterMeta.ID, dir: state.Dir, store: etcd.store, network: network, listeners: listeners,
		metrics: metrics, ready: ready,
	}, parts, failed)
	if err != nil {
		return err
	}
	if err := p.Progress.Waiting(ctx, "creating volumes",
		func(ctx context.Context) error { return s.ensure(ctx, p.Progress.Warn, state.Nodes, volumes) }); err != nil {
		return err
	}
	if err := p.Progress.Waiting(ctx, "registering", s.awaitRegistered); err != nil {
		return err
	}
	made.Store(true)
	s.acceptClients() // not earlier, so that no client finds its volume missing
	addProcessors(state.Nodes)
	started := listeners.started(s.cluster)
	started.Nodes = state.Nodes
	if started.Volumes, err = s.api.Volumes(ctx); err != nil {
		return err
	}
	started.Targets = map[string]string{}
	for _, v := range started.Volumes {
		if listeners.iscsi.auto && !v.Closed {
			started.Targets[v.Name] = targets.AutomaticName(v.Name)
		}
	}
	return p.Ready(started)
}

// nodeDir returns the name of a node's folder. The first node has index 0.
func nodeDir(i int) string { return fmt.Sprintf("node-%d", i+1) }

// upNodes holds the storage nodes of one process.
type upNodes []*storageNode

// all returns a function that runs the given check on each node in turn, and returns the first error.
func (s upNodes) all(holds func(*storageNode, context.Context) error) func(context.Context) error {
	return func(ctx context.Context) error {
		for _, n := range s {
			if err := holds(n, ctx); err != nil {
				return err
			}
		}
		return nil
	}
}

// claim locks the data folder and opens the ports. If the folder exists, it is locked first: if another `firn
// up` is running, the error then names that process, and not just a port. If the folder is missing, it is
// created last, so that no folder is left behind when a port is in use.
func (u *UpConfig) claim(ctx context.Context, version string, parts *daemon.Stack) (listeners *gatewayListeners,
	err error) {
	if !daemon.Missing(u.Data) {
		if err := daemon.TakeDir(ctx, u.Data, parts); err != nil {
			return nil, err
		}
		return u.Frontend.listen(ctx, version, parts, nil)
	}
	if listeners, err = u.Frontend.listen(ctx, version, parts, nil); err != nil {
		return nil, err
	}
	return listeners, daemon.TakeDir(ctx, u.Data, parts)
}

// ensure creates the volumes that are missing, and returns when they can be attached. It creates all of them
// before it waits for the first, so that the waits overlap. The timeout role.StartTime applies to each volume
// separately, so that a long list of volumes does not exceed it. If a volume is not ready in time, ensure
// warns and goes on, so that the others can still be used.
func (s *servedGateway) ensure(ctx context.Context, warn func(string), nodes int, volumes []volumeSpec) error {
	var made []block.VolumeID
	for _, w := range volumes {
		id := block.NewUUID()
		created, err := s.ensureOne(ctx, warn, nodes, w, id)
		if err != nil {
			return err
		}
		if created {
			made = append(made, id)
		}
	}
	for _, id := range made {
		waiting, cancel := context.WithTimeout(ctx, daemon.StartTime)
		_, err := s.catalog.AwaitReady(waiting, id)
		cancel()
		if errors.Is(err, block.Unavailable) {
			warn(err.Error())
			continue
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// ensureOne creates the volume w with that id, unless a volume of that name exists. An existing volume keeps
// its size and its replicas. If a new volume would differ in these, ensureOne warns.
func (s *servedGateway) ensureOne(ctx context.Context, warn func(string), nodes int, w volumeSpec,
	id block.VolumeID) (created bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, daemon.StartTime)
	defer cancel()
	v, err := meta.FindVolume(ctx, s.store, w.name)
	if err == nil {
		if v.SizeBytes != w.bytes {
			warn(fmt.Sprintf("volume %s is there with %s and keeps that; `firn volume resize` changes it",
				w.name, units.FormatSize(v.SizeBytes)))
		}
		if v.Replicas == 1 && nodes >= 3 {
			warn(fmt.Sprintf(
				"volume %s has 1 replica, and is lost with its disk; `firn volume set %s replicas=3` adds two",
				w.name, w.name))
		}
		return false, nil
	}
	if block.KindOf(err) != block.NotFound {
		return false, err
	}
	if _, err := meta.CreateVolume(ctx, s.store, meta.NewVolume{ID: id, Name: w.name, SizeBytes: w.bytes}); err != nil {
		return false, err
	}
	if nodes == 2 { // the user asked for several nodes, but two are not enough for three replicas
		warn(fmt.Sprintf("volume %s has 1 replica, and is lost with its disk; volumes made on 3 nodes or more have 3",
			w.name))
	}
	return true, nil
}
