package server

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/vfs"
	"firn.io/firn/server/etcd"
	"firn.io/firn/server/member"
	"firn.io/firn/tier"
)

// tierCheckTime limits the test of the object store before a join.
const tierCheckTime = 15 * time.Second

// join uses the invitation of --join.
func (s *upServer) join(ctx context.Context) error {
	return s.process.Progress.Waiting(ctx, "joining the cluster",
		func(ctx context.Context) error { return s.member.Join(ctx, s.token, "") })
}

// keepPorts makes the start after a join listen where this one does, also if the system has chosen the ports.
func (f *FrontendConfig) keepPorts(open *gatewayListeners) {
	for addr, l := range map[*string]net.Listener{&f.API: open.api, &f.NBD: open.nbd, &f.HTTP.Addr: open.http,
		&f.ISCSI.Addr: open.iscsi.l} {
		if host, chosen := strings.CutSuffix(*addr, ":0"); chosen && l != nil {
			if bound, ok := l.Addr().(*net.TCPAddr); ok {
				*addr = fmt.Sprintf("%s:%d", host, bound.Port)
			}
		}
	}
}

// CheckEmpty implements member.Host.
func (s *upServer) CheckEmpty(ctx context.Context) error {
	if s.state.Nodes > 1 {
		return block.Errorf(block.Invalid,
			"a server that joins has one node: start it in a new folder, with --disk instead of --nodes")
	}
	disk := s.devices.FS()
	for _, d := range s.disks[0] {
		if sb, err := seglog.Load(disk, d.Dir); err != nil {
			if err := node.CheckNewDisk(disk, d.Dir); err != nil {
				return err
			}
		} else if sb.Cluster != s.cluster && s.devices.Has(d.Dir) {
			return block.Errorf(block.Exists,
				"%s holds a disk of another server or cluster: give another --disk, or destroy all that it holds with `firn disk wipe`",
				d.Dir)
		} else if sb.Cluster != s.cluster || sb.Node != 1 {
			return block.Errorf(block.Exists,
				"%s holds data of its own, which cannot be brought into a cluster: move it away, or give another --disk",
				textfmt.QuotePath(d.Dir))
		}
	}
	if s.store == nil { // it has never run
		return nil
	}
	if err := checkNoVolumes(ctx, s.store); err != nil {
		return err
	}
	// The disks may have volumes that a restored etcd does not know yet.
	ctx, cancel := context.WithTimeout(ctx, daemon.StartTime)
	defer cancel()
	if err := daemon.AwaitReady(ctx, s.nodes.all((*storageNode).reconciled)); err != nil {
		return block.Wrap(block.Exists, err, "this server may have data of its own, so start it in a new folder to join")
	}
	if st, ok := s.nodes[0].status(); !ok || len(st.Disks) != len(s.disks[0]) ||
		slices.ContainsFunc(st.Disks, func(d node.DiskStatus) bool { return d.Failed != "" }) ||
		slices.ContainsFunc(st.Replicas, func(r node.ReplicaStatus) bool { return !r.Open || r.Failed != "" }) {
		return block.Errorf(block.Exists,
			"this server cannot read all of its disks, which may have data of its own: see `firn health`, or start it with empty ones to join")
	}
	return checkNoVolumes(ctx, s.store)
}

// checkNoVolumes fails with kind Exists if there is a volume, also in the trash.
func checkNoVolumes(ctx context.Context, store meta.Store) error {
	all, err := meta.ListVolumes(ctx, store)
	all = slices.DeleteFunc(all, func(v meta.VolumeMeta) bool { return v.State == meta.Deleting })
	if err != nil || len(all) == 0 {
		return err
	}
	return block.Errorf(block.Exists,
		"this server has data of its own (%d %s, such as %s), and two clusters cannot be merged: run `firn invite` here instead, or back the volumes up, remove them and empty the trash",
		len(all), textfmt.Plural(len(all), "volume"), all[0].Name)
}

// CheckTier implements member.Host. Any server may have to read any cold block.
func (s *upServer) CheckTier(ctx context.Context, t member.Tier, cluster block.ClusterID, want block.StoreID) error {
	ctx, cancel := context.WithTimeout(ctx, tierCheckTime)
	defer cancel()
	store, err := tier.Open(t.URL, cluster)
	if err == nil {
		err = s.cfg.Tier.useKeys(store, s.parts.Log)
	}
	if err == nil && want != (block.StoreID{}) {
		var found block.StoreID
		if found, err = store.Identify(ctx, false); err == nil && found != want {
			err = block.Errorf(block.Invalid, "%s is another store here", store)
		}
	}
	if err == nil {
		err = store.Check(ctx)
	}
	if err != nil {
		return block.Errorf(block.Unavailable,
			"this machine cannot use the cluster's cold tier (%v): give this server the same store and its keys, and join again", err)
	}
	return nil
}

// discardSingle removes the files of the single server that this one was before it joined. Now that nothing else
// runs, it checks once more that there is no volume. It records that by renaming etcd's folder after the cluster, and
// erases only disks of a cluster with such a folder (M5).
func (s *upServer) discardSingle(ctx context.Context) error {
	disk, data := s.devices.FS(), s.cfg.Data
	const prefix = "empty-"
	if dir := filepath.Join(data, "etcd"); etcd.Exists(dir) {
		e, err := etcd.Open(ctx, etcd.Config{Dir: dir, Log: s.parts.Log, Failed: s.failed})
		if err != nil {
			return err
		}
		store := e.Connect()
		former, err := meta.InitCluster(ctx, store, block.NewUUID())
		err = cmp.Or(err, checkNoVolumes(ctx, store), store.Close())
		e.Close()
		if err != nil {
			return err
		}
		empty := filepath.Join(data, prefix+former.ID.String())
		if err := cmp.Or(disk.Rename(dir, empty), disk.SyncDir(data)); err != nil {
			return err
		}
	}
	for _, d := range s.disks[0] {
		if sb, err := seglog.Load(disk, d.Dir); err == nil && sb.Node == 1 &&
			etcd.Exists(filepath.Join(data, prefix+sb.Cluster.String())) {
			if err := node.EraseDisk(disk, d.Dir); err != nil {
				return err
			}
		}
	}
	if own := filepath.Join(data, nodeDir(0)); len(s.state.Disks) > 0 && s.disks[0][0].Sharing > 0 {
		// With --disk, the empty folder of an earlier start would become a disk, too. Only an empty one can go.
		_, _ = disk.Remove(filepath.Join(own, vfs.LockName)), os.Remove(own)
		s.disks = s.state.disksOf(data, int64(s.cfg.Capacity))
	}
	names, err := disk.List(data)
	for _, name := range names {
		id, found := strings.CutPrefix(name, prefix)
		if _, bad := block.ParseUUID(id); found && bad == nil {
			err = cmp.Or(err, disk.RemoveAll(filepath.Join(data, name)))
		}
	}
	return err
}
