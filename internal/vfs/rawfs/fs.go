// Package rawfs keeps the files of one disk on a block device without a file system. It is made for few, large
// files: space comes in units of 1 MiB, the table of files is in memory, and overwriting a file touches nothing
// else. It starts no goroutine, so it runs in the simulator. docs/internals/format/device.md has the format.
package rawfs

import (
	"errors"
	"io"
	iofs "io/fs"
	"path"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

// root is the name of the top folder, which has no entry in the table.
const root = "."

// FS is a vfs.RawFS. Locks are taken in this order: inode.io, commits, mu.
type FS struct {
	dev           vfs.Device
	dir           string
	firstUnit     uint32
	maxTableBytes int
	counters      [vfs.NumClasses]vfs.Counter

	active    atomic.Bool
	failed    atomic.Pointer[error]
	committed atomic.Uint64 // how many of the changes are durable

	commits sync.Mutex // held during I/O of metadata
	sb      superblock // as stored
	newest  int        // a copy of the superblock that is known to be good
	damaged int        // blocks that Open found, and Maintain has not reported

	mu         sync.Mutex // never held during I/O
	names      map[string]*inode
	dirty      map[string]bool // names that changed since the last commit began
	changes    uint64
	tableBytes int // of the entries of all names
	units      uint32
	free       freeList
	released   []extent // free after the next commit
	locks      map[string]bool
}

// inode is a file or a folder.
type inode struct {
	dir bool
	// io is shared by reads and overwrites. Whoever changes the layout of an open file holds it alone.
	io      sync.RWMutex
	layout  atomic.Pointer[layout]
	changed atomic.Uint64 // FS.changes after its last change

	// Guarded by FS.mu.
	name    string // "" once it is removed
	handles int
}

func newInode(name string, dir bool, l *layout) *inode {
	n := &inode{name: name, dir: dir}
	n.layout.Store(l)
	return n
}

func (n *inode) entryBytes() int {
	return entryHeaderBytes + len(n.name) + extentBytes*len(n.layout.Load().extents)
}

// Open returns the files of a device, below the folder dir. A blank device has none, and gets newID. Nothing is
// written before the first change, so the caller can still find that the disk is not its own. The error has kind
// Denied if the device holds anything else (L11). If Open succeeds, the FS owns dev.
func Open(dev vfs.Device, dir string, newID [16]byte) (*FS, error) {
	c, err := Probe(dev)
	if err == nil && c.Foreign != "" {
		return nil, c.Refusal(dir)
	}
	s := &FS{dev: dev, dir: path.Clean(dir), sb: c.sb, newest: c.newest, damaged: c.damaged,
		dirty: map[string]bool{}, locks: map[string]bool{}}
	if !c.Formatted {
		s.sb = newSuperblock(newID, c.Size)
	}
	if err == nil {
		err = s.recover(c.Size)
	}
	if err != nil {
		return nil, block.Wrap(block.KindOf(err), err, "%s cannot be used, and was not changed", dir)
	}
	return s, nil
}

func (s *FS) recover(size int64) error {
	s.units, s.firstUnit, s.maxTableBytes = s.sb.units, s.sb.firstUnit(), int(s.sb.halfBlocks())*blockRoom
	if err := checkSize(s.sb, size); err != nil {
		return err
	}
	entries, damaged, err := readJournal(s.dev, s.sb)
	if err != nil {
		return err
	}
	s.damaged += damaged
	return s.load(entries)
}

// Close closes the device without syncing it.
func (s *FS) Close() error {
	closed := block.Errorf(block.Unavailable, "%s is closed", s.dir)
	s.failed.CompareAndSwap(nil, &closed)
	return s.dev.Close()
}

// Status describes a device.
type Status struct {
	ID       [16]byte
	Sequence uint64
	// Active means that this FS has written to the device.
	Active bool
	// Damaged counts the blocks of superblock and journal that Open had to take from the other copy.
	Damaged int
	// MaxBytes is the size beyond which the device's growth is not used.
	MaxBytes int64
}

// Status waits for a commit that is under way.
func (s *FS) Status() Status {
	s.commits.Lock()
	defer s.commits.Unlock()
	return Status{s.sb.id, s.sb.sequence, s.active.Load(), s.damaged,
		int64(s.sb.halfUnits) * unitsPerHalfUnit * unitBytes}
}

// Locate returns where a byte of a file lies on the device.
func (s *FS) Locate(name string, off int64) (at int64, err error) {
	err = s.look("locate", name, func(_ string, n *inode) error {
		l := n.layout.Load()
		if off < 0 || off >= l.size {
			return block.OutOfRange
		}
		at, _ = l.locate(off)
		return nil
	})
	return at, err
}

var (
	errFolder    = block.Errorf(block.Invalid, "it is a folder")
	errName      = block.Errorf(block.Invalid, "the device cannot have a file of that name")
	errFull      = block.Errorf(block.NoSpace, "no space left on the device")
	errTableFull = block.Errorf(block.NoSpace, "the device's table of files is full")
)

func wrap(err error, doing, name string) error {
	switch err {
	case nil:
		return nil
	case iofs.ErrNotExist:
		return block.Wrap(block.NotFound, err, "%s %s", doing, name)
	case iofs.ErrExist:
		return block.Wrap(block.Exists, err, "%s %s", doing, name)
	}
	return block.Wrap(block.KindOf(err), err, "%s %s", doing, name)
}

// key returns the name that a path has in the table.
func (s *FS) key(name string) (string, error) {
	if name = path.Clean(name); name == s.dir {
		return root, nil
	}
	key, ok := strings.CutPrefix(name, s.dir+"/")
	if !ok || len(key) > maxNameBytes || !iofs.ValidPath(key) {
		return "", errName
	}
	return key, nil
}

func (s *FS) find(key string) *inode {
	if key == root {
		return newInode(root, true, &layout{})
	}
	return s.names[key]
}

// at calls do under s.mu, with what name stands for, or nil.
func (s *FS) at(doing, name string, do func(key string, n *inode) error) error {
	key, err := s.key(name)
	if err == nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		err = do(key, s.find(key))
	}
	return wrap(err, doing, name)
}

