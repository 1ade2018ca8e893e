package backup

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/tier"
)

const (
	// workers is how many objects are read or written at the same time. Each takes up to four times
	// the size of a chunk in memory.
	workers = 8
	// searchers is how many manifests are read at the same time. They are small, so only round trips count.
	searchers = 32
	// firstPause is the delay before the first retry of a failed request. The delay doubles with each
	// retry, and the request fails once it would exceed lastPause.
	firstPause = time.Second
	lastPause  = 2 * time.Minute
	// reads is how many times a seemingly damaged or missing object is read, since the answer may have been
	// wrong.
	reads = 3
	// stampFormat is the format of times in names. They are in UTC.
	stampFormat = "20060102T150405Z"
	uuidLen     = 36
	// shortID is how many characters of a UUID are enough to name a backup or a volume.
	shortID = 8
)

// A volume's folder is named volumePrefix plus its UUID. The other constants here name three of its subfolders.
// Each subfolder with a number holds one part of the volume.
const (
	volumePrefix = "volume-"
	manifests    = "manifests/"
	running      = "running/"
	removed      = "removed/"
)

// Store holds the backups of any number of volumes. Its methods are safe for concurrent use, also by
// several processes.
type Store struct {
	bucket tier.Bucket
	now    func() time.Time
	// pause waits before a request is retried.
	pause func(ctx context.Context, d time.Duration) error
	// Retrying, if set, is told why a request is about to be retried. Calls may be concurrent.
	Retrying func(why error)
	// bandwidth is set by Limit.
	bandwidth atomic.Pointer[Bandwidth]
	// responded is set once the store has answered a listing.
	responded atomic.Bool
	// outside is the bucket of an encrypted store as builds see it that cannot decrypt. It is nil for a plain store.
	outside *Store
	// memory is set by Remember.
	memory atomic.Pointer[sync.Map]
}

// Open returns the store at a URL of the form that --tier takes. It does not connect. The argument now is the clock.
func Open(address string, now func() time.Time) (*Store, error) {
	b, err := tier.OpenBucket(address)
	if err != nil {
		return nil, err
	}
	tier.AddOnly(b)
	return New(b, now, Pause), nil
}

// AsOf makes s read the store as it was at the given time, by the versions of its objects. Call it before s is used.
func (s *Store) AsOf(at time.Time) error {
	past, err := tier.AsOf(s.bucket, at)
	if err == nil {
		s.bucket = past
	}
	return err
}

