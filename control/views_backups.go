package control

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/tier/backup"
)

const (
	// backupListTime bounds a ListVolumeBackups, and maxBackupLists how many of them read stores at once.
	backupListTime = 15 * time.Second
	maxBackupLists = 4
)

// ListVolumeBackups implements api.ViewsServer.
func (a viewsAPI) ListVolumeBackups(ctx context.Context,
	r *api.ListVolumeBackupsRequest) (*api.ListVolumeBackupsResponse, error) {
	v, err := a.catalog.find(ctx, r.Name)
	if err != nil {
		return nil, err
	}
	named, noStores := meta.ListBackupStores(ctx, a.store)
	nodes, noNodes := meta.ListNodes(ctx, a.store)
	if err := cmp.Or(noStores, noNodes); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, backupListTime)
	defer cancel()
	select {
	case a.backupLists <- struct{}{}:
		defer func() { <-a.backupLists }()
	case <-ctx.Done():
		return nil, block.Errorf(block.Busy, "%d lists of backups are being read already: try again", maxBackupLists)
	}
	type listing struct {
		entries []backup.Entry
		err     error
	}
	out := &api.ListVolumeBackupsResponse{}
	for i, l := range together(named, func(b meta.BackupStore) listing {
		store, err := a.stores.Open(ctx, b.Name)
		if err != nil {
			return listing{err: err}
		}
		entries, err := store.Backups(ctx, v.ID)
		return listing{entries, err}
	}) {
		if l.err != nil {
			out.Problems = append(out.Problems,
				fmt.Sprintf("store %s cannot be read (%v): see `firn store test %[1]s`", named[i].Name, l.err))
		}
		for _, e := range slices.Backward(l.entries) {
			out.Backups = append(out.Backups, presentStored(named[i].Name, e, len(nodes)))
		}
	}
	slices.SortStableFunc(out.Backups, func(a, b *api.StoredBackup) int { return cmp.Compare(b.Taken, a.Taken) })
	out.Backups, out.NextPageToken, err = sortedPage(r, out.Backups)
	return out, err
}

func presentStored(store string, e backup.Entry, nodes int) *api.StoredBackup {
	out := &api.StoredBackup{Id: e.ID.String(), Store: store, Taken: e.Date.Unix(), Problem: e.Doubt}
	m := e.Manifest
	if m == nil {
		out.Problem = fmt.Sprint(e.Err)
		return out
	}
	s := m.Settings
	out.StoredBytes, out.Schedule = m.StoredBytes, s.Snapshots
	out.Restore = &api.CreateVolumeRequest{SizeBytes: m.SizeBytes, BlockSize: s.BlockSize, QuotaBytes: s.QuotaBytes,
		IopsLimit: s.IOPSLimit, BandwidthLimit: s.BandwidthLimit, TierAfterSeconds: s.TierAfterSeconds,
		Origin: &api.Origin{VolumeId: m.Volume.String(), BackupId: out.Id, Closed: s.Closed}}
	if int(s.Replicas) <= nodes {
		out.Restore.Replicas = s.Replicas
	}
	return out
}