// look is like at, for a name that must exist.
func (s *FS) look(doing, name string, do func(key string, n *inode) error) error {
	return s.at(doing, name, func(key string, n *inode) error {
		if n == nil {
			return iofs.ErrNotExist
		}
		return do(key, n)
	})
}

// touch has the next commit store n.
func (s *FS) touch(n *inode) {
	s.changes++
	n.changed.Store(s.changes)
	s.dirty[n.name] = true
}

// mayLink returns an error unless the table can take a new name.
func (s *FS) mayLink(key string) error {
	if dir := s.find(path.Dir(key)); dir == nil || !dir.dir {
		return iofs.ErrNotExist
	}
	if s.tableBytes+entryHeaderBytes+len(key) > s.maxTableBytes {
		return errTableFull
	}
	return nil
}

func (s *FS) link(key string, n *inode) {
	n.name, s.names[key] = key, n
	s.tableBytes += n.entryBytes()
	s.touch(n)
}

func (s *FS) unlink(n *inode) {
	s.touch(n)
	s.tableBytes -= n.entryBytes()
	delete(s.names, n.name)
	n.name = ""
}

func (s *FS) remove(n *inode) {
	s.unlink(n)
	s.releaseUnused(n)
}

// releaseUnused gives up the space of a file once it is both removed and closed.
func (s *FS) releaseUnused(n *inode) {
	if n.name == "" && n.handles == 0 {
		s.released = append(s.released, n.layout.Swap(&layout{}).extents...)
	}
}

// below returns all names in and below a folder, sorted.
func (s *FS) below(key string) (keys []string) {
	prefix := key + "/"
	for k := range s.names {
		if key == root || strings.HasPrefix(k, prefix) {
			keys = append(keys, k)
		}
	}
	slices.Sort(keys)
	return keys
}

// Open implements vfs.FS.
func (s *FS) Open(name string, flags vfs.Flags, c vfs.Class) (vfs.File, error) {
	f := &file{fs: s, name: name, flags: flags, counter: &s.counters[c]}
	f.bypass.Store(flags&vfs.Direct != 0)
	err := s.at("open", name, func(key string, n *inode) error {
		switch {
		case n == nil && flags&vfs.Create == 0:
			return iofs.ErrNotExist
		case n == nil:
			if err := s.mayLink(key); err != nil {
				return err
			}
			n = newInode("", false, &layout{})
			s.link(key, n)
		case flags&vfs.Create != 0 && flags&vfs.Exclusive != 0:
			return iofs.ErrExist
		case n.dir:
			return errFolder
		}
		n.handles++
		f.inode = n
		return nil
	})
	if err != nil {
		return nil, err
	}
	if flags&vfs.Truncate != 0 {
		if err := f.Truncate(0); err != nil {
			f.Close()
			return nil, err
		}
	}
	return f, nil
}

// Remove implements vfs.FS.
func (s *FS) Remove(name string) error {
	return s.look("remove", name, func(key string, n *inode) error {
		if key == root || n.dir && len(s.below(key)) > 0 {
			return block.Errorf(block.Invalid, "the folder is not empty")
		}
		s.remove(n)
		return nil
	})
}

// RemoveAll implements vfs.FS. The top folder stays.
func (s *FS) RemoveAll(name string) error {
	return s.at("remove", name, func(key string, n *inode) error {
		for _, k := range s.below(key) {
			s.remove(s.names[k])
		}
		if n != nil && key != root {
			s.remove(n)
		}
		return nil
	})
}

// Rename implements vfs.FS.
func (s *FS) Rename(from, to string) error {
	return s.look("rename", from, func(_ string, n *inode) error {
		key, err := s.key(to)
		old := s.find(key)
		if err != nil || old == n {
			return err
		}
		if n.dir || old != nil && old.dir {
			return errFolder
		}
		if err := s.mayLink(key); err != nil {
			return err
		}
		if old != nil {
			s.remove(old)
		}
		s.unlink(n)
		s.link(key, n)
		return nil
	})
}

