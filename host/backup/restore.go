package backup

import (
	"cmp"
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
	"firn.io/firn/internal/settings"
	store "firn.io/firn/tier/backup"
)

// RestoreOptions say which backup is restored, and where to: Pipe or File if one is set, and otherwise a new volume.
type RestoreOptions struct {
	Location
	// Volume is the volume's name when the backup was made, its UUID, or a backup's id.
	Volume string
	// At is a date or a backup's id. If it is empty, the newest backup is taken.
	At string
	// AsOf is a date as of which a bucket with versioning is read.
	AsOf string
	// Salvage goes past lost and damaged objects.
	Salvage bool
	// Resume continues an interrupted restore to a file or a volume.
	Resume bool
	// Live returns as soon as the volume can be used, and leaves the data to a job.
	Live bool

	Pipe io.Writer
	File string
	// Name and Replicas of the new volume are by default those in the backup.
	Name     string
	Replicas uint32
	Reach    image.Reach
}

// Restored is the result of a restore. It has no volume if an image was written.
type Restored struct {
	image.Result
	Backup *store.Manifest
	// Holes are the ranges that Salvage has filled with zeros.
	Holes []store.Hole
	// Job is the id of the job of a live restore, or empty if that has to wait its turn.
	Job string
}

// isID reports whether text can be a backup's id, whole or short.
func isID(text string) bool {
	const short = 8
	return len(text) >= short && strings.Trim(strings.ToLower(text[:short]), "0123456789abcdef") == "" &&
		strings.Trim(strings.ToLower(text), "0123456789abcdef-") == ""
}

// find returns the backup of a volume that at names, by date or id.
func find(ctx context.Context, s *store.Store, volume, at string) (*store.Manifest, error) {
	by, err := until(at, time.Local)
	if err == nil {
		return s.Find(ctx, volume, by)
	}
	if !isID(at) {
		return nil, block.Wrap(block.Invalid, err, "--at")
	}
	all, err := s.Select(ctx, volume)
	if err != nil {
		return nil, err
	}
	found := slices.DeleteFunc(slices.Concat(all...), func(e store.Entry) bool { return !e.Is(at) })
	if len(found) != 1 {
		return nil, block.Errorf(block.NotFound,
			"%d backups of %s have an id that begins with %s: `firn backup ls` shows the ids; a date is written as 2026-12-24",
			len(found), volume, at)
	}
	return s.Find(ctx, found[0].ID.String(), found[0].Taken)
}

// Restore makes a new volume or a raw image from a backup. It never overwrites an existing one.
func Restore(ctx context.Context, r image.Remote, o RestoreOptions) (*Restored, error) {
	if err := o.checkLive(); err != nil {
		return nil, err
	}
	k, m, err := o.locate(ctx, r)
	if err != nil {
		return nil, err
	}
	return o.fromBackup(ctx, k, m)
}

// fromBackup is Restore for a backup that has been found.
func (o RestoreOptions) fromBackup(ctx context.Context, k *knownBackups, m *store.Manifest) (_ *Restored, err error) {
	for _, warning := range m.Warnings {
		k.Warn(warning)
	}
	if o.Live {
		return o.live(ctx, k.Remote, m)
	}
	from := k.store.Open(ctx, m)
	defer from.Close()
	if o.Salvage {
		from.Salvage()
	}
	made := &image.Result{}
	if o.Pipe == nil && o.File == "" {
		made, err = o.toVolume(ctx, k, from, m)
	} else {
		made.Written, err = o.toImage(ctx, k, from, m)
	}
	if err != nil {
		return nil, err
	}
	return &Restored{Result: *made, Backup: m, Holes: from.Holes()}, nil
}

// locate opens the store and finds the backup. It warns if the cluster knows of a later one.
func (o RestoreOptions) locate(ctx context.Context, r image.Remote) (k *knownBackups, m *store.Manifest, err error) {
	s, err := openStore(r, o.Location, o.AsOf)
	if err != nil {
		return nil, nil, err
	}
	k = queryAnyCluster(ctx, r, s)
	err = r.Waiting(ctx, "looking for the backup", func(ctx context.Context) (err error) {
		m, err = find(ctx, s, o.Volume, o.At)
		return err
	})
	if o.AsOf == "" && (err == nil || errors.Is(err, block.NotFound)) { // the past says nothing about losses
		k.warnOfLoss(ctx, o.Volume, m)
	}
	return k, m, err
}

func (o RestoreOptions) toImage(ctx context.Context, k *knownBackups, from image.Source,
	m *store.Manifest) (written int64, err error) {
	r := k.Remote
	if !k.responded {
		r.Client = nil
	}
	job := &api.Job{Kind: "restore", Volume: m.Name, Target: cmp.Or(o.File, "standard output")}
	err = r.Track(ctx, job, func(ctx context.Context, r image.Remote) (err error) {
		if o.Pipe != nil {
			return image.ToPipe(ctx, r, from, o.Pipe)
		}
		written, err = image.ToFile(ctx, r, from, o.File, o.Resume)
		return err
	})
	return written, err
}

