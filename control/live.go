package control

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/live"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
	"firn.io/firn/internal/units"
	"firn.io/firn/tier/backup"
)

// liveAPI implements the API for live restores.
type liveAPI struct {
	api.UnimplementedLiveRestoresServer
	*Server
}

// RestoreLive implements api.LiveRestoresServer. The pin comes before the volume, so a crash in between leaves a pin
// too many, and never a volume without one.
func (a liveAPI) RestoreLive(ctx context.Context, r *api.RestoreLiveRequest) (*api.RestoreLiveResponse, error) {
	from, err := sourceOf(r)
	if err == nil {
		err = meta.Require(ctx, a.store, feature.LiveRestore)
	}
	if err != nil {
		return nil, err
	}
	store, err := a.stores.Open(ctx, r.Store)
	if err != nil {
		return nil, err
	}
	m, err := store.Lookup(ctx, live.Ref(from))
	if err != nil {
		return nil, err
	}
	id, want := block.VolumeID(block.NewUUID()), r.Volume
	from.SizeBytes, want.QuotaBytes = m.SizeBytes, 0
	want.Origin.Closed = want.Origin.Closed || m.Settings.Closed
	holder := backup.Holder{Volume: id,
		What: fmt.Sprintf("the live restore of %s in cluster %.8s", want.Name, a.cluster)}
	out := &api.RestoreLiveResponse{}
	err = tryTogether([]func() error{
		func() error { return store.Pin(ctx, m, holder) },
		func() error { return a.spaceToRestore(ctx, store, m, want) },
	}, func(do func() error) error { return do() })
	refused := err != nil
	if !refused {
		out.Volume, err = adminAPI{Server: a.Server}.createVolume(ctx, id, want, from)
		// After any other error, the volume may exist.
		refused = errors.Is(err, block.Exists) || errors.Is(err, block.Invalid) || errors.Is(err, block.NoSpace)
	}
	if refused {
		if err := a.unpin(context.WithoutCancel(ctx), meta.Unpin{Volume: id, Source: *from}); err != nil {
			a.log.Warn("a refused live restore may have left its pin", "store", from.Store, "err", err)
		}
	}
	if err != nil {
		return nil, err
	}
	if out.JobId, err = a.startLiveJob(ctx, meta.VolumeMeta{ID: id, Name: want.Name}); err != nil {
		a.log.Info("the job of a live restore starts later", "volume", want.Name, "err", err)
	}
	return out, nil
}

// sourceOf checks a request, and returns its backup without the size.
func sourceOf(r *api.RestoreLiveRequest) (*meta.SourceMeta, error) {
	volume, noVolume := block.ParseUUID(r.GetVolume().GetOrigin().GetVolumeId())
	id, noBackup := block.ParseUUID(r.GetVolume().GetOrigin().GetBackupId())
	if cmp.Or(noVolume, noBackup) != nil {
		return nil, block.Errorf(block.Invalid, "a live restore needs the UUIDs of a backup and its volume as its origin")
	}
	return &meta.SourceMeta{Store: r.Store, Volume: volume, Backup: id, QuotaBytes: r.Volume.QuotaBytes},
		meta.CheckVolumeName(r.Volume.Name)
}

// sizingTime is how long a live restore may take to find out whether its data fits.
const sizingTime = 300 * time.Millisecond

// spaceToRestore refuses a backup that certainly does not fit (O5). An exact answer would take too long, so each step
// of the job checks again.
func (s *Server) spaceToRestore(ctx context.Context, store *backup.Store, m *backup.Manifest,
	want *api.CreateVolumeRequest) error {
	sizing, cancel := context.WithTimeout(ctx, sizingTime)
	defer cancel()
	need := store.LeastBytes(sizing, m) * int64(min(max(1, want.Replicas), meta.MaxReplicas))
	asking, cancel := context.WithTimeout(ctx, sizingTime)
	defer cancel()
	room, unknown := s.capacity(asking)
	if unknown != nil || room.tierWorks() && want.TierAfterSeconds != meta.TierNever {
		return nil
	}
	var free int64
	for _, n := range room.nodes {
		if !n.Answered {
			return nil
		}
		for _, d := range n.Disks {
			free += freeUpTo(d, writePercent)
		}
	}
	if need <= free {
		return nil
	}
	return block.Errorf(block.NoSpace, "the restore of volume %q needs at least %s, and the disks have room for %s: %s",
		want.Name, units.FormatSize(need), units.FormatSize(free), advice)
}
