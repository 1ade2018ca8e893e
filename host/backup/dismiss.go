package backup

import (
	"context"
	"errors"
	"slices"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
	store "firn.io/firn/tier/backup"
)

// Dismissed is what the cluster has forgotten of a volume's backups: their stores, and the snapshots kept for them.
type Dismissed struct {
	Volume            string
	Stores, Snapshots []string
}

// DismissOptions say which backups the cluster forgets.
type DismissOptions struct {
	// Volume is a name or a UUID. All stands for all volumes.
	Volume string
	All    bool
	// URL names the store. If it is empty, each store that the cluster warns of is meant.
	URL    string
	DryRun bool
	// Confirm, if set, is asked before snapshots are removed, and ends the work with its error.
	Confirm func(snapshots []string) error
}

type dismissOp struct {
	image.Remote
	DismissOptions
}

// requests returns a request for each volume that is meant, or for each of its spellings of the store's URL.
func (d *dismissOp) requests(ctx context.Context,
	all []*api.LastBackup) (out []*api.DismissBackupsRequest, err error) {
	volume, address := d.DismissOptions.Volume, d.URL
	id, spelled := "", address
	if !d.All {
		v, err := d.Remote.Volume(ctx, volume)
		id = v.GetId()
		if i := slices.IndexFunc(all, named(volume)); i >= 0 && errors.Is(err, block.NotFound) { // it is in the trash
			id, err = all[i].VolumeId, nil
		}
		if err != nil || address == "" {
			return []*api.DismissBackupsRequest{{Volume: volume, VolumeId: id}}, err
		}
	}
	exact := func(last *api.LastBackup) bool { return last.Store == address }
	if address != "" && !slices.ContainsFunc(all, exact) {
		s, err := store.Open(address, time.Now)
		if err != nil {
			return nil, err
		}
		spelled = s.String()
	}
	for _, last := range all {
		r := &api.DismissBackupsRequest{Volume: last.Volume, VolumeId: last.VolumeId}
		switch {
		case !d.All && last.VolumeId != id:
		case address != "" && sameStore(last.Store, spelled):
			r.Store = last.Store
			out = append(out, r)
		case address == "" && (len(out) == 0 || out[len(out)-1].VolumeId != r.VolumeId):
			out = append(out, r)
		}
	}
	if len(out) == 0 && address != "" {
		return nil, block.Errorf(block.NotFound,
			"the cluster knows no such backups to %s: `firn volume show` names the stores of a volume", spelled)
	}
	return out, nil
}

// send makes the requests. If one fails, it continues with the others.
func (d *dismissOp) send(ctx context.Context, requests []*api.DismissBackupsRequest,
	dryRun bool) (out []Dismissed, err error) {
	for _, r := range requests {
		r.DryRun = dryRun
		done, failed := progress.Call(ctx, d, "dismissing "+r.Volume, d.Client.Backups.DismissBackups, r)
		if err = errors.Join(err, failed); failed != nil {
			continue
		}
		if len(out) == 0 || out[len(out)-1].Volume != r.Volume {
			out = append(out, Dismissed{r.Volume, []string{}, []string{}})
		}
		v := &out[len(out)-1]
		v.Stores, v.Snapshots = append(v.Stores, done.Stores...), append(v.Snapshots, done.Snapshots...)
	}
	return out, err
}

// Dismiss makes the cluster forget backups to a store that gets no more. They stay in the store. It may return results
// with an error, if it has done a part.
func Dismiss(ctx context.Context, r image.Remote, o DismissOptions) ([]Dismissed, error) {
	d := dismissOp{r, o}
	all, older, err := lastBackups(ctx, r)
	if err != nil {
		return nil, err
	}
	if older && (o.URL != "" || o.DryRun) { // it would ignore them
		return nil, block.Errorf(block.Unsupported,
			"%s takes neither a URL nor --dry-run here: upgrade it, or name a newer gateway with --api",
			r.Client.Gateway())
	}
	requests, err := d.requests(ctx, all)
	if err != nil {
		return nil, err
	}
	if !older && o.Confirm != nil {
		if err := d.confirm(ctx, requests); err != nil {
			return nil, err
		}
	}
	return d.send(ctx, requests, o.DryRun)
}

// confirm asks before snapshots are removed.
func (d *dismissOp) confirm(ctx context.Context, requests []*api.DismissBackupsRequest) error {
	plan, err := d.send(ctx, requests, true)
	var snapshots []string
	for _, v := range plan {
		snapshots = append(snapshots, v.Snapshots...)
	}
	if err != nil || len(snapshots) == 0 {
		return err
	}
	return d.Confirm(snapshots)
}
