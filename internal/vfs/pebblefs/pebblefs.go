// Package pebblefs adapts a vfs.FS to Pebble. So Pebble's files use the same counters as the log's,
// and the same simulated disk can crash them.
package pebblefs

import (
	"io"
	"io/fs"
	"os"
	"path"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"firn.io/firn/internal/block"
	firnvfs "firn.io/firn/internal/vfs"
)

// New returns fs as a Pebble file system. Its files count towards class.
func New(fs firnvfs.FS, class firnvfs.Class) vfs.FS { return fsAdapter{fs, class} }

type fsAdapter struct {
	fs    firnvfs.FS
	class firnvfs.Class
}

// Create implements vfs.FS. It replaces an existing file instead of emptying it, so that readers
// that have it open keep its content.
func (a fsAdapter) Create(name string, _ vfs.DiskWriteCategory) (vfs.File, error) {
	if err := a.fs.Remove(name); err != nil && block.KindOf(err) != block.NotFound {
		return nil, err
	}
	return a.open(name, firnvfs.Create)
}

func (a fsAdapter) open(name string, f firnvfs.Flags) (vfs.File, error) {
	file, err := a.fs.Open(name, f, a.class)
	if err != nil {
		return nil, err
	}
	return &fileHandle{file: file, name: name}, nil
}

// Link implements vfs.FS. Pebble uses links for checkpoints and for ingesting external files, which Firn does
// not use. Where Pebble cannot link a file, it copies the file.
func (a fsAdapter) Link(oldname, newname string) error {
	return block.Errorf(block.Unsupported, "link %s to %s", oldname, newname)
}

// Open implements vfs.FS. It opens files for reading, and folders too, because Pebble opens them
// the same way.
func (a fsAdapter) Open(name string, opts ...vfs.OpenOption) (vfs.File, error) {
	if info, err := a.fs.Stat(name); err == nil && info.IsDir {
		return a.OpenDir(name)
	}
	f, err := a.open(name, firnvfs.ReadOnly)
	if err != nil {
		return nil, err
	}
	for _, o := range opts {
		o.Apply(f)
	}
	return f, nil
}

// OpenReadWrite implements vfs.FS.
func (a fsAdapter) OpenReadWrite(name string, _ vfs.DiskWriteCategory, opts ...vfs.OpenOption) (vfs.File, error) {
	f, err := a.open(name, firnvfs.Create)
	if err != nil {
		return nil, err
	}
	for _, o := range opts {
		o.Apply(f)
	}
	return f, nil
}

// OpenDir implements vfs.FS. The folder can only be synced and closed.
func (a fsAdapter) OpenDir(name string) (vfs.File, error) {
	info, err := a.fs.Stat(name)
	if err != nil {
		return nil, err
	}
	if !info.IsDir {
		return nil, block.Errorf(block.Invalid, "open folder %s: it is a file", name)
	}
	return dirHandle{a.fs, name}, nil
}

// Remove implements vfs.FS.
func (a fsAdapter) Remove(name string) error { return a.fs.Remove(name) }

// RemoveAll implements vfs.FS.
func (a fsAdapter) RemoveAll(name string) error { return a.fs.RemoveAll(name) }

// Rename implements vfs.FS.
func (a fsAdapter) Rename(oldname, newname string) error { return a.fs.Rename(oldname, newname) }

// ReuseForWrite implements vfs.FS.
func (a fsAdapter) ReuseForWrite(oldname, newname string, _ vfs.DiskWriteCategory) (vfs.File, error) {
	if err := a.fs.Rename(oldname, newname); err != nil {
		return nil, err
	}
	return a.open(newname, 0)
}

// MkdirAll implements vfs.FS.
func (a fsAdapter) MkdirAll(dir string, _ os.FileMode) error { return a.fs.MkdirAll(dir) }

// Lock implements vfs.FS.
func (a fsAdapter) Lock(name string) (io.Closer, error) { return a.fs.Lock(name) }

// List implements vfs.FS.
func (a fsAdapter) List(dir string) ([]string, error) { return a.fs.List(dir) }

// Stat implements vfs.FS.
func (a fsAdapter) Stat(name string) (vfs.FileInfo, error) {
	i, err := a.fs.Stat(name)
	if err != nil {
		return nil, err
	}
	return fileInfo{i}, nil
}

// PathBase implements vfs.FS.
func (a fsAdapter) PathBase(p string) string { return path.Base(p) }

// PathJoin implements vfs.FS.
func (a fsAdapter) PathJoin(elem ...string) string { return path.Join(elem...) }

