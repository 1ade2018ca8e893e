package server

import (
	"context"
	"log/slog"
	"time"

	"firn.io/firn/cluster/node"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
)

// fillInterval is the time between two checks of a node's disks.
const fillInterval = 2 * time.Second

// logFill logs when a disk fills up and when it has space again, until the role ends.
func logFill(status func() (node.Status, bool), log *slog.Logger, parts *daemon.Stack) {
	over, ended := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(ended)
		tick := time.NewTicker(fillInterval)
		defer tick.Stop()
		told := fillStates{}
		for {
			select {
			case <-over:
				return
			case <-tick.C:
				st, _ := status()
				for _, d := range st.Disks {
					switch full, news := told.judge(d); {
					case news && full:
						log.Warn("a disk is filling up: trim or delete what is not needed, or give it more room",
							"disk", d.ID, "folder", d.Dir, "err", d.Health.Reason)
					case news:
						log.Info("a disk has room again", "disk", d.ID, "folder", d.Dir)
					}
				}
			}
		}
	}()
	parts.Push("watch over full disks", func(context.Context) error { close(over); <-ended; return nil })
}

// fillStates maps disks to the worst state that was logged since they were last healthy.
type fillStates map[block.DiskID]wire.DiskState

// judge reports whether a disk is filling up or full, and whether that state has yet to be logged (news).
// Failed disks are logged elsewhere.
func (f fillStates) judge(d node.DiskStatus) (full, news bool) {
	now := d.Health.State
	if now == wire.DiskOK && d.Health.Reason != "" {
		now = wire.DiskFilling
	}
	told := f[d.ID]
	switch {
	case now == wire.DiskFailed:
		return false, false
	case now != wire.DiskOK:
		f[d.ID] = max(now, told)
		return true, now > told
	}
	delete(f, d.ID)
	return false, told != 0
}
