// Package standby keeps a copy of a volume in step with the backups of its primary, which is in another cluster, and
// moves the role of the primary between the copies. The sites share nothing but a store.
//
// All state is in the volume's meta.SiteMeta, and changes only under an attachment that has no clients. So any
// gateway can take the next step, after a crash at any point (S17). The notes in the store follow from that state.
package standby

import (
	"context"
	"errors"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/tier/backup"
)

// Volume is a volume of this cluster.
type Volume interface {
	// Record reads it from the catalog, which may be out of date.
	Record(ctx context.Context) (meta.VolumeMeta, error)
	// Attach takes it from everybody else. The error has kind Busy if it is in use.
	Attach(ctx context.Context) (Disk, error)
}

// Content is the data of a volume or a snapshot. It is safe for concurrent use.
type Content interface {
	ReadAt(ctx context.Context, p []byte, off int64) error
	Mapper
}

// Mapper describes ranges, as block.Device does.
type Mapper interface {
	Extents(ctx context.Context, dst []block.Extent, off, n int64, limit int) ([]block.Extent, error)
}

// Disk is an attached Volume.
type Disk interface {
	Content
	WriteAt(ctx context.Context, p []byte, off int64, flags block.Flags) error
	WriteZeroes(ctx context.Context, off, n int64, flags block.Flags) error
	// Record returns the volume as its groups know it.
	Record() meta.VolumeMeta
	// Save changes the state, whole or not at all.
	Save(ctx context.Context, site meta.SiteMeta) error
	// Resize changes the size. A volume that cannot shrink that far keeps zeros beyond it.
	Resize(ctx context.Context, bytes int64) error
	// Room returns a function that counts a range as written, and fails with NoSpace once they do not all fit.
	// That function is safe for concurrent use.
	Room(ctx context.Context) (func(from, to int64) error, error)

	// Snapshots lists the readable snapshots.
	Snapshots(ctx context.Context) ([]meta.Snapshot, error)
	Take(ctx context.Context, name string) (meta.Snapshot, error)
	// Remove fails with Busy if the snapshot is in use.
	Remove(ctx context.Context, s meta.Snapshot) error
	// Open returns a snapshot, and a map of the volume in which a hole is what has not changed since.
	Open(ctx context.Context, s meta.Snapshot) (Content, Mapper, error)

	// Guard gives the volume the protection that the data of a backup had.
	Guard(ctx context.Context, m *backup.Manifest) error
	// BeginAs makes the volume's next backup build on b, which the snapshot s equals.
	BeginAs(ctx context.Context, b meta.SiteBackup, s meta.Snapshot) error
	Close()
}

// Follower works on one volume, in either role. It keeps only what saves requests. It is not safe for concurrent use,
// but several may work on the same volume.
type Follower struct {
	Cluster block.ClusterID
	Volume  Volume
	// Store may be replaced between calls.
	Store *backup.Store
	Now   func() time.Time

	// tail is that of the primary, and own that of this volume.
	tail, own backup.Tail
	notes     map[string][]byte
	pinned    backup.ID
}

const (
	// MinLag is the least lag that is warned of by default.
	MinLag = 5 * time.Minute
	// unknownEvery stands for the interval of backups that no policy makes.
	unknownEvery = 24 * time.Hour
)

// MaxLag returns how many seconds a standby may be behind.
func MaxLag(site meta.SiteMeta) int64 {
	switch {
	case site.MaxLag > 0:
		return site.MaxLag
	case site.Every <= 0:
		return 2 * int64(unknownEvery/time.Second)
	}
	return max(2*site.Every, int64(MinLag/time.Second))
}

// siteOf returns a volume's state. One that was never a standby is the first primary of its own family.
func siteOf(v meta.VolumeMeta) meta.SiteMeta {
	if v.Site != nil {
		return *v.Site
	}
	return meta.SiteMeta{Family: v.ID, Primary: meta.Primary{Volume: v.ID}}
}

// Family returns the UUID that a volume shares with its copies at other sites.
func Family(v meta.VolumeMeta) block.VolumeID { return siteOf(v).Family }

func backupOf(p meta.Primary, m *backup.Manifest) meta.SiteBackup {
	return meta.SiteBackup{Primary: p, ID: block.VolumeID(m.ID), Sequence: m.Sequence, SizeBytes: m.SizeBytes,
		Taken: m.Taken.Unix()}
}

func (f *Follower) manifest(ctx context.Context, b meta.SiteBackup) (*backup.Manifest, error) {
	return f.Store.Lookup(ctx, backup.Ref{Volume: b.Volume, ID: backup.ID(b.ID)})
}

// attached calls change, unless the volume's state is no longer the one that the caller has decided by.
func (f *Follower) attached(ctx context.Context, was meta.VolumeMeta, change func(Disk) error) error {
	d, err := f.Volume.Attach(ctx)
	if err != nil {
		return err
	}
	defer d.Close()
	now, then := siteOf(d.Record()), siteOf(was)
	if now.Copy.DoneBytes = then.Copy.DoneBytes; now != then { // to save an earlier place only repeats work
		return ErrContended
	}
	if err = change(d); errors.Is(err, block.Fenced) && was.IsStandby() {
		return ErrContended
	}
	return err
}

// ErrContended means that another gateway works on the standby. The call can be repeated at once.
var ErrContended = block.Errorf(block.Busy, "another gateway is working on the standby: try again")
