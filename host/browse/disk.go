// Package browse reads a backup where it lies: it offers its disk over NBD, or mounts its file systems. It needs no
// cluster, and never writes to the store.
package browse

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"firn.io/firn/host/backup"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/progress"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/nbd"
	store "firn.io/firn/tier/backup"
)

// warnEvery limits how often failed requests are reported.
const warnEvery = 10 * time.Second

// backupDisk is a backup as a read-only nbd.Backend. Clients get only an error number, so it reports the causes.
type backupDisk struct {
	reader   *store.Reader
	manifest *store.Manifest
	report   progress.Reporter
	warnings rate.Sometimes
	// failure is the latest error.
	failure atomic.Pointer[error]
}

func openDisk(ctx context.Context, r image.Remote, c backup.Choice) (*backupDisk, error) {
	reader, m, err := backup.OpenReader(ctx, r, c)
	if err != nil {
		return nil, err
	}
	return &backupDisk{reader: reader, manifest: m, report: r, warnings: rate.Sometimes{Interval: warnEvery}}, nil
}

// failed reports err, if any, and turns it into an I/O error.
func (d *backupDisk) failed(ctx context.Context, off int64, err error) error {
	if err == nil {
		return nil
	}
	if d.failure.Store(&err); ctx.Err() == nil {
		d.warnings.Do(func() {
			d.report.Warn(fmt.Sprintf("%s at byte %d: %s", d.manifest.Name, off, textfmt.Printable(err.Error())))
		})
	}
	return nbd.EIO
}

func (d *backupDisk) Size() (int64, error)               { return d.reader.Size(), nil }
func (d *backupDisk) Sync() error                        { return nil }
func (d *backupDisk) FlushContext(context.Context) error { return nil }
func (d *backupDisk) WriteAt([]byte, int64) (int, error) { return 0, nbd.EPERM }

func (d *backupDisk) WriteContext(context.Context, []byte, int64, nbd.Flags) error { return nbd.EPERM }

func (d *backupDisk) ReadAt(p []byte, off int64) (int, error) {
	if err := d.ReadContext(context.Background(), p, off); err != nil {
		return 0, err
	}
	return len(p), nil
}

func (d *backupDisk) ReadContext(ctx context.Context, p []byte, off int64) error {
	return d.failed(ctx, off, d.reader.ReadAt(ctx, p, off))
}

var errEnough = errors.New("enough extents")

// Extents implements nbd.Mapper.
func (d *backupDisk) Extents(ctx context.Context, dst []nbd.Extent, off, n int64, most int) ([]nbd.Extent, error) {
	end, limit := off+n, len(dst)+most
	add := func(to int64, hole bool) {
		if to > off && len(dst) < limit {
			dst, off = append(dst, nbd.Extent{Bytes: to - off, Hole: hole, Zero: hole}), to
		}
	}
	err := d.reader.Map(ctx, off, end, func(from, to int64) error {
		add(from, true)
		if add(to, false); len(dst) == limit {
			return errEnough
		}
		return nil
	})
	if err != nil && !errors.Is(err, errEnough) {
		return nil, d.failed(ctx, off, err)
	}
	add(end, true)
	return dst, nil
}
