package control

import (
	"context"
	"errors"
	"sync"
	"time"

	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/standby"
	"firn.io/firn/gateway"
	"firn.io/firn/gateway/exports"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/tier/backup"
)

// roomEvery is after how many bytes a standby compares what it writes with the room on the disks.
const roomEvery = 1 << 20

// standbyVolume implements standby.Volume.
type standbyVolume struct {
	*Server
	volume block.VolumeID
}

// Record implements standby.Volume.
func (s standbyVolume) Record(ctx context.Context) (meta.VolumeMeta, error) {
	return s.catalog.meant(ctx, s.volume.String(), s.volume.String())
}

// Attach implements standby.Volume.
func (s standbyVolume) Attach(ctx context.Context) (standby.Disk, error) {
	v, err := s.Record(ctx)
	if err == nil && !v.IsStandby() {
		err = s.vacateForStandby(ctx, v)
	}
	if err != nil {
		return nil, err
	}
	client := s.catalog.client.For(v.ID)
	d := &standbyDisk{server: s.Server, loop: client.Loop()}
	_, err = loop.Await(ctx, d.loop, func(done func(*cluster.Attachment, error)) {
		client.StartFollow(ctx, v.ID, func(a *cluster.Attachment, err error) {
			if err == nil {
				d.attachment, d.record = a, a.Record()
				d.Volume = gateway.NewVolume(d.loop, unlimited{a}, nil, nil)
			}
			done(a, err)
		})
	}, func(a *cluster.Attachment) { d.loop.Post(func() { a.Close(func(error) {}) }) })
	if errors.Is(err, block.Busy) && v.IsStandby() {
		err = standby.ErrContended
	}
	return d, err
}

// unlimited is an attachment without the volume's limits, which are meant for clients.
type unlimited struct{ *cluster.Attachment }

// Geometry implements gateway.Backend.
func (u unlimited) Geometry() block.Geometry {
	g := u.Attachment.Geometry()
	g.Limits = block.Limits{}
	return g
}

// standbyDisk implements standby.Disk.
type standbyDisk struct {
	*gateway.Volume
	server     *Server
	loop       loop.Loop
	attachment *cluster.Attachment
	record     meta.VolumeMeta
}

// Record implements standby.Disk.
func (d *standbyDisk) Record() meta.VolumeMeta { return d.record }

func (d *standbyDisk) set(ctx context.Context, want cluster.Settings) error {
	v, err := loop.Await(ctx, d.loop,
		func(done func(meta.VolumeMeta, error)) { d.attachment.StartSettings(ctx, want, done) }, nil)
	if err == nil {
		d.record = v
	}
	return err
}

// Save implements standby.Disk.
func (d *standbyDisk) Save(ctx context.Context, site meta.SiteMeta) error {
	return d.set(ctx, cluster.Settings{Site: &site, ReadOnly: new(site.ReadOnly && !site.Standby)})
}

// Resize implements standby.Disk.
func (d *standbyDisk) Resize(ctx context.Context, bytes int64) error {
	if size := d.record.SizeBytes; bytes < size && (d.record.Parent != nil || bytes%block.Size != 0) {
		if err := d.WriteZeroes(ctx, bytes, size-bytes, 0); err != nil || d.record.Parent != nil {
			return err
		}
		bytes = min(size, (bytes+block.Size-1)&^(block.Size-1))
	}
	return d.set(ctx, cluster.Settings{SizeBytes: bytes, Shrink: true, Claim: true})
}

// Room implements standby.Disk.
func (d *standbyDisk) Room(ctx context.Context) (func(from, to int64) error, error) {
	room, err := d.server.capacity(ctx)
	var mu sync.Mutex
	v, cost, unchecked := d.record, cluster.Cost{Added: map[block.GroupID]int64{}}, int64(roomEvery)
	return func(from, to int64) error {
		mu.Lock()
		defer mu.Unlock()
		group, _ := v.Group(block.ChunkAt(from % (int64(len(v.Spans)) * block.SpanBytes))) // it may have to grow
		cost.Added[group] += to - from
		if unchecked += to - from; unchecked < roomEvery {
			return nil
		}
		err := room.admits(v, "a part of the next backup", cost)
		if err == nil {
			unchecked = 0
		}
		return err
	}, err
}

// Snapshots implements standby.Disk.
func (d *standbyDisk) Snapshots(ctx context.Context) ([]meta.Snapshot, error) {
	all, err := meta.GetSnapshots(ctx, d.server.store, d.record.ID)
	return all.Readable(), err
}

// Take implements standby.Disk.
func (d *standbyDisk) Take(ctx context.Context, name string) (meta.Snapshot, error) {
	want := meta.Snapshot{ID: block.NewUUID(), Name: name, Created: time.Now().Unix()}
	return loop.Await(ctx, d.loop,
		func(done func(meta.Snapshot, error)) { d.attachment.StartSnapshot(ctx, want, done) }, nil)
}

// Remove implements standby.Disk.
func (d *standbyDisk) Remove(ctx context.Context, s meta.Snapshot) error {
	return d.server.removeSnapshots(ctx, []namedSnapshot{{d.record, s}}, false)
}

// Open implements standby.Disk.
func (d *standbyDisk) Open(ctx context.Context, s meta.Snapshot) (standby.Content, standby.Mapper, error) {
	catalog := d.server.catalog
	view, err := catalog.OpenSnapshot(ctx, catalog.client.For(d.record.ID), d.record, s)
	if err != nil {
		return nil, nil, err
	}
	both, err := loop.Await(ctx, d.loop, func(done func([2]*gateway.Volume, error)) {
		done([2]*gateway.Volume{gateway.NewVolume(d.loop, view, nil, nil),
			gateway.NewVolume(d.loop, unwatched{exports.ChangesSince(d.attachment, s)}, nil, nil)}, nil)
	}, nil)
	return both[0], both[1], err
}

// unwatched is a second view of an attachment, which can have only one watcher.
type unwatched struct{ gateway.Backend }

// Watch implements gateway.Backend.
func (unwatched) Watch(func(), func(error)) {}

// Guard implements standby.Disk.
func (d *standbyDisk) Guard(ctx context.Context, m *backup.Manifest) error {
	if !m.Settings.Closed {
		return nil
	}
	return meta.CloseVolume(ctx, d.server.store, d.record.ID)
}

// BeginAs implements standby.Disk.
func (d *standbyDisk) BeginAs(ctx context.Context, b meta.SiteBackup, s meta.Snapshot) error {
	if b.Volume == d.record.ID {
		return nil // it builds on its own last backup anyway
	}
	return meta.SetBackupOrigin(ctx, d.server.store, d.record.ID,
		meta.BackupOrigin{Volume: b.Volume, Backup: b.ID.String(), Snapshot: s.ID})
}

// Close implements standby.Disk.
func (d *standbyDisk) Close() {
	ctx, cancel := context.WithTimeout(context.Background(), meta.OwnerTTL)
	defer cancel()
	// After an error, the client goes on trying, and the lease ends the ownership at the latest.
	_, _ = loop.Await(ctx, d.loop, func(done func(struct{}, error)) {
		d.Detach(func(err error) { done(struct{}{}, err) })
	}, nil)
}
