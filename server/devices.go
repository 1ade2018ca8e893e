package server

import (
	"context"
	"log/slog"
	"path/filepath"

	"firn.io/firn/cluster/node"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/server/device"
	"firn.io/firn/server/etcd"
)

// notesName is the folder, in that of `firn up`, for the notes about raw devices.
const notesName = "devices"

// UpNotes returns the folder in which `firn up --data data` keeps its notes about raw devices.
func UpNotes(data string) string { return filepath.Join(data, notesName) }

func diskNames(disks []node.DiskConfig) (names []string) {
	for _, d := range disks {
		names = append(names, d.Dir)
	}
	return names
}

// openDevices claims the raw devices among disks, and registers their release with parts.
func openDevices(ctx context.Context, disks []node.DiskConfig, notes string,
	parts *daemon.Stack) (set device.Set, err error) {
	err = daemon.WhileBusy(ctx, func() (err error) {
		set, err = device.Open(diskNames(disks), notes, parts.Log)
		return err
	})
	parts.Push("raw devices", func(ctx context.Context) error { return stopLoop(ctx, heldDevices{set, parts.Log}) })
	return set, err
}

// heldDevices can hang in Stop, like a loop.
type heldDevices struct {
	set device.Set
	log *slog.Logger
}

func (h heldDevices) Stop() {
	h.set.Remember()
	if err := h.set.Close(); err != nil {
		h.log.Warn("cannot close a device", "err", err)
	}
}

// GrantDevices is device.Grant for the values of --disk.
func GrantDevices(owner string, disks []string, notes string) ([]string, error) {
	parsed, err := parseDisks(disks)
	if err != nil {
		return nil, err
	}
	return device.Grant(owner, diskNames(parsed), notes)
}

// checkAdoption keeps a server with a new folder from rebuilding the cluster of a device that was named by
// mistake (L11).
func (s *upServer) checkAdoption() error {
	if !daemon.Missing(filepath.Join(s.cfg.Data, upName)) || etcd.Exists(filepath.Join(s.cfg.Data, "etcd")) {
		return nil
	}
	for _, d := range s.disks[0] {
		if sb, err := seglog.Load(s.devices.FS(), d.Dir); err == nil && s.devices.Has(d.Dir) &&
			sb.Cluster.String() != s.cfg.Adopt {
			return block.Errorf(block.Denied,
				"%s holds a disk of another cluster, and was not changed: give that server's --data; if it was a single server whose folder is lost, add --adopt %v",
				d.Dir, sb.Cluster)
		}
	}
	return nil
}
