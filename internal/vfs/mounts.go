package vfs

import (
	"io"
	"path"
	"strings"

	"firn.io/firn/internal/block"
)

// RawFS is the file layer of a raw device.
type RawFS interface {
	FS
	// Maintain takes up the space that the device has gained, and frees that of removed files. With scrub, it
	// also checks both copies of the layer's metadata. It returns the number of damaged blocks that were
	// mended since the last call.
	Maintain(scrub bool) (mended int, err error)
}

// Mount makes a raw device appear as a folder.
type Mount struct {
	// Dir is the folder: the name of the device, as a clean path.
	Dir string
	// Moved is the name that the device has now, if Dir no longer leads to it.
	Moved string
	// FS takes names that begin with Dir.
	FS RawFS
	// Notes is the path, less a suffix, of files about this device that must not be stored on it.
	Notes string
	// Err is set instead of FS if the device cannot be used. Every call for a name in Dir returns it.
	Err error
}

// mountedFS passes each call to the file system that has the name.
type mountedFS struct {
	base   FS
	mounts []Mount
}

// WithMounts returns a file system that is like base, except in the folders of mounts.
func WithMounts(base FS, mounts []Mount) FS {
	if len(mounts) == 0 {
		return base
	}
	return &mountedFS{base, mounts}
}

// MountOf returns the raw device that holds name, or nil.
func MountOf(fs FS, name string) *Mount {
	switch fs := fs.(type) {
	case *Pool:
		return MountOf(fs.FS, name)
	case *mountedFS:
		name = path.Clean(name)
		for i, m := range fs.mounts {
			if rest, ok := strings.CutPrefix(name, m.Dir); ok && (rest == "" || rest[0] == '/') {
				return &fs.mounts[i]
			}
		}
	}
	return nil
}

// Beside returns the path, less a suffix, of notes about the disk in dir that outlast the disk.
func Beside(fs FS, dir string) string {
	if m := MountOf(fs, dir); m != nil && m.Err == nil {
		return m.Notes
	}
	return path.Clean(dir)
}

// withoutMounts undoes WithMounts.
func withoutMounts(fs FS) FS {
	if s, ok := fs.(*mountedFS); ok {
		return s.base
	}
	return fs
}

func route[T any](s *mountedFS, name string, call func(FS, string) (T, error)) (none T, err error) {
	switch m := MountOf(s, name); {
	case m == nil:
		return call(s.base, name)
	case m.Err != nil:
		return none, m.Err
	default:
		return call(m.FS, name)
	}
}

func (s *mountedFS) do(name string, call func(FS, string) error) error {
	_, err := route(s, name, func(fs FS, name string) (any, error) { return nil, call(fs, name) })
	return err
}

func (s *mountedFS) Open(name string, f Flags, c Class) (File, error) {
	return route(s, name, func(fs FS, name string) (File, error) { return fs.Open(name, f, c) })
}

func (s *mountedFS) Rename(from, to string) error {
	if MountOf(s, from) != MountOf(s, to) {
		return block.Errorf(block.Invalid, "rename %s to %s: they are on different devices", from, to)
	}
	return s.do(from, func(fs FS, from string) error { return fs.Rename(from, to) })
}

func (s *mountedFS) OverwritesInPlace(dir string, ask bool) (bool, error) {
	return route(s, dir, func(fs FS, dir string) (bool, error) { return fs.OverwritesInPlace(dir, ask) })
}

func (s *mountedFS) Remove(name string) error            { return s.do(name, FS.Remove) }
func (s *mountedFS) RemoveAll(name string) error         { return s.do(name, FS.RemoveAll) }
func (s *mountedFS) MkdirAll(dir string) error           { return s.do(dir, FS.MkdirAll) }
func (s *mountedFS) SyncDir(dir string) error            { return s.do(dir, FS.SyncDir) }
func (s *mountedFS) conceal(name string) error           { return s.do(name, Conceal) }
func (s *mountedFS) List(dir string) ([]string, error)   { return route(s, dir, FS.List) }
func (s *mountedFS) Stat(name string) (Info, error)      { return route(s, name, FS.Stat) }
func (s *mountedFS) Lock(name string) (io.Closer, error) { return route(s, name, FS.Lock) }
func (s *mountedFS) Hold(dir string) (Held, error)       { return route(s, dir, FS.Hold) }
func (s *mountedFS) Space(dir string) (Space, error)     { return route(s, dir, FS.Space) }

func (s *mountedFS) Counts(c Class) Counts {
	sum := s.base.Counts(c)
	for _, m := range s.mounts {
		if m.Err == nil {
			n := m.FS.Counts(c)
			sum = Counts{Reads: sum.Reads + n.Reads, ReadBytes: sum.ReadBytes + n.ReadBytes,
				Writes: sum.Writes + n.Writes, WrittenBytes: sum.WrittenBytes + n.WrittenBytes,
				Syncs: sum.Syncs + n.Syncs}
		}
	}
	return sum
}

// Counter keeps the Counts of one class for a RawFS.
type Counter struct{ n atomicCounts }

// AddRead counts a read of n bytes.
func (c *Counter) AddRead(n int) { c.n.read(n) }

// AddWrite counts a write of n bytes.
func (c *Counter) AddWrite(n int) { c.n.wrote(n) }

// AddSync counts a sync.
func (c *Counter) AddSync() { c.n.syncs.Add(1) }

// Counts returns the totals.
func (c *Counter) Counts() Counts { return c.n.counts() }
