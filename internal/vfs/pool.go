package vfs

import (
	"container/list"
	"slices"
	"sync"

	"firn.io/firn/internal/block"
)

// Pool is an FS that limits the number of open file descriptors, however many files its users open. It closes
// the least recently used files and reopens them when needed. A file with unsynced writes stays open, so that
// no write-back error is missed.
type Pool struct {
	FS
	limit int

	mu   sync.Mutex
	open int
	idle list.List // open files that are unused and synced, oldest first
}

// NewPool returns a Pool on top of fs that keeps at most limit file descriptors open. Files in use, and those
// with unsynced writes, may exceed the limit.
func NewPool(fs FS, limit int) *Pool {
	p := &Pool{FS: fs, limit: limit}
	if s, ok := withoutMounts(fs).(*OS); ok {
		s.pools.add(p)
	}
	return p
}

// filePools are the pools on top of an OS. When the process cannot open more files, the pools close their idle
// files. Otherwise a write that cannot open its file would fail the disk permanently (L8).
type filePools struct {
	mu  sync.Mutex
	all []*Pool
}

func (l *filePools) add(p *Pool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.all = append(l.all, p)
}

// giveBack closes one unused file, if there is one, and reports whether it did.
func (l *filePools) giveBack() bool {
	l.mu.Lock()
	all := l.all
	l.mu.Unlock()
	return slices.ContainsFunc(all, (*Pool).giveBack)
}

func (p *Pool) giveBack() bool {
	p.mu.Lock()
	victims := p.surplus(p.open - 1)
	p.mu.Unlock()
	_ = closeAll(victims) // they are synced, so nothing is lost
	return len(victims) > 0
}

// OpenFiles returns how many file descriptors the pool has open.
func (p *Pool) OpenFiles() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.open
}

// Open implements FS.
func (p *Pool) Open(name string, f Flags, c Class) (File, error) {
	file, err := p.FS.Open(name, f, c)
	if err != nil {
		return nil, err
	}
	h := &pooledFile{pool: p, name: name, flags: f &^ (Create | Exclusive | Truncate), class: c, direct: file.Direct(),
		file: file}
	p.mu.Lock()
	p.open++
	p.rest(h)
	victims := p.surplus(p.limit)
	p.mu.Unlock()
	return h, closeAll(victims)
}

// rest adds a file to the idle list if it may be closed.
func (p *Pool) rest(h *pooledFile) {
	if h.users == 0 && h.changes == h.synced && !h.closed && h.file != nil && h.at == nil {
		h.at = p.idle.PushBack(h)
	}
}

// surplus evicts files from the idle list until at most limit files are open. It returns the evicted files,
// which the caller must close.
func (p *Pool) surplus(limit int) (victims []File) {
	for p.open > limit && p.idle.Len() > 0 {
		h := p.idle.Remove(p.idle.Front()).(*pooledFile)
		victims = append(victims, h.file)
		h.file, h.at = nil, nil
		p.open--
	}
	return victims
}

func closeAll(files []File) (first error) {
	for _, f := range files {
		if err := f.Close(); err != nil && first == nil {
			first = err
		}
	}
	return first
}

type pooledFile struct {
	pool   *Pool
	name   string
	flags  Flags
	class  Class
	direct bool

	// Guarded by the pool's mu.
	file    File // nil while the pool has closed the descriptor
	users   int
	changes uint64        // finished changes
	synced  uint64        // finished changes covered by a successful sync
	at      *list.Element // position in idle
	closed  bool
	cached  bool   // Bypass(false) was called last
	lender  Lender // the file that is lent; unlike file, it outlasts Close
}

