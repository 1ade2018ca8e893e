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
	"firn.io/firn/internal/authz"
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
	rules   Rules
}

// New returns the exports of a gateway, whose clients come in through gate. Unless rules is nil, each client
// needs a rule or a grant, whatever the mode.
func New(g *gateway.Gateway, catalog *Catalog, gate *access.Gate, rules Rules) nbd.Exports {
	return volumeExports{g, catalog, gate, rules}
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
	client, _ := nbd.ClientOf(ctx)
	who, unknown := e.caller(client)
	if unknown != nil {
		return nil, nil
	}
	all, err := e.gateway.List(ctx)
	if err != nil {
		return nil, err
	}
	infos := make([]nbd.Info, 0, len(all))
	for _, g := range all {
		if e.gate.Allows(ctx, who, authz.See, g) {
			g.ReadOnly = g.ReadOnly || !e.gate.Allows(ctx, who, authz.Write, g)
			infos = append(infos, device.Info(g))
		}
	}
	return infos, nil
}

// Info implements nbd.Exports.
func (e volumeExports) Info(ctx context.Context, name string) (nbd.Info, error) {
	p, err := e.find(ctx, name)
	if err != nil {
		return nbd.Info{}, err
	}
	info := p.restrict(device.Info(p.geometry))
	info.CutOff = e.gate.CutOffFrom(p.ID)
	return info, nil
}

// Open implements nbd.Exports.
func (e volumeExports) Open(ctx context.Context, name string) (*nbd.Export, error) {
	p, err := e.find(ctx, name)
	if err != nil {
		return nil, err
	}
	out, err := e.open(ctx, p)
	if errors.Is(err, block.NotFound) { // a standby may just have applied its next backup
		if now, gone := e.find(ctx, name); gone == nil && now.ID != p.ID {
			return e.open(ctx, now)
		}
	}
	return out, err
}

func (e volumeExports) open(ctx context.Context, p permitted) (*nbd.Export, error) {
	if p.client.Session != (nbd.Session{}) && p.client.SessionID != p.sessionID() { // nothing could fence it (F7)
		return nil, block.Errorf(block.Unavailable, "the name or the grants of %s have just changed: try again", p.name)
	}
	if err := e.gate.AwaitBacklog(ctx, p.ID, access.NBDOpen); err != nil {
		return nil, err
	}
	u, err := e.gate.Open(ctx, p.name, p.Permit, clientOf(p.client))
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
	release, err := e.gate.Hold(p.Permit, p.client.Disconnect)
	if err != nil {
		u.Release()
		return nil, err
	}
	out := device.Export(u.Device, func() { release(); u.Release() })
	out.Info = p.restrict(out.Info)
	out.Info.Tenure, out.Info.Others, out.Disconnected = u.AttachEpoch, u.Others, u.Leave
	if len(b.older) > 0 {
		out.Backend = device.WithContexts(u.Device, b)
	}
	return out, nil
}

// resolve returns the volume name for an export name. The default export "" works only if the client sees exactly
// one volume.
func (e volumeExports) resolve(ctx context.Context, name string) (string, error) {
	if name != "" {
		return name, nil
	}
	all, err := e.List(ctx)
	if err != nil {
		return "", err
	}
	if len(all) != 1 {
		return "", block.Errorf(block.NotFound, "there are %d volumes; name one of them as the export", len(all))
	}
	return all[0].Name, nil
}
