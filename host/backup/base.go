package backup

import (
	"context"
	"sync"
	"time"

	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
	store "firn.io/firn/tier/backup"
)

// disconnectTime limits the wait for a gateway to let go of a snapshot.
const disconnectTime = 5 * time.Second

// baseSource is a store.BaseDisk. It connects to the snapshot of the base only if that is read.
type baseSource struct {
	*snapshotSource
	snapshot block.VolumeID

	dialed sync.Once
	export image.Export
	err    error
}

// withBase returns d, with the snapshot of base if the volume has it. That of another volume is left alone, since a
// reader would keep its backups from removing it. done must be called before the snapshot is removed.
func (d *snapshotSource) withBase(base *store.Manifest) (_ store.Disk, done func()) {
	if base == nil || base.Volume != d.m.Volume || d.older == "" {
		return d, func() {}
	}
	s := &baseSource{snapshotSource: d, snapshot: base.Snapshot}
	return s, s.disconnect
}

// ReadBase implements store.BaseDisk.
func (s *baseSource) ReadBase(ctx context.Context, p []byte, off int64) error {
	s.dialed.Do(func() { s.export.Conn, s.err = s.Reach.Dial(ctx, s.Remote, s.snapshot.String()) })
	if s.err != nil {
		return s.err
	}
	return s.export.Read(ctx, p, off)
}

// disconnect waits until the gateway has closed its end, and so no longer counts a client of the snapshot.
func (s *baseSource) disconnect() {
	if conn := s.export.Conn; conn != nil {
		defer time.AfterFunc(disconnectTime, func() { _ = conn.Abort() }).Stop()
		_ = conn.Close() // nothing was written
	}
}
