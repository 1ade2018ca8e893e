// Package pebblestore is the index.Store for production, built on Pebble. No other part of the
// index depends on Pebble. The goroutines started here only run Pebble's code.
package pebblestore

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	iofs "io/fs"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"firn.io/firn/cluster/index"
	"firn.io/firn/internal/block"
	firnvfs "firn.io/firn/internal/vfs"
)

// Options configure a store. Sizes are in bytes.
type Options struct {
	// FS holds the store's files. Nil means the operating system's file system.
	FS vfs.FS
	// Reserve handles a full file system: writes wait until it has room for them. If Room is nil, a
	// full file system makes the store fail.
	Reserve *firnvfs.Reserve
	// CacheBytes bounds the cache of decoded blocks; the memtables come on top. 0 means DefaultCacheBytes.
	CacheBytes int64
	// MemTableBytes is how much data a memtable collects before it is flushed. 0 means
	// DefaultMemTableBytes.
	MemTableBytes uint64
	// Log receives Pebble's messages. Nil discards them.
	Log *slog.Logger
	// Failed, if set, is called with the first error of background work, on one of Pebble's
	// goroutines. The disk must then be treated as failed (L8). Flush fails from then on.
	Failed func(error)
}

// Defaults of Options.
const (
	DefaultCacheBytes    = 64 << 20
	DefaultMemTableBytes = 32 << 20
)

// keptMemTables is how many memtables Pebble keeps: one that it fills, and one that it flushes or will reuse. It
// subtracts them from the size of its cache.
const keptMemTables = 2

// blockBytes is small because look-ups are random point reads, and each reads and decodes a whole block.
const blockBytes = 4 << 10

// storeFormat is the format version of the database: Pebble's number 24, which commit e341eb7 already writes. It is
// fixed instead of following Pebble's newest version, because opening a store of an older version upgrades it, and
// older builds can then no longer open it. Raise storeFormat only after an earlier release can already read the new
// version. docs/reference/upgrades.md lists the releases to which a downgrade is possible.
const storeFormat = pebble.FormatValueSeparation

// Store is an index.Store over a Pebble database without a write-ahead log. Changes that were not flushed can
// be recovered from the disk's log (package seglog).
type Store struct {
	db     *pebble.DB
	failed func(error)

	once  sync.Once
	err   error
	broke chan struct{} // closed once err is set

	flush    sync.Mutex      // one Flush at a time
	flushing <-chan struct{} // signals the end of a Pebble flush that the last Flush did not wait for

	// The fields below are used by the type guard. "Parked" means that a Pebble goroutine is blocked
	// forever (see Store.park).
	reserve   *firnvfs.Reserve
	lock      io.Closer
	abandoned atomic.Bool   // Open or Close has returned before Pebble did
	parked    chan struct{} // closed once a Pebble goroutine is parked
	mu        sync.Mutex
	serving   bool  // between Open and Close; under mu
	parkedBy  error // why the first goroutine was parked; under mu
}