// List implements vfs.FS.
func (s *FS) List(dir string) (names []string, err error) {
	err = s.look("list", dir, func(key string, n *inode) error {
		if !n.dir {
			return block.Errorf(block.Invalid, "it is no folder")
		}
		for _, k := range s.below(key) {
			if path.Dir(k) == key {
				names = append(names, path.Base(k))
			}
		}
		return nil
	})
	return names, err
}

// MkdirAll implements vfs.FS.
func (s *FS) MkdirAll(dir string) error {
	if path.Clean(dir) == s.dir {
		return nil
	}
	if err := s.at("make folder", dir, s.mkdir); err != nil {
		return err
	}
	return s.SyncDir(dir)
}

func (s *FS) mkdir(key string, n *inode) error {
	if n != nil && !n.dir {
		return iofs.ErrExist
	} else if n != nil {
		return nil
	}
	if err := s.mkdir(path.Dir(key), s.find(path.Dir(key))); err != nil {
		return err
	}
	err := s.mayLink(key)
	if err == nil {
		s.link(key, newInode("", true, &layout{}))
	}
	return err
}

// SyncDir implements vfs.FS.
func (s *FS) SyncDir(dir string) error {
	if _, err := s.Stat(dir); err != nil {
		return err
	}
	s.counters[vfs.ClassOther].AddSync()
	return s.sync()
}

// Stat implements vfs.FS.
func (s *FS) Stat(name string) (info vfs.Info, err error) {
	err = s.look("stat", name, func(_ string, n *inode) error {
		info = vfs.Info{Name: path.Base(name), Size: n.layout.Load().size, IsDir: n.dir}
		return nil
	})
	return info, err
}

type unlock func() error

func (u unlock) Close() error { return u() }

// Lock implements vfs.FS. It needs no file, since the claim on the device keeps other processes out.
func (s *FS) Lock(name string) (io.Closer, error) {
	set := func(held bool) error {
		return s.at("lock", name, func(key string, _ *inode) error {
			if held && s.locks[key] {
				return block.Busy
			}
			s.locks[key] = held
			return nil
		})
	}
	if err := set(true); err != nil {
		return nil, err
	}
	return unlock(sync.OnceValue(func() error { return set(false) })), nil
}

// heldDir never moves: an open device stays the same, whatever happens to its name.
type heldDir struct{}

func (heldDir) Moved() (bool, error) { return false, nil }
func (heldDir) Close() error         { return nil }

// Hold implements vfs.FS.
func (s *FS) Hold(dir string) (vfs.Held, error) {
	if _, err := s.Stat(dir); err != nil {
		return nil, err
	}
	return heldDir{}, nil
}

// OverwritesInPlace implements vfs.FS.
func (s *FS) OverwritesInPlace(string, bool) (bool, error) { return true, nil }

// Space implements vfs.FS.
func (s *FS) Space(string) (vfs.Space, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return vfs.Space{TotalBytes: int64(s.units-s.firstUnit) * unitBytes,
		FreeBytes: bytesOf(s.free) + bytesOf(s.released)}, nil
}

// Counts implements vfs.FS.
func (s *FS) Counts(c vfs.Class) vfs.Counts { return s.counters[c].Counts() }

// setLayout changes a file. The caller holds n.io and s.mu.
func (s *FS) setLayout(n *inode, l *layout) {
	if old := n.layout.Swap(l); n.name != "" {
		s.tableBytes += extentBytes * (len(l.extents) - len(old.extents))
		s.touch(n)
	}
}

// errReleased means that there is room after the next commit.
var errReleased = errors.New("the space of removed files is needed")

// reserve gives a file the extents for size bytes, or nothing. The caller holds n.io.
func (s *FS) reserve(n *inode, size int64) error {
	err := s.tryReserve(n, size)
	for err == errReleased { // it repeats only if others have taken the space, and more was released
		if err = s.sync(); err == nil {
			err = s.tryReserve(n, size)
		}
	}
	return err
}

func (s *FS) tryReserve(n *inode, size int64) error {
	l := n.layout.Load()
	missing := size - l.capacity()
	if missing <= 0 {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if free := bytesOf(s.free); missing > free+bytesOf(s.released) {
		return errFull
	} else if missing > free {
		return errReleased
	}
	free, extents := slices.Clone(s.free), slices.Clone(l.extents)
	for missing > 0 {
		e := free.take(uint32((missing + unitBytes - 1) / unitBytes))
		missing -= e.bytes()
		if last := len(extents) - 1; last >= 0 && extents[last].end() == e.start {
			extents[last].units += e.units
		} else {
			extents = append(extents, e)
		}
	}
	if s.tableBytes+extentBytes*(len(extents)-len(l.extents)) > s.maxTableBytes {
		return errTableFull
	}
	s.free = free
	s.setLayout(n, &layout{l.size, extents})
	return nil
}