func (o RestoreOptions) toVolume(ctx context.Context, k *knownBackups, from image.Source,
	m *store.Manifest) (_ *image.Result, err error) {
	r := k.Remote
	f := image.Filling{What: "restore", From: k.url, Resume: o.Resume, Original: m.Volume.String(), Reach: o.Reach,
		Settle: func(ctx context.Context, v *api.Volume) error { return settle(ctx, r, v, m.Settings) }}
	if err := f.Check(cmp.Or(o.Name, m.Name)); err != nil {
		return nil, err
	}
	req, err := o.newVolume(ctx, r, m)
	if err != nil {
		return nil, err
	}
	return f.Run(ctx, r, from, req)
}

// newVolume returns the request for the volume that is to hold m.
func (o RestoreOptions) newVolume(ctx context.Context, r image.Remote,
	m *store.Manifest) (*api.CreateVolumeRequest, error) {
	replicas, err := o.replicasFor(ctx, r, m)
	return &api.CreateVolumeRequest{Name: cmp.Or(o.Name, m.Name), SizeBytes: m.SizeBytes, Replicas: replicas,
		BlockSize: m.Settings.BlockSize, TierAfterSeconds: m.Settings.TierAfterSeconds,
		Origin: &api.Origin{VolumeId: m.Volume.String(), BackupId: m.ID.String(), Closed: m.Settings.Closed}}, err
}

// replicasFor returns the new volume's replica count: that of the options, the original's, or 0 for the cluster's
// default if there are too few nodes.
func (o RestoreOptions) replicasFor(ctx context.Context, r image.Remote, m *store.Manifest) (uint32, error) {
	if o.Replicas != 0 || o.Resume {
		return o.Replicas, nil
	}
	_, nodes, err := image.CountNodes(ctx, r)
	if err != nil || nodes < int(m.Settings.Replicas) {
		return 0, err
	}
	return m.Settings.Replicas, nil
}

// settle applies the settings that would have interfered with writing the data: snapshot schedule, quota,
// limits and read-only. It leaves alone those that v already has.
func settle(ctx context.Context, r image.Remote, v *api.Volume, s store.Settings) error {
	scheduled := func(schedule string) bool { return schedule != "" && schedule != "none" }
	if scheduled(s.Snapshots) && !scheduled(v.Schedule) {
		err := r.Client.ByID(ctx, v, func(volume string) error {
			_, err := progress.Call(ctx, r, "scheduling", r.Client.Snapshots.SetSchedule,
				&api.SetScheduleRequest{Volume: volume, Schedule: s.Snapshots})
			return err
		})
		if err != nil {
			return err
		}
	}
	req := &api.SetVolumeRequest{}
	if s.QuotaBytes != 0 && v.QuotaBytes == 0 {
		req.QuotaBytes = &s.QuotaBytes
	}
	if s.ReadOnly && !v.ReadOnly {
		req.ReadOnly = &s.ReadOnly
	}
	if err := setVolume(ctx, r, v, req); err != nil {
		return err
	}
	return settleLimits(ctx, r, v, s)
}

// settleLimits only warns if the cluster cannot have limits: a restore must not wait for an upgrade.
func settleLimits(ctx context.Context, r image.Remote, v *api.Volume, s store.Settings) error {
	req := &api.SetVolumeRequest{}
	if s.IOPSLimit != 0 && v.IopsLimit == 0 {
		req.IopsLimit = &s.IOPSLimit
	}
	if s.BandwidthLimit != 0 && v.BandwidthLimit == 0 {
		req.BandwidthLimit = &s.BandwidthLimit
	}
	err := setVolume(ctx, r, v, req)
	// To an older gateway, the request is empty, and so invalid.
	if errors.Is(err, block.Unsupported) || errors.Is(err, block.Invalid) {
		limits := settings.Limits(&api.Volume{IopsLimit: req.GetIopsLimit(), BandwidthLimit: req.GetBandwidthLimit()})
		r.Warnf("the limits were not set (%v): once all servers are upgraded, run `firn volume set NAME %s`",
			err, strings.Join(limits, " "))
		return nil
	}
	return err
}

// setVolume sends req for v, unless it changes nothing.
func setVolume(ctx context.Context, r image.Remote, v *api.Volume, req *api.SetVolumeRequest) error {
	if req.QuotaBytes == nil && req.ReadOnly == nil && req.IopsLimit == nil && req.BandwidthLimit == nil {
		return nil
	}
	return r.Client.ByID(ctx, v, func(volume string) error {
		req.Name = volume
		_, err := progress.Call(ctx, r, "applying the settings", r.Client.Admin.SetVolume, req)
		return err
	})
}