// Open opens or creates the store in dir. It fails with Busy if another process has the store open, and with
// Unsupported if another build wrote it. It can also fail with NoSpace, Corrupt or Internal. If the store is
// corrupt, nothing but Pebble's own metadata is written to it.
func Open(dir string, o Options) (*Store, error) {
	s := &Store{failed: o.Failed, broke: make(chan struct{}), reserve: o.Reserve, parked: make(chan struct{})}
	p := s.options(o)
	if err := check(dir, p.FS); err != nil {
		return nil, openError(dir, err)
	}
	opened := make(chan error, 1)
	go func() {
		db, err := open(dir, p)
		s.db = db
		opened <- err
	}()
	select {
	case err := <-opened:
		if err != nil {
			return nil, openError(dir, err)
		}
	case <-s.parked:
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.parkedBy != nil {
		return nil, openError(dir, cmp.Or(s.abandon(), s.parkedBy))
	}
	s.serving = true
	if s.reserve != nil {
		s.reserve.Serve()
	}
	return s, nil
}

// open opens the database. If Pebble cannot write a manifest, it calls Fatalf, which normally ends the
// process. open returns an error instead.
func open(dir string, o *pebble.Options) (db *pebble.DB, err error) {
	defer func() {
		if r := recover(); r != nil {
			f, ok := r.(fatalPanic)
			if !ok {
				panic(r)
			}
			err = f.err
		}
	}()
	return pebble.Open(dir, o)
}

// check rejects a folder that Pebble would mistake for empty: it has tables, but the marker file that
// names their manifest is missing.
func check(dir string, fs vfs.FS) error {
	desc, err := pebble.Peek(dir, fs)
	if errors.Is(err, iofs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return block.Wrap(block.Unsupported, err, "which format it has is not known here")
	}
	names, err := fs.List(dir)
	if err != nil {
		return err
	}
	for _, name := range names {
		if !desc.Exists && strings.HasSuffix(name, ".sst") {
			return block.Errorf(block.Corrupt,
				"the name of its manifest (%s/marker.manifest.*) is gone, and tables such as %s are there", dir, name)
		}
	}
	return nil
}

// openError wraps err with advice for the operator.
func openError(dir string, err error) error {
	switch {
	case firnvfs.IsNoSpace(err):
		return block.Wrap(block.NoSpace, err, "open the index in %s: make room in its file system, and start again",
			dir)
	case errors.Is(err, block.Unsupported):
		return block.Wrap(block.Unsupported, firstLine{err},
			"open the index in %s: start the build of Firn that wrote it, or a newer one", dir)
	case isCorrupt(err):
		return block.Wrap(block.Corrupt, firstLine{err},
			"open the index in %s: it is damaged; replace the disk, and its replicas are filled from others", dir)
	}
	return block.Wrap(block.KindOf(err), err, "open the index in %s", dir)
}

// isCorrupt reports whether Pebble rejected the data or could not find a file. Pebble's own errors
// have neither a kind nor an errno.
func isCorrupt(err error) bool {
	var number syscall.Errno
	var kind *block.Error
	return pebble.IsCorruptionError(err) || errors.Is(err, block.Corrupt) || errors.Is(err, iofs.ErrNotExist) ||
		!errors.As(err, &number) && !errors.As(err, &kind)
}

// firstLine is an error without the details that Pebble adds for its developers.
type firstLine struct{ err error }

func (f firstLine) Error() string {
	line, _, _ := strings.Cut(f.err.Error(), "\n")
	return line
}

// Unwrap returns the complete error.
func (f firstLine) Unwrap() error { return f.err }

func (s *Store) options(o Options) *pebble.Options {
	if o.CacheBytes == 0 {
		o.CacheBytes = DefaultCacheBytes
	}
	if o.MemTableBytes == 0 {
		o.MemTableBytes = DefaultMemTableBytes
	}
	if o.Log == nil {
		o.Log = slog.New(slog.DiscardHandler)
	}
	if o.FS == nil {
		o.FS = vfs.Default
	}
	p := &pebble.Options{
		FS:                          guardFS{o.FS, s},
		DisableWAL:                  true,
		CacheSize:                   o.CacheBytes + keptMemTables*int64(o.MemTableBytes),
		MemTableSize:                o.MemTableBytes,
		FormatMajorVersion:          storeFormat,
		MemTableStopWritesThreshold: 8,
		L0CompactionThreshold:       4,
		L0StopWritesThreshold:       64,
		LBaseMaxBytes:               int64(o.MemTableBytes) * 2,
		CompactionConcurrencyRange:  func() (lower, upper int) { return 1, 2 },
		Logger:                      pebbleLogger{o.Log},
		EventListener: &pebble.EventListener{
			BackgroundError: s.fail,
			DataCorruption:  func(i pebble.DataCorruptionInfo) { s.fail(i.Details) },
		},
	}
	for i := range p.Levels {
		p.Levels[i].BlockSize = blockBytes
		p.Levels[i].IndexBlockSize = 16 << 10
	}
	return p
}

// fail records the first error of background work. If Options.Reserve is set, fail ignores a lack of space,
// because the work is tried again.
func (s *Store) fail(err error) {
	if firnvfs.IsNoSpace(err) && s.reserve != nil {
		return
	}
	kind := block.Internal
	if pebble.IsCorruptionError(err) {
		kind = block.Corrupt
	}
	s.once.Do(func() {
		s.err = block.Wrap(kind, firstLine{err}, "index: background work")
		close(s.broke)
		if s.failed != nil {
			s.failed(s.err)
		}
	})
}

// NewBatch returns an empty batch.
func (s *Store) NewBatch() index.Batch { return &pebbleBatch{b: s.db.NewBatch()} }

// Commit makes the batch visible.
func (s *Store) Commit(b index.Batch) error {
	p := b.(*pebbleBatch)
	if p.err != nil {
		return p.err
	}
	if err := s.db.Apply(p.b, pebble.NoSync); err != nil {
		return block.Wrap(block.Internal, err, "index: commit")
	}
	if err := p.b.Close(); err != nil {
		return block.Wrap(block.Internal, err, "index: commit")
	}
	return nil
}

// Flush writes out the memtables. Pebble retries a failed flush forever, but Flush returns the
// first error. It fails with NoSpace if the flush is waiting for room. The flush then continues in the background, and
// a later Flush returns its result.
func (s *Store) Flush() error {
	s.flush.Lock()
	defer s.flush.Unlock()
	select {
	case <-s.broke:
		return s.err
	default:
	}
	// Do not start another flush while one waits for room. Each flush ties up a memtable, and Pebble stops
	// accepting writes when a few memtables are waiting.
	if s.flushing != nil {
		if err := s.await(s.flushing); err != nil {
			return err
		}
	}
	done, err := s.db.AsyncFlush()
	if err != nil {
		return block.Wrap(block.Internal, err, "index: flush")
	}
	return s.await(done)
}

// await waits for a Pebble flush, unless that flush itself waits for room.
func (s *Store) await(done <-chan struct{}) error {
	s.flushing = done
	var waits <-chan struct{}
	if s.reserve != nil {
		waits = s.reserve.Waits()
	}
	select {
	case <-done:
		s.flushing = nil
		// Another flush or a compaction may have failed first.
		select {
		case <-s.broke:
			return s.err
		default:
			return nil
		}
	case <-waits:
		return block.Errorf(block.NoSpace, "index: the flush waits for room in the file system")
	case <-s.broke:
		return s.err
	}
}

// Snapshot returns a view of what is visible now.
func (s *Store) Snapshot() index.Snapshot { return &pebbleSnapshot{s.db.NewSnapshot()} }

// Close closes the database without flushing. If the database has failed or waits for room, its files are
// left as a crash would leave them, and its goroutines remain until the process exits.
func (s *Store) Close() error {
	s.mu.Lock()
	s.serving = false
	s.mu.Unlock()
	if s.reserve != nil {
		s.reserve.End()
	}
	select {
	case <-s.parked:
		return s.abandon()
	default:
	}
	closed := make(chan error, 1)
	go func() { closed <- s.db.Close() }()
	select {
	case err := <-closed:
		if err != nil {
			return block.Wrap(block.Internal, err, "index: close")
		}
		return nil
	case <-s.parked:
		return s.abandon()
	}
}

func (s *Store) abandon() error {
	s.abandoned.Store(true)
	if s.lock == nil {
		return nil
	}
	if err := s.lock.Close(); err != nil {
		return block.Wrap(block.Internal, err, "index: close")
	}
	return nil
}

// Metrics returns Pebble's metrics.
func (s *Store) Metrics() *pebble.Metrics { return s.db.Metrics() }

type pebbleBatch struct {
	b   *pebble.Batch
	err error
}

func (b *pebbleBatch) note(err error) {
	if err != nil && b.err == nil {
		b.err = block.Wrap(block.Internal, err, "index: batch")
	}
}

// Set maps key to value.
func (b *pebbleBatch) Set(key, value []byte) { b.note(b.b.Set(key, value, nil)) }

// Delete removes key.
func (b *pebbleBatch) Delete(key []byte) { b.note(b.b.Delete(key, nil)) }

// DeleteRange removes the keys in [from, to).
func (b *pebbleBatch) DeleteRange(from, to []byte) {
	if bytes.Compare(from, to) < 0 {
		b.note(b.b.DeleteRange(from, to, nil))
	}
}

// Size returns the encoded size in bytes.
func (b *pebbleBatch) Size() int { return b.b.Len() }

type pebbleSnapshot struct{ s *pebble.Snapshot }

// Get returns the value of key.
func (s *pebbleSnapshot) Get(dst, key []byte) ([]byte, bool, error) {
	value, closer, err := s.s.Get(key)
	switch {
	case errors.Is(err, pebble.ErrNotFound):
		return dst, false, nil
	case err != nil:
		return dst, false, readError(err)
	}
	dst = append(dst, value...)
	if err := closer.Close(); err != nil {
		return dst, false, readError(err)
	}
	return dst, true, nil
}

// Iterate returns an iterator over [from, to).
func (s *pebbleSnapshot) Iterate(from, to []byte) (index.Iterator, error) {
	it, err := s.s.NewIter(&pebble.IterOptions{LowerBound: bytes.Clone(from), UpperBound: bytes.Clone(to)})
	if err != nil {
		return nil, readError(err)
	}
	return &pebbleIterator{it: it}, nil
}

// Close releases the view.
func (s *pebbleSnapshot) Close() error {
	if err := s.s.Close(); err != nil {
		return readError(err)
	}
	return nil
}

type pebbleIterator struct {
	it  *pebble.Iterator
	err error
}

// Seek moves to the first key at or after key.
func (it *pebbleIterator) Seek(key []byte) bool { return it.at(it.it.SeekGE(key)) }

// Next moves to the following key.
func (it *pebbleIterator) Next() bool { return it.at(it.it.Next()) }

func (it *pebbleIterator) at(ok bool) bool {
	if !ok {
		if err := it.it.Error(); err != nil && it.err == nil {
			it.err = readError(err)
		}
	}
	return ok
}

// Key returns the current key.
func (it *pebbleIterator) Key() []byte { return it.it.Key() }

// Value returns the current value.
func (it *pebbleIterator) Value() []byte { return it.it.Value() }

// Err returns the error that ended the iteration, if any.
func (it *pebbleIterator) Err() error { return it.err }

// Close closes the iterator.
func (it *pebbleIterator) Close() error {
	if err := it.it.Close(); err != nil {
		return readError(err)
	}
	return nil
}

func readError(err error) error {
	kind := block.Internal
	if pebble.IsCorruptionError(err) {
		kind = block.Corrupt
	}
	return block.Wrap(kind, firstLine{err}, "index: read")
}

// pebbleLogger forwards Pebble's messages.
type pebbleLogger struct{ log *slog.Logger }

// Infof logs at debug level, because these messages only help developers.
func (l pebbleLogger) Infof(format string, args ...any) {
	l.log.Debug("pebble", "text", fmt.Sprintf(format, args...))
}

// Errorf logs an error that Pebble reports. Errors that end the index also reach Options.Failed.
func (l pebbleLogger) Errorf(format string, args ...any) {
	l.log.Warn("the index of a disk reports an error", "err", fmt.Sprintf(format, args...))
}

// fatalPanic is the value that Fatalf panics with.
type fatalPanic struct{ err error }

// Fatalf is called for errors that Pebble cannot survive, and must not return. guard does not let
// file errors through to the places that call Fatalf, and open recovers from the panic.
func (l pebbleLogger) Fatalf(format string, args ...any) {
	f := fatalPanic{fmt.Errorf("pebble: "+format, args...)}
	for _, a := range args {
		if err, ok := a.(error); ok {
			f.err = err
		}
	}
	panic(f)
}
