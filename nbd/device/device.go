// Package device turns Firn's own block devices into NBD exports. It is a package of its own, so
// that other programs can embed package nbd without Firn's devices.
package device

import (
	"context"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
	"firn.io/firn/nbd"
)

// Backend wraps a block.Device as an nbd.Backend. The result implements all optional interfaces except
// nbd.ContextMapper.
func Backend(d block.Device) nbd.Backend { return deviceBackend{d} }

// WithContexts is Backend for a device with metadata contexts besides base:allocation.
func WithContexts(d block.Device, contexts nbd.ContextMapper) nbd.Backend {
	return struct {
		deviceBackend
		nbd.ContextMapper
	}{deviceBackend{d}, contexts}
}

// Info describes a device with geometry g, whether or not it is attached.
func Info(g block.Geometry) nbd.Info {
	// The server accepts any byte range. A volume with 4096-byte logical blocks announces that size as
	// its minimum, so that clients can present a disk with the same block size. Announcing 512 would make
	// no difference.
	least := 0
	if g.LogicalBlockBytes > 512 {
		least = g.LogicalBlockBytes
	}
	return nbd.Info{
		Name:           g.Name,
		ID:             g.ID.String(),
		Description:    "Firn volume " + g.ID.String(),
		Bytes:          g.SizeBytes,
		ReadOnly:       g.ReadOnly,
		MultiConn:      true,
		MinBlock:       least,
		PreferredBlock: g.PreferredBytes,
		MaxPiece:       g.MaxBytes,
		Offers:         nbd.OfferTrim | nbd.OfferZeroes | nbd.OfferFastZero | nbd.OfferCache | nbd.OfferMap,
		Complete:       true,
	}
}

// Export returns an export of d for one client connection. close is called when the client's connection has
// ended.
func Export(d block.Device, close func()) *nbd.Export {
	return &nbd.Export{Info: Info(d.Geometry()), Backend: Backend(d), Close: close}
}

type deviceBackend struct{ d block.Device }

func (a deviceBackend) ReadAt(p []byte, off int64) (int, error) {
	if err := a.d.ReadAt(context.Background(), p, off); err != nil {
		return 0, err
	}
	return len(p), nil
}

func (a deviceBackend) WriteAt(p []byte, off int64) (int, error) {
	if err := a.d.WriteAt(context.Background(), p, off, 0); err != nil {
		return 0, err
	}
	return len(p), nil
}

func (a deviceBackend) Size() (int64, error) { return a.d.Geometry().SizeBytes, nil }

// Limited tells the server that the device may hold requests back.
func (a deviceBackend) Limited() bool { return a.d.Geometry().Limits != block.Limits{} }

func (a deviceBackend) Sync() error { return a.d.Flush(context.Background()) }

func (a deviceBackend) ReadContext(ctx context.Context, p []byte, off int64) error {
	return a.d.ReadAt(ctx, p, off)
}

func (a deviceBackend) WriteContext(ctx context.Context, p []byte, off int64, f nbd.Flags) error {
	return a.d.WriteAt(ctx, p, off, deviceFlags(f))
}

// WriteBuf hands the server's memory on to the device, which may keep it.
func (a deviceBackend) WriteBuf(ctx context.Context, b *payload.Buf, off int64, f nbd.Flags) error {
	return a.d.WriteBuf(ctx, b, off, deviceFlags(f))
}

func (a deviceBackend) FlushContext(ctx context.Context) error { return a.d.Flush(ctx) }

func (a deviceBackend) Trim(ctx context.Context, off, n int64, f nbd.Flags) error {
	return a.d.Trim(ctx, off, n, deviceFlags(f))
}

func (a deviceBackend) WriteZeroes(ctx context.Context, off, n int64, f nbd.Flags) error {
	return a.d.WriteZeroes(ctx, off, n, deviceFlags(f))
}

func (a deviceBackend) Cache(ctx context.Context, off, n int64) error {
	return a.d.Prefetch(ctx, off, n)
}

func (a deviceBackend) Extents(ctx context.Context, dst []nbd.Extent, off, n int64, max int) ([]nbd.Extent, error) {
	extents, err := a.d.Extents(ctx, nil, off, n, max)
	for _, e := range extents {
		dst = append(dst, nbd.Extent{Bytes: e.Bytes, Hole: e.State == block.Hole, Zero: e.State != block.Data})
	}
	return dst, err
}

func (a deviceBackend) Lend(off int64, n int) (nbd.Loan, bool) { return a.d.ReadMemory(off, n) }

func deviceFlags(f nbd.Flags) (g block.Flags) {
	if f&nbd.FUA != 0 {
		g |= block.FUA
	}
	if f&nbd.NoHole != 0 {
		g |= block.NoHole
	}
	if f&nbd.FastZero != 0 {
		g |= block.FastZero
	}
	return g
}
