package server

import (
	"context"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/control/grants"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/vfs"
)

// stopper lets stopLoop wait for any work that a hung disk may hold up.
type stopper func()

func (s stopper) Stop() { s() }

// followAccess starts the keeper of a process, and registers its shutdown with parts.
func followAccess(k *grants.Keeper, store meta.Store, cluster block.ClusterID, dirs func() []string,
	parts *daemon.Stack) {
	stop := k.Start(store, cluster, dirs)
	parts.Push("access rules", func(ctx context.Context) error { return stopLoop(ctx, stopper(stop)) })
}

func inFolder(dir string) func() []string { return func() []string { return []string{dir} } }

// accessFolders returns where a node may keep its copy of the access rules. A folder counts only while it holds the
// node's disk: nothing may be left in a mount point.
func (cfg storageConfig) accessFolders() (dirs []string) {
	for _, d := range cfg.disks {
		if cfg.devices.Has(d.Dir) {
			dirs = append(dirs, cfg.devices.Notes())
		} else if sb, err := seglog.Load(vfs.NewOS(), d.Dir); err == nil && sb.Cluster == cfg.cluster {
			dirs = append(dirs, d.Dir)
		}
	}
	return dirs
}
