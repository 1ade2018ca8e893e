package backup

import (
	"context"
	"errors"
	"slices"
	"sync"

	"firn.io/firn/api"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
	store "firn.io/firn/tier/backup"
)

// Together describes backups that a gateway makes for a policy.
type Together struct {
	// Store should remember manifests, see store.Store.RememberIn.
	Store *store.Store
	// URL is what the cluster calls the store.
	URL string
	// Volumes need only Id and Name.
	Volumes []*api.Volume
	// IDs has the id of each new backup, and Failed that of the attempt before it, or zero.
	IDs, Failed []store.ID
	// Repair reads all that the backups build on, and stores again what is damaged.
	Repair   bool
	Progress func(done, all int64)
	// Ended is called for each volume, perhaps concurrently.
	Ended func(i int, err error)
}

// CreateTogether backs up volumes as they are at one instant. If one fails, the others still get their backups.
func CreateTogether(ctx context.Context, r image.Remote, cluster block.ClusterID, t Together) {
	r.JobProgress = t.Progress
	j, err := newSession(ctx, r, Options{Location: Location{Store: t.Store}})
	if err != nil {
		for i := range t.Volumes {
			t.Ended(i, err)
		}
		return
	}
	set := &backupSet{Together: t, cluster: cluster, taken: make(chan struct{})}
	j.set = set
	set.preparing.Add(len(t.Volumes))
	var running sync.WaitGroup
	for i, v := range t.Volumes {
		running.Go(func() {
			prepared := sync.OnceFunc(set.preparing.Done)
			b, err := j.describe(ctx, v.Name, v.Id)
			if err == nil {
				b.prepared, b.url, b.m.ID = prepared, t.URL, t.IDs[i]
				b.tidyAfter(ctx, t.Failed[i])
				err = b.complete(ctx)
			}
			prepared()
			t.Ended(i, err)
		})
	}
	set.preparing.Wait()
	set.takeAll(ctx)
	running.Wait()
}

// tidyAfter removes the snapshot of an attempt whose gateway has died, unless it has a reader or a complete backup.
// tidy would do that only after an hour, during which a quota may have no room for another snapshot.
func (b *volumeBackup) tidyAfter(ctx context.Context, failed store.ID) {
	if failed == (store.ID{}) {
		return
	}
	there, _ := b.list(ctx) // the backup meets the same errors, and reports them
	if !slices.ContainsFunc(there, func(s *api.Snapshot) bool { return s.Name == snapshotOf(failed) }) {
		return
	}
	all, err := b.store.History(ctx, b.m.Volume)
	complete := slices.ContainsFunc(all, func(e store.Entry) bool { return e.ID == failed })
	if err == nil && !complete && b.remove(ctx, failed, false) == nil {
		_ = b.store.Abandon(ctx, b.m.Volume, failed) // otherwise its base keeps its snapshot for that hour
	}
}

// backupSet joins the backups of CreateTogether.
type backupSet struct {
	Together
	cluster block.ClusterID
	// preparing counts the backups that have neither asked for their snapshot nor failed.
	preparing sync.WaitGroup
	mu        sync.Mutex
	members   []*volumeBackup
	// taken is closed when there is an error, or a snapshot for each member.
	taken     chan struct{}
	snapshots []*api.Snapshot
	err       error
	// writing lets one backup store its data at a time, so that a set needs no more memory than a volume.
	writing sync.Mutex
}

// take returns the snapshot of b, once all backups are ready for theirs.
func (s *backupSet) take(b *volumeBackup) (*api.Snapshot, error) {
	s.mu.Lock()
	i := len(s.members)
	s.members = append(s.members, b)
	s.mu.Unlock()
	b.prepared()
	if <-s.taken; s.err != nil {
		return nil, s.err
	}
	return s.snapshots[i], nil
}

func (s *backupSet) takeAll(ctx context.Context) {
	defer close(s.taken)
	if len(s.members) == 0 {
		return
	}
	request := &api.CreateSnapshotsRequest{Store: s.URL}
	for _, b := range s.members {
		request.Names = append(request.Names, b.m.Name+"@"+snapshotOf(b.m.ID))
		request.VolumeIds = append(request.VolumeIds, b.m.Volume.String())
	}
	s.err = takeInTurn(ctx, func() error {
		// A request that is broken off could still take snapshots after the backups have tidied up.
		taken, err := s.members[0].Client.Snapshots.CreateSnapshots(context.WithoutCancel(ctx), request)
		s.snapshots = taken.GetSnapshots()
		return err
	}, s.members...)
}

// takeInTurn calls ask, which takes the snapshots of the backups. A quota may have no room for them until those of
// killed backups are removed.
func takeInTurn(ctx context.Context, ask func() error, backups ...*volumeBackup) error {
	err := inTurn(ctx, store.Pause, ask)
	if !errors.Is(err, block.NoSpace) {
		return err
	}
	for _, b := range backups {
		if b.tidy(ctx) != nil {
			return err
		}
	}
	return inTurn(ctx, store.Pause, ask)
}
