package pebblestore

import (
	"errors"
	"io"

	"github.com/cockroachdb/pebble/v2/vfs"

	firnvfs "firn.io/firn/internal/vfs"
)

// guardFS stands between Pebble and its files:
//
//   - A write that finds the file system full waits for free space (Options.Reserve). Without the guard, Pebble
//     would exit the process if the write was to its manifest, and would otherwise retry without a pause.
//   - Any other error of a write or a sync is fatal for the store (L8), and the call never returns to Pebble.
//     Without the guard, Pebble would ignore a failed sync of a table. After a failed sync of its manifest,
//     it would exit the process, which also serves other disks.
//
// Pebble's goroutines hold no database lock while they write, except for the goroutine that opens the
// database. A goroutine that waits therefore blocks no reader.
type guardFS struct {
	vfs.FS
	s *Store
}

// do runs op, and retries it while the file system is full. It does not return after a fatal error, or once
// Open or Close has given up on the database.
func (s *Store) do(op func() error) error {
	try := func() error {
		if s.abandoned.Load() {
			s.park(errAbandoned) // another process may have the folder now
		}
		return op()
	}
	for {
		var err error
		if s.reserve != nil {
			err = s.reserve.Do(try)
		} else {
			err = try()
		}
		if err == nil {
			return nil
		}
		if s.reserve == nil || !firnvfs.IsNoSpace(err) {
			s.fail(err)
			s.park(err)
		}
		s.mu.Lock()
		if s.serving {
			s.mu.Unlock()
			continue // Serve was called in the meantime, so the next attempt may wait for room
		}
		s.note(err) // the store is opening or closing
		s.mu.Unlock()
		select {}
	}
}

var errAbandoned = errors.New("the store was given up")

// park blocks the calling Pebble goroutine forever. It first records err, so that Open and Close stop
// waiting for Pebble.
func (s *Store) park(err error) {
	s.mu.Lock()
	s.note(err)
	s.mu.Unlock()
	select {}
}

// note records that a goroutine is parked. mu must be held.
func (s *Store) note(err error) {
	if s.parkedBy == nil {
		s.parkedBy = err
		close(s.parked)
	}
}

// Create implements vfs.FS.
func (g guardFS) Create(name string, c vfs.DiskWriteCategory) (f vfs.File, err error) {
	err = g.s.do(func() error { f, err = g.FS.Create(name, c); return err })
	return g.wrap(f, err)
}

// OpenReadWrite implements vfs.FS.
func (g guardFS) OpenReadWrite(name string, c vfs.DiskWriteCategory, opts ...vfs.OpenOption) (f vfs.File, err error) {
	err = g.s.do(func() error { f, err = g.FS.OpenReadWrite(name, c, opts...); return err })
	return g.wrap(f, err)
}

// ReuseForWrite implements vfs.FS.
func (g guardFS) ReuseForWrite(from, to string, c vfs.DiskWriteCategory) (f vfs.File, err error) {
	err = g.s.do(func() error { f, err = g.FS.ReuseForWrite(from, to, c); return err })
	return g.wrap(f, err)
}

// OpenDir implements vfs.FS.
func (g guardFS) OpenDir(name string) (vfs.File, error) {
	f, err := g.FS.OpenDir(name)
	return g.wrap(f, err)
}

// Remove implements vfs.FS. It passes errors on to Pebble, which retries the removal at its next start.
func (g guardFS) Remove(name string) error {
	if g.s.abandoned.Load() {
		g.s.park(errAbandoned)
	}
	return g.FS.Remove(name)
}

// Lock implements vfs.FS. Close releases the lock even if the database does not close.
func (g guardFS) Lock(name string) (io.Closer, error) {
	l, err := g.FS.Lock(name)
	if err == nil {
		g.s.lock = l
	}
	return l, err
}

// Rename implements vfs.FS.
func (g guardFS) Rename(from, to string) error {
	return g.s.do(func() error { return g.FS.Rename(from, to) })
}

func (g guardFS) wrap(f vfs.File, err error) (vfs.File, error) {
	if err != nil {
		return nil, err
	}
	return &guardedFile{f, g.s}, nil
}

// guardedFile is a file that Pebble writes to.
type guardedFile struct {
	vfs.File
	s *Store
}

// Write implements io.Writer. If a partial write had to wait for room, Write resumes with the remaining bytes.
func (f *guardedFile) Write(p []byte) (n int, err error) {
	err = f.s.do(func() error {
		m, err := f.File.Write(p[n:])
		n += m
		return err
	})
	return n, err
}

// WriteAt implements io.WriterAt.
func (f *guardedFile) WriteAt(p []byte, off int64) (n int, err error) {
	err = f.s.do(func() error { n, err = f.File.WriteAt(p, off); return err })
	return n, err
}

// Sync implements vfs.File.
func (f *guardedFile) Sync() error { return f.s.do(f.File.Sync) }

// SyncData implements vfs.File.
func (f *guardedFile) SyncData() error { return f.s.do(f.File.SyncData) }

// SyncTo implements vfs.File.
func (f *guardedFile) SyncTo(length int64) (full bool, err error) {
	err = f.s.do(func() error { full, err = f.File.SyncTo(length); return err })
	return full, err
}
