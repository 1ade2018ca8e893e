package server

import (
	"context"
	"sync"

	"firn.io/firn/control/notify"
	"firn.io/firn/internal/daemon"
)

// startNotifier starts the notifier of a gateway, unless it runs. It must run before the gateway waits for etcd.
func (f *gatewayListeners) startNotifier(id, dir string, parts *daemon.Stack) {
	if f.notifier != nil {
		return
	}
	f.notifier = notify.New(parts.Log, id, dir)
	life, end := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { f.notifier.Run(life) })
	f.stopNotifier = func(ctx context.Context) error {
		end()
		return stopLoop(ctx, stopper(running.Wait))
	}
	parts.Push("notifications", f.stopNotifier)
}