// take returns the file and reopens it if necessary. If it succeeds, the caller must call h.give afterwards.
func (h *pooledFile) take() (File, error) {
	p := h.pool
	p.mu.Lock()
	if h.closed {
		p.mu.Unlock()
		return nil, block.Errorf(block.Internal, "%s is used after it was closed", h.name)
	}
	if h.at != nil {
		p.idle.Remove(h.at)
		h.at = nil
	}
	h.users++
	f := h.file
	p.mu.Unlock()
	if f != nil {
		return f, nil
	}
	f, err := p.FS.Open(h.name, h.flags, h.class)
	p.mu.Lock()
	var spare File
	switch {
	case err != nil:
		h.users--
		p.rest(h)
	case h.closed:
		h.users--
		spare, f = f, nil
		err = block.Errorf(block.Internal, "%s is used after it was closed", h.name)
	case h.file != nil: // another user was faster
		spare, f = f, h.file
	default:
		h.file = f
		p.open++
		if h.cached {
			f.Bypass(false)
		}
	}
	victims := p.surplus(p.limit)
	p.mu.Unlock()
	if spare != nil {
		victims = append(victims, spare)
	}
	if cerr := closeAll(victims); err == nil && cerr != nil {
		h.give()
		err = cerr
	}
	return f, err
}

func (h *pooledFile) give() {
	p := h.pool
	p.mu.Lock()
	h.users--
	p.rest(h)
	victims := p.surplus(p.limit)
	p.mu.Unlock()
	_ = closeAll(victims) // they are synced, so nothing is lost
}

func (h *pooledFile) use(do func(f File) error) error {
	f, err := h.take()
	if err != nil {
		return err
	}
	defer h.give()
	return do(f)
}

// change is like pooledFile.use, for calls that modify the file. The file then stays open until it has
// been synced.
func (h *pooledFile) change(do func(f File) error) error {
	return h.use(func(f File) error {
		err := do(f)
		h.pool.mu.Lock() // count the change only now: a sync that began before do ended may have missed it
		h.changes++
		h.pool.mu.Unlock()
		return err
	})
}

func (h *pooledFile) ReadAt(b []byte, off int64) (n int, err error) {
	err = h.use(func(f File) error { n, err = f.ReadAt(b, off); return err })
	return n, err
}

func (h *pooledFile) WriteAt(b []byte, off int64) (n int, err error) {
	err = h.change(func(f File) error { n, err = f.WriteAt(b, off); return err })
	return n, err
}

func (h *pooledFile) WriteAtv(bufs [][]byte, off int64) (n int, err error) {
	err = h.change(func(f File) error { n, err = f.WriteAtv(bufs, off); return err })
	return n, err
}

func (h *pooledFile) Allocate(off, n int64) error {
	return h.change(func(f File) error { return f.Allocate(off, n) })
}

func (h *pooledFile) Truncate(size int64) error {
	return h.change(func(f File) error { return f.Truncate(size) })
}

func (h *pooledFile) Sync() error {
	return h.use(func(f File) error {
		h.pool.mu.Lock()
		before := h.changes
		h.pool.mu.Unlock()
		err := f.Sync()
		if err == nil {
			h.pool.mu.Lock()
			h.synced = max(h.synced, before)
			h.pool.mu.Unlock()
		}
		return err
	})
}

func (h *pooledFile) Size() (n int64, err error) {
	err = h.use(func(f File) error { n, err = f.Size(); return err })
	return n, err
}

func (h *pooledFile) Direct() bool { return h.direct }

func (h *pooledFile) Bypass(on bool) {
	h.pool.mu.Lock()
	defer h.pool.mu.Unlock()
	h.cached = !on
	if h.file != nil {
		h.file.Bypass(on)
	}
}

func (h *pooledFile) DropCache() error { return h.use(File.DropCache) }

func (h *pooledFile) Close() error {
	p := h.pool
	p.mu.Lock()
	if h.closed {
		p.mu.Unlock()
		return block.Errorf(block.Internal, "%s is closed twice", h.name)
	}
	h.closed = true
	if h.at != nil {
		p.idle.Remove(h.at)
		h.at = nil
	}
	f := h.file
	h.file = nil
	if f != nil {
		p.open--
	}
	p.mu.Unlock()
	if f == nil {
		return nil
	}
	return f.Close()
}
