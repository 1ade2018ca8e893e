package vfs

import (
	"io"
	"os"
	"path"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/block"
)

// Held is an open folder. It stays the same folder even if its path later leads to another one.
type Held interface {
	// Moved reports whether the folder's path now leads to another folder. It returns an error of kind NotFound
	// if the path no longer exists.
	Moved() (bool, error)
	// Close makes names resolve by path again.
	io.Closer
}

// heldDirs are the held folders of an OS.
type heldDirs struct {
	mu  sync.RWMutex
	all []*heldDir
}

type heldDir struct {
	os   *OS
	name string
	dir  *os.File
}

// Hold implements FS.
func (s *OS) Hold(dir string) (Held, error) {
	dir = path.Clean(dir)
	d, err := os.OpenFile(dir, unix.O_RDONLY|unix.O_DIRECTORY, 0)
	if err != nil {
		return nil, fail(err, "open folder", dir)
	}
	h := &heldDir{os: s, name: dir, dir: d}
	s.held.mu.Lock()
	s.held.all = append(s.held.all, h)
	s.held.mu.Unlock()
	return h, nil
}

func (h *heldDir) Close() error {
	l := &h.os.held
	l.mu.Lock()
	l.all = slices.DeleteFunc(l.all, func(x *heldDir) bool { return x == h })
	l.mu.Unlock()
	return h.dir.Close()
}

func (h *heldDir) Moved() (bool, error) {
	now, err := os.Stat(h.name)
	if err != nil {
		return false, fail(err, "stat", h.name)
	}
	was, err := h.dir.Stat()
	if err != nil {
		return false, fail(err, "stat", h.name)
	}
	return !os.SameFile(now, was), nil
}

// find returns the innermost held folder that contains name, and the rest of the name.
func (l *heldDirs) find(name string) (h *heldDir, rel string) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	if len(l.all) == 0 {
		return nil, name
	}
	rel = name
	clean := path.Clean(name)
	for _, x := range l.all {
		rest, in := strings.CutPrefix(clean, x.name)
		if !in || rest != "" && rest[0] != '/' && x.name != "/" || h != nil && len(h.name) > len(x.name) {
			continue
		}
		h, rel = x, "."
		if rest = strings.TrimPrefix(rest, "/"); rest != "" {
			rel = rest
		}
	}
	return h, rel
}

// in resolves name to an open folder and a path relative to it, and calls f with both. The folder is the held
// folder that contains name, or else the working directory. f is retried after EINTR.
func (s *OS) in(name string, f func(dir int, rel string) error) error {
	again := func(dir int, rel string) error {
		for {
			if err := f(dir, rel); err != unix.EINTR {
				return err
			}
		}
	}
	h, rel := s.held.find(name)
	if h == nil {
		return again(unix.AT_FDCWD, name)
	}
	c, err := h.dir.SyscallConn()
	if err != nil {
		return err
	}
	if cerr := c.Control(func(fd uintptr) { err = again(int(fd), rel) }); cerr != nil {
		return block.Errorf(block.Unavailable, "the folder %s was let go of", h.name)
	}
	return err
}
