package node

import (
	"context"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// Loop is the loop of a node in a real process: a loop.System or a loop.Whole.
type Loop interface {
	loop.Loop
	// Call runs fn on the loop and waits for it. It returns false if the loop stopped first.
	Call(fn func()) bool
}

// Run opens and starts a node on its loop. It blocks until the node listens. Its replicas may open
// later: see Node.Ready.
func Run(ctx context.Context, l Loop, cfg Config) (*Node, error) {
	cfg.Loop = l
	n, err := Open(ctx, cfg)
	if err != nil {
		return nil, err
	}
	if !l.Call(func() { err = n.Start() }) {
		err = block.Errorf(block.Canceled, "node %d: its loop has stopped", cfg.ID)
	}
	if err != nil {
		return nil, err
	}
	return n, nil
}

// Shutdown stops a node gracefully and waits until it has stopped or ctx ends. If ctx ends first, the
// node may be left as after a crash. The caller must stop the loop.
func Shutdown(ctx context.Context, l Loop, n *Node) error {
	stopped := make(chan error, 1)
	l.Post(func() { n.Stop(func(err error) { stopped <- err }) })
	select {
	case err := <-stopped:
		return err
	case <-ctx.Done():
		return block.Wrap(block.Canceled, ctx.Err(), "stop of node %d", n.ID())
	}
}

// Snapshot returns the node's status. It may be called from any goroutine except the loop's. ok is
// false after the loop has stopped.
func Snapshot(l Loop, n *Node) (s Status, ok bool) {
	ok = l.Call(func() { s = n.Status() })
	return s, ok
}
