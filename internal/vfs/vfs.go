// Package vfs is the interface between Firn and file systems. OS is the machine's file system. Sim
// is a simulated disk that can crash, tear writes, rot, stall and fill up. Both count reads, writes
// and syncs per class of file, so that write amplification can be measured. The test suite in
// vfstest covers both, and pebblefs adapts them to Pebble.
package vfs

import (
	"errors"
	"fmt"
	"io"
	"path"
	"strings"
	"sync/atomic"
	"time"

	"firn.io/firn/internal/block"
)

// Align is the alignment in bytes of offsets, lengths and buffer addresses for direct I/O.
const Align = 4096

// Class groups files for the counters.
type Class uint8

const (
	// ClassOther is every small file: superblocks, marks, configuration.
	ClassOther Class = iota
	// ClassLog is the segments of a seglog.
	ClassLog
	// ClassIndex is the files of an index store.
	ClassIndex
	// ClassCache is a gateway's SSD cache.
	ClassCache
	// NumClasses is the number of classes.
	NumClasses
)

var classNames = [NumClasses]string{"other", "log", "index", "cache"}

func (c Class) String() string { return classNames[c%NumClasses] }

// Flags control how a file is opened.
type Flags uint8

const (
	// ReadOnly refuses writes. Without it a file is open for reading and writing.
	ReadOnly Flags = 1 << iota
	// Create creates the file if it is missing. Its name is durable only after SyncDir of its
	// folder.
	Create
	// Exclusive, with Create, fails with kind Exists if the file already exists.
	Exclusive
	// Truncate empties the file.
	Truncate
	// Direct asks for I/O that bypasses the page cache. If the file system refuses, the file is
	// opened without it; File.Direct reports the result.
	Direct
)

// ErrSync is wrapped by every error of Sync and SyncDir. These errors are always of kind Internal, even when
// the cause is a full file system: earlier writes may or may not be lost, and there is no way to find out (L8).
var ErrSync = errors.New("what was written may be lost")

func syncError(err error, name string) error {
	if IsNoSpace(err) {
		err = errors.New(err.Error()) // hides the cause, so that callers do not retry the write
	}
	return block.Wrap(block.Internal, fmt.Errorf("%w: %w", ErrSync, err), "sync %s", name)
}

// File is an open file. Its methods may be called concurrently. The result of overlapping
// concurrent writes is undefined. Errors carry a kind: NoSpace for a full file system, Internal for
// an I/O error.
type File interface {
	// ReadAt fills p from off as io.ReaderAt does: at the end of the file it returns the available
	// bytes and io.EOF. Direct files need aligned p and off.
	ReadAt(p []byte, off int64) (int, error)
	// WriteAt writes all of p at off and grows the file as needed. Nothing is durable before Sync.
	// On error any part may have been written. The file does not use p after WriteAt returns.
	// Direct files need aligned p and off.
	WriteAt(p []byte, off int64) (int, error)
	// WriteAtv writes the buffers one after the other, beginning at off, like one WriteAt of their
	// concatenation.
	WriteAtv(bufs [][]byte, off int64) (int, error)
	// Sync makes all earlier writes durable, with the file length needed to read them back
	// (fdatasync). After an error, everything written since the last successful Sync may be lost,
	// and a later success proves nothing (L8).
	Sync() error
	// Allocate reserves space for [off, off+n) and grows the file to cover it. The new bytes read
	// as zero. Durable after Sync. If the file system cannot reserve space, the file only grows.
	// Allocate fails with kind NoSpace if the file system is full.
	Allocate(off, n int64) error
	// Truncate sets the length in bytes. Durable after Sync.
	Truncate(size int64) error
	// Size returns the length in bytes.
	Size() (int64, error)
	// Direct reports whether the file was opened for I/O that bypasses the page cache and must be
	// aligned.
	Direct() bool
	// Bypass switches direct I/O on or off for a file opened with Direct. It never blocks, and does
	// nothing for other files. Reads return the same data either way.
	Bypass(on bool)
	// DropCache makes later reads come from the device, as far as the operating system allows. It
	// keeps unsynced bytes.
	DropCache() error
	// Close closes the file without syncing it.
	Close() error
}

// Info describes a file or folder.
type Info struct {
	Name  string // last element of the path
	Size  int64  // bytes; 0 for a folder
	IsDir bool
	// Device identifies the file system, or is 0 if the operating system does not say.
	Device uint64
	// Modified is when the file was last written. It is zero on a simulated disk.
	Modified time.Time
}

// Space is the capacity of the file system that holds a folder.
type Space struct {
	TotalBytes, FreeBytes int64
}

// Counts are totals since the file system was opened.
type Counts struct {
	Reads, ReadBytes     uint64
	Writes, WrittenBytes uint64
	Syncs                uint64 // of files and folders
}

