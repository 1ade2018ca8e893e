package server

import (
	"context"

	"firn.io/firn/control"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/nbd"
	"firn.io/firn/nbd/device"
)

// exports presents each volume as an NBD export with the volume's name. A volume is attached when
// its first client opens the export.
type exports struct {
	gateway *gateway.Gateway
	catalog *control.Catalog
	timed   func(block.Device) (d block.Device, done func())
	// admit opens a volume, if the client may use it.
	admit func(ctx context.Context, name string) (*control.Use, error)
}

// List implements nbd.Exports.
func (e exports) List(ctx context.Context) ([]nbd.Info, error) {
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
func (e exports) Info(ctx context.Context, name string) (nbd.Info, error) {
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
func (e exports) Open(ctx context.Context, name string) (*nbd.Export, error) {
	name, err := e.resolve(ctx, name)
	if err != nil {
		return nil, err
	}
	u, err := e.admit(ctx, name)
	if err != nil {
		return nil, err
	}
	b, err := e.bitmaps(ctx, u.Geometry())
	if err != nil {
		u.Release()
		return nil, err
	}
	d, done := e.timed(u.Handle)
	out := device.Export(d, func() { done(); u.Release() })
	out.Info.Tenure, out.Info.Others, out.Disconnected = u.Tenure, u.Others, u.Leave
	if len(b.older) > 0 {
		out.Backend = device.WithContexts(d, b)
	}
	return out, nil
}

// resolve returns the volume name for an export name. The default export "" works only if there is exactly
// one volume.
func (e exports) resolve(ctx context.Context, name string) (string, error) {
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
