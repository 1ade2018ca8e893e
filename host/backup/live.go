package backup

import (
	"context"
	"errors"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
	store "firn.io/firn/tier/backup"
)

// checkLive refuses the options that a live restore cannot have.
func (o RestoreOptions) checkLive() error {
	switch {
	case !o.Live:
	case o.File != "" || o.Pipe != nil:
		return block.Errorf(block.Invalid, "--to writes a file, and --live makes a volume: give one of them")
	case o.Resume:
		return block.Errorf(block.Invalid, "a live restore goes on by itself, without --resume: `firn job ls` shows it")
	case o.Salvage || o.AsOf != "":
		return block.Errorf(block.Invalid, "--salvage and --as-of need an ordinary restore: leave --live out")
	}
	return nil
}

// live has the cluster make a volume that shows m at once.
func (o RestoreOptions) live(ctx context.Context, r image.Remote, m *store.Manifest) (*Restored, error) {
	req, err := o.newVolume(ctx, r, m)
	if err == nil {
		err = (&image.Filling{What: "restore"}).CanCreate(ctx, r, req)
	}
	if err != nil {
		return nil, err
	}
	s := m.Settings
	req.QuotaBytes, req.IopsLimit, req.BandwidthLimit = s.QuotaBytes, s.IOPSLimit, s.BandwidthLimit
	name, err := EnsureStore(ctx, r, o.Location)
	if errors.Is(err, client.ErrUnknownMethod) {
		err = block.Errorf(block.Unsupported, "this cluster is too old for a live restore: upgrade it, or leave --live out")
	}
	if err != nil {
		return nil, err
	}
	made, err := progress.Call(ctx, r, "creating "+req.Name, r.Client.Live.RestoreLive,
		&api.RestoreLiveRequest{Volume: req, Store: name})
	if err != nil {
		return nil, err
	}
	v := made.Volume
	if v.Waits != "" {
		r.Warnf("%s cannot be used yet: %s", v.Name, v.Waits)
	}
	if s.ReadOnly {
		r.Warnf("%s was read-only, and is writable now: once its data is copied, run `firn volume set %[1]s read-only=on`",
			v.Name)
	}
	s.ReadOnly, s.QuotaBytes = false, 0
	if err := settle(ctx, r, v, s); err != nil {
		return nil, block.Wrap(block.KindOf(err), err,
			"%s can be used, but lacks some of its settings, which `firn volume set` adds", v.Name)
	}
	single := o.Replicas == 0 && v.Replicas == 1 && s.Replicas > 1
	return &Restored{Result: image.Result{Volume: v, Single: single}, Backup: m, Job: made.JobId}, nil
}