// PathDir implements vfs.FS.
func (a fsAdapter) PathDir(p string) string { return path.Dir(p) }

// GetDiskUsage implements vfs.FS.
func (a fsAdapter) GetDiskUsage(dir string) (vfs.DiskUsage, error) {
	sp, err := a.fs.Space(dir)
	if err != nil {
		return vfs.DiskUsage{}, err
	}
	return vfs.DiskUsage{AvailBytes: uint64(sp.FreeBytes), TotalBytes: uint64(sp.TotalBytes),
		UsedBytes: uint64(sp.TotalBytes - sp.FreeBytes)}, nil
}

// Unwrap implements vfs.FS.
func (a fsAdapter) Unwrap() vfs.FS { return nil }

// fileHandle is an open file with positions for streaming. Pebble reads or writes a stream from one
// goroutine at a time.
type fileHandle struct {
	file    firnvfs.File
	name    string
	readAt  int64
	writeAt int64
}

func (h *fileHandle) Close() error { return h.file.Close() }

func (h *fileHandle) Read(p []byte) (int, error) {
	n, err := h.file.ReadAt(p, h.readAt)
	h.readAt += int64(n)
	if n > 0 && err == io.EOF {
		err = nil
	}
	return n, err
}

func (h *fileHandle) ReadAt(p []byte, off int64) (int, error) { return h.file.ReadAt(p, off) }

func (h *fileHandle) Write(p []byte) (int, error) {
	n, err := h.file.WriteAt(p, h.writeAt)
	h.writeAt += int64(n)
	return n, err
}

func (h *fileHandle) WriteAt(p []byte, off int64) (int, error) { return h.file.WriteAt(p, off) }

// Preallocate does nothing. It would increase the file's length, which Pebble takes for the length
// of the written data.
func (h *fileHandle) Preallocate(_, _ int64) error { return nil }

func (h *fileHandle) Stat() (vfs.FileInfo, error) {
	n, err := h.file.Size()
	if err != nil {
		return nil, err
	}
	return fileInfo{firnvfs.Info{Name: path.Base(h.name), Size: n}}, nil
}

func (h *fileHandle) Sync() error { return h.file.Sync() }

// SyncTo does nothing. It is only a hint to write data out early.
func (h *fileHandle) SyncTo(int64) (fullSync bool, err error) { return false, nil }

func (h *fileHandle) SyncData() error { return h.file.Sync() }

func (h *fileHandle) Prefetch(_, _ int64) error { return nil }

func (h *fileHandle) Fd() uintptr { return vfs.InvalidFd }

type dirHandle struct {
	fs   firnvfs.FS
	name string
}

func (f dirHandle) refuse(doing string) error {
	return block.Errorf(block.Invalid, "%s %s: it is a folder", doing, f.name)
}

func (f dirHandle) Close() error                       { return nil }
func (f dirHandle) Read([]byte) (int, error)           { return 0, f.refuse("read") }
func (f dirHandle) ReadAt([]byte, int64) (int, error)  { return 0, f.refuse("read") }
func (f dirHandle) Write([]byte) (int, error)          { return 0, f.refuse("write") }
func (f dirHandle) WriteAt([]byte, int64) (int, error) { return 0, f.refuse("write") }
func (f dirHandle) Preallocate(_, _ int64) error       { return f.refuse("allocate") }
func (f dirHandle) Stat() (vfs.FileInfo, error) {
	return fileInfo{firnvfs.Info{Name: path.Base(f.name), IsDir: true}}, nil
}
func (f dirHandle) Sync() error                             { return f.fs.SyncDir(f.name) }
func (f dirHandle) SyncTo(int64) (fullSync bool, err error) { return false, nil }
func (f dirHandle) SyncData() error                         { return f.Sync() }
func (f dirHandle) Prefetch(_, _ int64) error               { return nil }
func (f dirHandle) Fd() uintptr                             { return vfs.InvalidFd }

// fileInfo adapts vfs.Info to os.FileInfo. It has no modification times.
type fileInfo struct{ i firnvfs.Info }

func (i fileInfo) Name() string       { return i.i.Name }
func (i fileInfo) Size() int64        { return i.i.Size }
func (i fileInfo) ModTime() time.Time { return time.Time{} }
func (i fileInfo) IsDir() bool        { return i.i.IsDir }
func (i fileInfo) Sys() any           { return nil }

func (i fileInfo) Mode() fs.FileMode {
	if i.i.IsDir {
		return fs.ModeDir | 0o755
	}
	return 0o644
}

func (i fileInfo) DeviceID() vfs.DeviceID { return vfs.DeviceID{} }
