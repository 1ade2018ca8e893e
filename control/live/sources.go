// Package live reads backups for the volumes that are in use while they are restored (S16).
package live

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/tier/backup"
)

const (
	// retryPause is the delay before a store that has failed is asked again.
	retryPause = time.Second
	// A read counts as stalled after failingTime if the store has failed meanwhile, and otherwise after silentTime.
	failingTime = 2 * time.Second
	silentTime  = 15 * time.Second
	// idleTime is how long the caches of a backup outlast its last read.
	idleTime = time.Minute
)

// Opener returns a Store of its own for the store with that name.
type Opener func(ctx context.Context, name string) (*backup.Store, error)

// Sources has the backups that one gateway reads. It is safe for concurrent use.
type Sources struct {
	open    Opener
	clock   clock.Clock
	pause   func(context.Context, time.Duration) error
	life    context.Context
	end     context.CancelFunc
	running sync.WaitGroup

	mu      sync.Mutex
	backups map[sourceKey]*source
}

type sourceKey struct {
	store string
	ref   backup.Ref
}

// source is one backup. All volumes and snapshots that show it share its caches.
type source struct {
	// opening is full while a request reads or sets the field opened.
	opening chan struct{}
	opened  *openBackup

	// Sources.mu guards the rest.
	requests     map[*request]struct{}
	trouble      error
	failed, used clock.Instant
}

type openBackup struct {
	*backup.Reader
	store *backup.Store
	// paced is the part of Fetched that has counted against the bandwidth.
	paced atomic.Int64
}

// request is work in flight for a volume.
type request struct {
	volume *meta.VolumeMeta
	began  clock.Instant
}

// NewSources returns Sources that must be closed.
func NewSources(open Opener, c clock.Clock) *Sources {
	s := &Sources{open: open, clock: c, pause: backup.Pause, backups: map[sourceKey]*source{}}
	s.life, s.end = context.WithCancel(context.Background())
	return s
}

// Ref returns the backup of a source.
func Ref(from *meta.SourceMeta) backup.Ref {
	return backup.Ref{Volume: from.Volume, ID: backup.ID(from.Backup)}
}

// start runs work on the backup of v in the background, and then calls done, on any goroutine.
func (s *Sources) start(ctx context.Context, v *meta.VolumeMeta, work func(context.Context, *openBackup) error,
	done func(error)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.life.Err() != nil {
		done(block.Errorf(block.Canceled, "this gateway is stopping"))
		return
	}
	key, r := sourceKey{v.Source.Store, Ref(v.Source)}, &request{v, s.clock.Now()}
	b := s.backups[key]
	if b == nil {
		b = &source{opening: make(chan struct{}, 1), requests: map[*request]struct{}{}}
		s.backups[key] = b
	}
	b.requests[r] = struct{}{}
	s.running.Go(func() {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		defer context.AfterFunc(s.life, cancel)()
		err := s.insist(ctx, key, b, work)
		s.mu.Lock()
		delete(b.requests, r)
		if b.used = s.clock.Now(); err != nil && ctx.Err() != nil {
			err = block.Errorf(block.Canceled, "%s cannot be read: %v", v.Source, b.why(r))
		}
		s.mu.Unlock()
		done(err)
	})
}

// insist repeats work until it succeeds, finds data lost, or ctx ends. A missing store, refused keys and a missing
// manifest may all be put right, so they are waited for like an outage (W1).
func (s *Sources) insist(ctx context.Context, key sourceKey, b *source,
	work func(context.Context, *openBackup) error) error {
	for {
		opened, err := s.connect(ctx, key, b)
		if err == nil {
			if err = work(ctx, opened); errors.Is(err, block.Corrupt) {
				err = work(ctx, opened) // a store that comes back during a read seems to have lost an object
			}
			if err == nil || errors.Is(err, block.Corrupt) {
				return err
			}
		}
		if ctx.Err() == nil {
			s.note(b, err)
		}
		if err := cmp.Or(ctx.Err(), s.pause(ctx, retryPause)); err != nil {
			return err
		}
	}
}

// connect opens a backup, unless that is done.
func (s *Sources) connect(ctx context.Context, key sourceKey, b *source) (*openBackup, error) {
	select {
	case b.opening <- struct{}{}:
		defer func() { <-b.opening }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	if b.opened != nil {
		return b.opened, nil
	}
	store, err := s.open(ctx, key.store)
	if err != nil {
		return nil, err
	}
	store.RetryWithin(retryPause)
	store.Retrying = func(why error) { s.note(b, why) }
	m, err := store.Lookup(ctx, key.ref)
	if err == nil {
		b.opened = &openBackup{Reader: store.NewReader(m, 0), store: store}
	}
	return b.opened, err
}

func (s *Sources) note(b *source, trouble error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	b.trouble, b.failed = trouble, s.clock.Now()
}

var errSilent = errors.New("the store does not answer")

// why returns what holds up a request.
func (b *source) why(r *request) error {
	if b.trouble != nil && b.failed >= r.began {
		return b.trouble
	}
	return errSilent
}

// Stalled calls report once for each volume whose reads wait for its backup, in the order of their names. s may be
// nil.
func (s *Sources) Stalled(report func(v meta.VolumeMeta, why error)) {
	if s == nil {
		return
	}
	var volumes []*meta.VolumeMeta
	reasons := map[block.VolumeID]error{}
	s.mu.Lock()
	for _, b := range s.backups {
		for r := range b.requests {
			why, waited := b.why(r), s.clock.Now().Sub(r.began)
			if reasons[r.volume.ID] == nil && (waited >= silentTime || waited >= failingTime && why != errSilent) {
				volumes, reasons[r.volume.ID] = append(volumes, r.volume), why
			}
		}
	}
	s.mu.Unlock()
	slices.SortFunc(volumes, func(a, b *meta.VolumeMeta) int { return cmp.Compare(a.Name, b.Name) })
	for _, v := range volumes {
		report(*v, reasons[v.ID])
	}
}

// DropIdle frees the caches of the backups that nobody reads any more.
func (s *Sources) DropIdle() { s.drop(idleTime) }

func (s *Sources) drop(after time.Duration) {
	var idle []*openBackup
	s.mu.Lock()
	maps.DeleteFunc(s.backups, func(_ sourceKey, b *source) bool {
		goes := len(b.requests) == 0 && s.clock.Now().Sub(b.used) >= after
		if goes && b.opened != nil {
			idle = append(idle, b.opened)
		}
		return goes
	})
	s.mu.Unlock()
	for _, b := range idle {
		b.Close()
	}
}

// Close cancels all reads, and waits for them.
func (s *Sources) Close() {
	s.mu.Lock()
	s.end()
	s.mu.Unlock()
	s.running.Wait()
	s.drop(0)
}
