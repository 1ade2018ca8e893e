package csi

import (
	"context"
	"encoding/json"
	"log/slog"
	"runtime/debug"
	"time"

	"firn.io/firn/host/attach"
	"firn.io/firn/host/nfs"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
)

// RunKeeper runs the keeper, through which the I/O of a node's pods may pass: see attach.RunDeviceDaemon.
func RunKeeper(ctx context.Context, runDir string, standalone bool, stopWait time.Duration, log *slog.Logger) error {
	o := attach.DaemonOptions{RunDir: runDir, Standalone: standalone, StopWait: stopWait, Relay: startRelay}
	return attach.RunDeviceDaemon(ctx, o, log)
}

// nodeGarbagePercent is the GOGC of a driver that only has the node role.
const nodeGarbagePercent = 50

// saveMemory trades a little speed for memory, in a driver that runs on every node and carries no I/O.
func saveMemory(log *slog.Logger) {
	debug.SetGCPercent(nodeGarbagePercent)
	if err := attach.ReleaseStartupPages(); err != nil {
		log.Debug("cannot release unused pages of the program", "err", err)
	}
}

// startRelay is the keeper's side of MountShared.
func startRelay(ctx context.Context, command []byte, started func(pid int)) error {
	var c nfs.RelayCommand
	if err := json.Unmarshal(command, &c); err != nil {
		return block.Wrap(block.Invalid, err, "request to the keeper")
	}
	_, err := c.Start(ctx, progress.Discard, started)
	return err
}

// MountShared implements hostOps. The relay runs in the same container as the keeper.
func (m *localHost) MountShared(ctx context.Context, name, target string) error {
	c, err := nfs.PlanMount(ctx, m.api, nfs.MountOptions{Name: name, Dir: target, LogLevel: "info"}, progress.Discard)
	if err != nil {
		return err
	}
	if !m.HasExternalDaemon() {
		_, err := c.Start(ctx, progress.Discard, m.Started)
		return err
	}
	command, err := json.Marshal(c)
	if err != nil {
		return err
	}
	// The keeper goes on if the caller gives up. Wait for it, or the mount could appear after it was unstaged.
	return m.StartRelay(context.WithoutCancel(ctx), name, c.Dir, command)
}
