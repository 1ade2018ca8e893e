package backup

import (
	"context"
	"errors"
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
				b.prepared, b.url = prepared, t.URL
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