// FS is a file system. Names are slash-separated paths. Errors carry a kind (NotFound, Exists,
// NoSpace, Busy) and keep their cause, so errors.Is works with the sentinels of io/fs. Methods may
// be called concurrently.
type FS interface {
	// Open opens a file. Its I/O counts towards class c.
	Open(name string, f Flags, c Class) (File, error)
	// Remove removes a file or an empty folder. Durable after SyncDir.
	Remove(name string) error
	// RemoveAll removes a file, or a folder and everything below it. A missing name is not an
	// error. Durable after SyncDir of the parent; an earlier crash may leave any part.
	RemoveAll(name string) error
	// Rename moves a file and atomically replaces any file with the new name. Durable after SyncDir
	// of both folders.
	Rename(from, to string) error
	// List returns the names in a folder, sorted.
	List(dir string) ([]string, error)
	// MkdirAll durably creates a folder and its parents.
	MkdirAll(dir string) error
	// SyncDir makes all earlier creations, removals and renames in a folder durable.
	SyncDir(dir string) error
	// Stat describes a file or folder.
	Stat(name string) (Info, error)
	// Lock takes an exclusive lock on a file and creates the file if it is missing. The lock ends with Close or
	// with the process. Lock fails with kind Busy if this or another process holds the lock.
	Lock(name string) (io.Closer, error)
	// Hold opens a folder and pins it. Until Close, names below dir resolve inside that same folder, even if
	// another one is renamed to its path or mounted over it. Hold fails with kind NotFound if dir is missing.
	Hold(dir string) (Held, error)
	// OverwritesInPlace reports whether the file system updates data in place (no copy-on-write) for new files in
	// dir and in new folders below it. A copy-on-write file system may keep the old data and fill up. If the
	// parameter ask is true, OverwritesInPlace first asks the file system to overwrite in place from now on.
	OverwritesInPlace(dir string, ask bool) (bool, error)
	// Space returns the size and free space of the file system that holds dir.
	Space(dir string) (Space, error)
	// Counts returns the totals of one class.
	Counts(c Class) Counts
}

// atomicCounts is a Counts that is safe for concurrent use.
type atomicCounts struct {
	reads, readBytes, writes, writtenBytes, syncs atomic.Uint64
}

func (c *atomicCounts) read(n int) {
	c.reads.Add(1)
	c.readBytes.Add(uint64(max(n, 0)))
}

func (c *atomicCounts) wrote(n int) {
	c.writes.Add(1)
	c.writtenBytes.Add(uint64(max(n, 0)))
}

func (c *atomicCounts) counts() Counts {
	return Counts{Reads: c.reads.Load(), ReadBytes: c.readBytes.Load(), Writes: c.writes.Load(),
		WrittenBytes: c.writtenBytes.Load(), Syncs: c.syncs.Load()}
}

// IsMount reports whether a file system is mounted at dir, that is, whether dir and its parent are
// on different devices. It misses bind mounts from the same file system.
func IsMount(fs FS, dir string) (bool, error) {
	dir = path.Clean(dir)
	here, err := fs.Stat(dir)
	if err != nil {
		return false, err
	}
	above, err := fs.Stat(path.Join(dir, ".."))
	return err == nil && here.Device != above.Device, err
}

// LockName is the name of the file that Lock locks in a folder.
const LockName = "LOCK"

// Lock reserves dir for this process until the returned Closer is closed or the process ends. It creates dir if
// it is missing. It fails with kind Busy if another live process holds the lock.
func Lock(fs FS, dir string) (io.Closer, error) {
	if err := fs.MkdirAll(dir); err != nil {
		return nil, err
	}
	l, err := fs.Lock(path.Join(dir, LockName))
	switch {
	case err == nil:
		return l, nil
	case block.KindOf(err) == block.Busy:
		return nil, block.Errorf(block.Busy, "folder %s is in use by another process", dir)
	}
	return nil, block.Wrap(block.KindOf(err), err, "lock folder %s", dir)
}

// TempSuffix marks the temporary files of WriteFileAtomic.
const TempSuffix = ".tmp"

// WriteFileAtomic durably replaces the content of a file with p. After a crash or an error the file
// has either its old or its new content. The file must have one writer at a time.
func WriteFileAtomic(fs FS, name string, p []byte) error {
	temp := name + TempSuffix
	f, err := fs.Open(temp, Create|Truncate, ClassOther)
	if err != nil {
		return err
	}
	err = WriteAndClose(f, p)
	if err == nil {
		err = fs.Rename(temp, name)
	}
	if err == nil {
		err = fs.SyncDir(path.Dir(name))
	}
	return err
}

// WriteAndClose durably writes p to an empty file. It closes the file even after an error.
func WriteAndClose(f File, p []byte) error {
	_, err := f.WriteAt(p, 0)
	if err == nil {
		err = f.Sync()
	}
	if cerr := f.Close(); err == nil {
		err = cerr
	}
	return err
}

// IsTemp reports whether name is left over from an unfinished WriteFileAtomic.
func IsTemp(name string) bool { return strings.HasSuffix(name, TempSuffix) }

// ReadFile returns a whole file of at most max bytes. For a longer file it returns an error of kind Corrupt, so
// that an unexpected length never causes a large allocation.
func ReadFile(fs FS, name string, max int64) ([]byte, error) {
	f, err := fs.Open(name, ReadOnly, ClassOther)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	size, err := f.Size()
	if err != nil {
		return nil, err
	}
	if size > max {
		return nil, block.Errorf(block.Corrupt, "%s has %d bytes, at most %d were expected", name, size, max)
	}
	p := make([]byte, size)
	if n, err := f.ReadAt(p, 0); err != nil && !(err == io.EOF && n == len(p)) {
		return nil, err
	}
	return p, nil
}
