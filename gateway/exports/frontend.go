package exports

import (
	"context"
	"errors"
	"io/fs"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/gateway/access"
	"firn.io/firn/internal/block"
	"firn.io/firn/nbd"
)

// Frontend is the access.Frontend of NBD.
type Frontend struct {
	// Server serves Exports of Gate.
	Server *nbd.Server
	Gate   *access.Gate
}

// Users implements access.Frontend.
func (f Frontend) Users(id block.VolumeID) []meta.Host { return f.Gate.Opened(id, Protocol) }

// Disconnect implements access.Frontend. NBD has no standby, so an order to move applies to no client.
func (f Frontend) Disconnect(ctx context.Context, id block.VolumeID, r gateway.Release) (int, error) {
	switch r.Cause {
	case gateway.Moved:
		n, err := f.Server.EndSession(ctx,
			nbd.Session{ID: within(id.String(), r.Session.ID), Incarnation: r.Session.Incarnation})
		if errors.Is(err, fs.ErrPermission) {
			return n, block.Wrap(block.Denied, err, "session at gateway %q", f.Gate.ID())
		}
		if err != nil {
			return n, block.Wrap(block.Unavailable, err, "end a session")
		}
		return n, nil
	case gateway.Forced:
		// Compare ids, because the volume may have been renamed after the clients connected.
		return f.Server.Disconnect(ctx, func(_ nbd.Client, export nbd.Info) bool { return export.ID == id.String() })
	}
	return 0, nil
}

// Review implements access.Frontend. No NBD client waits for a volume that another gateway has.
func (f Frontend) Review(context.Context) error { return nil }

// AwaitBacklog implements access.Frontend.
func (f Frontend) AwaitBacklog(ctx context.Context, id block.VolumeID, before access.Step) error {
	switch before {
	case access.ISCSILogin:
		return f.Server.AwaitBacklog(ctx, id.String())
	case access.ISCSIChange:
		return f.Server.AwaitDeparted(ctx, id.String())
	}
	return nil
}
