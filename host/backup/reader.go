package backup

import (
	"context"

	"firn.io/firn/host/image"
	store "firn.io/firn/tier/backup"
)

// Choice names one backup. Its fields are those of RestoreOptions.
type Choice struct {
	Location
	Volume, At, AsOf string
}

// OpenReader finds a backup as Restore does, and returns a reader of it. It needs no cluster.
func OpenReader(ctx context.Context, r image.Remote, c Choice) (*store.Reader, *store.Manifest, error) {
	k, m, err := RestoreOptions{Location: c.Location, Volume: c.Volume, At: c.At, AsOf: c.AsOf}.locate(ctx, r)
	if err != nil {
		return nil, nil, err
	}
	for _, warning := range m.Warnings {
		r.Warn(warning)
	}
	return k.store.NewReader(m, 0), m, nil
}
