package server

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"

	"firn.io/firn/cluster"
	"firn.io/firn/gateway"
	"firn.io/firn/gateway/peers"
	"firn.io/firn/gateway/targets"
	"firn.io/firn/internal/block"
	"firn.io/firn/nbd"
)

// neighbours connects the gateway core to the other gateways and to its own frontends. It implements
// gateway.Others.
type neighbours struct {
	*peers.Others
	log    *slog.Logger
	client *cluster.Client
	// ready is closed when the frontends below are set.
	ready   chan struct{}
	nbd     *nbd.Server
	targets *targets.Server // nil without iSCSI
}

// Owner implements gateway.Others.
func (n *neighbours) Owner(id block.VolumeID) string { return n.client.For(id).OtherOwner(id) }

// End implements gateway.Others.
func (n *neighbours) End(ctx context.Context, id block.VolumeID, r gateway.Release) error {
	select {
	case <-n.ready:
	case <-ctx.Done():
		return block.Wrap(block.Unavailable, ctx.Err(), "this gateway is starting")
	}
	switch r.Cause {
	case gateway.Moved:
		_, err := n.nbd.EndSession(ctx, nbd.Session{ID: r.Session.ID, Incarnation: r.Session.Incarnation})
		if errors.Is(err, fs.ErrPermission) {
			return block.Wrap(block.Denied, err, "session at gateway %q", n.Self)
		}
		if err != nil {
			return block.Wrap(block.Unavailable, err, "end a session")
		}
	case gateway.Ordered:
		n.targets.Retire(ctx, id)
	case gateway.Forced:
		// Disconnect clients before the volume is detached, so that none of them gets an I/O error. Compare
		// ids, because the volume may have been renamed after the clients connected.
		cut, err := n.nbd.Disconnect(ctx, func(_ nbd.Client, export nbd.Info) bool { return export.ID == id.String() })
		sessions, sessionsErr := n.targets.Disconnect(ctx, id)
		n.log.Info("the volume is detached by force, as ordered", "uuid", id, "connections", cut, "sessions", sessions)
		return errors.Join(err, sessionsErr)
	}
	return nil
}
