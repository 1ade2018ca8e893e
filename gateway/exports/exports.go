// Package exports presents a cluster's volumes and snapshots to a gateway, and serves them as NBD exports.
package exports

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"net"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/gateway/access"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/nbd"
	"firn.io/firn/nbd/device"
)

// Protocol is the name of NBD in metrics.
const Protocol = "nbd"

// volumeExports presents each volume as an NBD export with the volume's name. A volume is attached when
// its first client opens the export.
type volumeExports struct {
	gateway *gateway.Gateway
	catalog *Catalog
	gate    *access.Gate
}

// New returns the exports of a gateway, whose clients come in through gate.
func New(g *gateway.Gateway, catalog *Catalog, gate *access.Gate) nbd.Exports {
	return volumeExports{g, catalog, gate}
}

// clientOf identifies the host behind a connection: by the name that it has sent, or else by its address.
func clientOf(c nbd.Client) access.Client {
	out := access.Client{Protocol: Protocol,
		Visitor: meta.Visitor{Exclusive: c.Host.Exclusive, AttachEpoch: block.Epoch(c.Host.Tenure)},
		Session: gateway.Session{ID: c.Session.ID, Incarnation: c.Session.Incarnation}}
	if out.Name = c.Host.Name; out.Name == "" && c.Addr != nil {
		out.Name = c.Addr.String()
		if host, _, err := net.SplitHostPort(out.Name); err == nil {
			out.Name = host
		}
	}
	out.Name = textfmt.Printable(out.Name)
	if c.Session != (nbd.Session{}) {
		out.ID = hex.EncodeToString(c.Session.ID[:])
	}
	return out
}

// List implements nbd.Exports.
func (e volumeExports) List(ctx context.Context) ([]nbd.Info, error) {
	all, err := e.gateway.List(ctx)
	if err != nil {
		return nil, err
	}
	infos := make([]nbd.Info, 0, len(all))
	for _, g := range all {
		infos = append(infos, device.Info(g))
	}
	return infos, nil
}

// Info implements nbd.Exports.
func (e volumeExports) Info(ctx context.Context, name string) (nbd.Info, error) {
	name, err := e.resolve(ctx, name)
	if err != nil {
		return nbd.Info{}, err
	}
	g, err := e.gateway.Find(ctx, name)
	if err != nil {
		return nbd.Info{}, err
	}
	return device.Info(g), nil
}

// Open implements nbd.Exports.
func (e volumeExports) Open(ctx context.Context, name string) (*nbd.Export, error) {
	name, err := e.resolve(ctx, name)
	if err != nil {
		return nil, err
	}
	client, _ := nbd.ClientOf(ctx)
	u, err := e.gate.Open(ctx, name, clientOf(client))
	if replaced := (*access.ReplacedError)(nil); errors.As(err, &replaced) {
		return nil, fmt.Errorf("%w: %v", nbd.ErrReplaced, replaced)
	}
	if err != nil {
		return nil, err
	}
	b, err := e.bitmaps(ctx, u.Device.Geometry())
	if err != nil {
		u.Release()
		return nil, err
	}
	out := device.Export(u.Device, u.Release)
	out.Info.Tenure, out.Info.Others, out.Disconnected = u.AttachEpoch, u.Others, u.Leave
	if len(b.older) > 0 {
		out.Backend = device.WithContexts(u.Device, b)
	}
	return out, nil
}

// resolve returns the volume name for an export name. The default export "" works only if there is exactly
// one volume.
func (e volumeExports) resolve(ctx context.Context, name string) (string, error) {
	if name != "" {
		return name, nil
	}
	all, err := e.gateway.List(ctx)
	if err != nil {
		return "", err
	}
	if len(all) != 1 {
		return "", block.Errorf(block.NotFound, "there are %d volumes; name one of them as the export", len(all))
	}
	return all[0].Name, nil
}