// Pause waits for d. If ctx ends first, it returns ctx's error.
func Pause(ctx context.Context, d time.Duration) error {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// New returns the store in a bucket. pause waits between retries, like Pause.
func New(b tier.Bucket, now func() time.Time, pause func(context.Context, time.Duration) error) *Store {
	return &Store{bucket: b, now: now, pause: pause}
}

// String returns the URL, without secrets.
func (s *Store) String() string { return s.bucket.String() }

func dirOf(v block.VolumeID) string { return volumePrefix + v.String() + "/" }

func partOf(v block.VolumeID, part int) string { return fmt.Sprintf("%s%d/", dirOf(v), part) }

const tablePrefix = "table-"

func tableName(v block.VolumeID, id ID, part int) string {
	return partOf(v, part) + tablePrefix + id.String()
}

func objectName(v block.VolumeID, c block.Chunk, id ID) string {
	return fmt.Sprintf("%s%d-%s", partOf(v, int(c)/PartChunks), c, id)
}

// insist makes a request, and retries it while the store is unavailable.
func insist[T any](ctx context.Context, s *Store, do func() (T, error)) (v T, err error) {
	for wait := firstPause; ; wait *= 2 {
		if v, err = do(); err == nil || !tier.Passing(err) || wait > lastPause {
			return v, err
		}
		if s.Retrying != nil && ctx.Err() == nil {
			s.Retrying(err)
		}
		if s.pause(ctx, wait) != nil {
			return v, err
		}
	}
}

// put stores p. A retry puts the same bytes under the same name.
func (s *Store) put(ctx context.Context, name string, p []byte) error {
	_, err := insist(ctx, s, func() (struct{}, error) { return struct{}{}, s.bucket.Put(ctx, name, p) })
	return err
}

// get reads an object of n bytes and passes it to check, rereading it if check fails. An error of kind
// Corrupt means that check rejected every read.
func (s *Store) get(ctx context.Context, name string, n int, check func([]byte) error) (err error) {
	for range reads {
		var p []byte
		p, err = insist(ctx, s, func() ([]byte, error) { return s.bucket.Get(ctx, name, 0, int64(n)+1) })
		if errors.Is(err, block.NotFound) {
			continue
		}
		if err != nil {
			break
		}
		if err = check(p); err == nil {
			return nil
		}
	}
	return s.about(name, err)
}

// about adds the object's name to an error about a damaged or missing object.
func (s *Store) about(name string, err error) error {
	switch kind := block.KindOf(err); kind {
	case block.Corrupt, block.NotFound, block.Unsupported:
		return block.Wrap(kind, err, "%s: %s", s, name)
	}
	return err
}

// listInto adds the items of a folder to found, by their names without the folder's prefix.
func (s *Store) listInto(ctx context.Context, folder string, found map[string]tier.Item) error {
	return s.bucket.List(ctx, folder, func(item tier.Item) bool {
		found[strings.TrimPrefix(item.Name, folder)] = item
		return true
	})
}

// listTwice returns what either of two listings of a folder has, so that one incomplete answer hides nothing.
// It retries only if the store has answered before, so that a wrong URL fails at once.
func (s *Store) listTwice(ctx context.Context, folder string) (map[string]tier.Item, error) {
	found := map[string]tier.Item{}
	for range 2 {
		once := func() (struct{}, error) { return struct{}{}, s.listInto(ctx, folder, found) }
		var err error
		if s.responded.Load() {
			_, err = insist(ctx, s, once)
		} else {
			_, err = once()
		}
		if err != nil {
			return nil, err
		}
		s.responded.Store(true)
	}
	return found, nil
}

// Volumes returns the volumes that have a folder in the store.
func (s *Store) Volumes(ctx context.Context) (out []block.VolumeID, err error) {
	found, err := s.listTwice(ctx, "")
	for _, name := range slices.Sorted(maps.Keys(found)) {
		if id, ok := strings.CutPrefix(strings.TrimSuffix(name, "/"), volumePrefix); ok {
			if id, err := block.ParseUUID(id); err == nil {
				out = append(out, id)
			}
		}
	}
	return out, err
}

// Entry is a backup in the list of a volume's backups, or a note about one.
type Entry struct {
	Volume block.VolumeID
	ID     ID
	// Taken is the time in the name, by the clock of whoever wrote it. Stored is the store's own time, or zero.
	Taken, Stored time.Time

	// The other exported fields are set by History and Backups.

	// Manifest is nil if it cannot be read. Err says why.
	Manifest *Manifest
	Err      error
	// Date is Taken, or an estimate if Taken is known to be wrong. Doubt says what speaks against Taken, if anything.
	Date  time.Time
	Doubt string
	// Removed is set for a backup that prune has unlisted, and not yet deleted.
	Removed bool

	// name is the object's full name.
	name string
	// base is set for a running backup: it is the backup that the running backup builds on.
	base ID
}

func (e Entry) stamped() string { return e.Taken.UTC().Format(stampFormat) + "-" + e.ID.String() }

// entries lists a subfolder of a volume and parses each name as an Entry. It ignores names that do not parse. The
// result is in the order of the names.
func (s *Store) entries(ctx context.Context, v block.VolumeID, folder string) (out []Entry, err error) {
	found, err := s.listTwice(ctx, dirOf(v)+folder)
	for _, name := range slices.Sorted(maps.Keys(found)) {
		stamp, ids, _ := strings.Cut(name, "-")
		at, bad := time.Parse(stampFormat, stamp)
		if bad != nil || len(ids) < uuidLen || name == guardEntry {
			continue
		}
		e := Entry{Volume: v, Taken: at, Stored: found[name].Stored, name: dirOf(v) + folder + name}
		if e.ID.UnmarshalText([]byte(ids[:uuidLen])) != nil {
			continue
		}
		if rest := ids[uuidLen:]; rest != "" &&
			(folder != running || e.base.UnmarshalText([]byte(strings.TrimPrefix(rest, "-"))) != nil) {
			continue
		}
		out = append(out, e)
	}
	return out, err
}

// firstRead is the size of the first read of a manifest. Most manifests are smaller.
const firstRead = 64 << 10

// Manifest reads the manifest of a backup. The error is of kind Corrupt if the manifest is damaged or
// belongs to another backup.
func (s *Store) Manifest(ctx context.Context, e Entry) (m *Manifest, err error) {
	name := dirOf(e.Volume) + manifests + e.stamped()
	for range reads {
		var p []byte
		p, err = insist(ctx, s, func() ([]byte, error) { return s.bucket.Get(ctx, name, 0, firstRead) })
		if err == nil && len(p) == firstRead {
			p, err = insist(ctx, s, func() ([]byte, error) { return s.bucket.Get(ctx, name, 0, maxManifestBytes) })
		}
		if errors.Is(err, block.NotFound) {
			continue
		}
		if err != nil {
			break
		}
		m, err = parseManifest(p)
		if err == nil && (m.ID != e.ID || m.Volume != e.Volume) {
			err = damaged("it is that of the backup %s", m.ID)
		}
		if err == nil {
			return m, nil
		}
	}
	return nil, s.about(name, err)
}

// table reads the table of a part. Even for a part without data, the table has an entry for each chunk.
func (s *Store) table(ctx context.Context, m *Manifest, part int) (t Table, err error) {
	ref, ok := m.table(part)
	if !ok {
		return make(Table, max(0, chunksOf(m.SizeBytes, part))), nil
	}
	err = s.get(ctx, tableName(m.Volume, m.ID, part), ref.Bytes, func(p []byte) error {
		if len(p) != ref.Bytes || sum(p) != ref.SHA256 {
			return badTable("its checksum is wrong")
		}
		t, err = parseTable(p, chunksOf(m.SizeBytes, part))
		return err
	})
	return t, err
}

// each calls do for 0 to n-1, from several goroutines, and returns when all have ended. After the
// first error, it begins no more calls.
func each(ctx context.Context, n int, do func(ctx context.Context, i int) error) error {
	return eachWith(ctx, workers, n, do)
}

// eachWith is like each, with that many goroutines.
func eachWith(ctx context.Context, goroutines, n int, do func(ctx context.Context, i int) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	next := make(chan int)
	var busy sync.WaitGroup
	for range min(goroutines, n) {
		busy.Go(func() {
			for i := range next {
				if err := do(ctx, i); err != nil {
					cancel(err)
				}
			}
		})
	}
	for i := 0; i < n && ctx.Err() == nil; i++ {
		select {
		case next <- i:
		case <-ctx.Done():
		}
	}
	close(next)
	busy.Wait()
	return context.Cause(ctx)
}
