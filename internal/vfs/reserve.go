package vfs

import (
	"errors"
	"path"
	"sync"
	"syscall"

	"firn.io/firn/internal/block"
)

// ReserveName is the name of the reserve's file in a disk's folder.
const ReserveName = "reserve"

const (
	// reserveSteps is the number of steps in which a reserve is used up.
	reserveSteps = 8
	// reserveFloor is how many of these steps are kept for the next start of the process.
	reserveFloor = 2
)

// Reserve sets space aside in a file, for writes that must succeed even when the file system is
// otherwise full. It is released in steps, and filled again when there is space. Its methods may be
// called concurrently.
type Reserve struct {
	fs   FS
	name string
	size int64 // full size in bytes

	mu      sync.Mutex
	held    int64 // bytes
	drawn   bool  // part of the reserve was released and not yet refilled
	serving bool  // Serve was called, so writes wait for free space instead of failing
	ended   bool
	waiting int
	again   chan struct{} // closed and replaced when waiting writes should retry
	stuck   chan struct{} // closed while a write is waiting; replaced afterwards
}

// OpenReserve returns the reserve in dir. It holds only the space that its file already has; Fill grows it to
// size.
func OpenReserve(fs FS, dir string, size int64) (*Reserve, error) {
	r := &Reserve{fs: fs, name: path.Join(dir, ReserveName), size: max(size, reserveSteps), again: make(chan struct{}),
		stuck: make(chan struct{})}
	info, err := fs.Stat(r.name)
	switch {
	case err == nil:
		r.held, r.drawn = min(info.Size, r.size), info.Size < r.size
	case block.KindOf(err) != block.NotFound:
		return nil, err
	}
	return r, nil
}

// Held returns how many bytes are reserved now.
func (r *Reserve) Held() int64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.held
}

// Fill grows the reserve to its full size, if the file system has twice the missing amount free. Otherwise it
// returns an error of kind NoSpace. It blocks.
func (r *Reserve) Fill() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	missing := r.size - r.held
	if missing <= 0 {
		return nil
	}
	sp, err := r.fs.Space(path.Dir(r.name))
	if err != nil {
		return err
	}
	if sp.FreeBytes < 2*missing {
		return block.Errorf(block.NoSpace, "%s: %d bytes are free, %d are to be held back",
			r.name, sp.FreeBytes, missing)
	}
	f, err := r.fs.Open(r.name, Create, ClassOther)
	if err != nil {
		return err
	}
	defer f.Close()
	if err := f.Allocate(0, r.size); err != nil {
		return err
	}
	r.held, r.drawn = r.size, false
	return nil
}

// draw returns one step of the reserve to the file system, if more than floor steps are left.
func (r *Reserve) draw(floor int64) bool {
	step := max(1, r.size/reserveSteps)
	if r.held <= floor*step {
		return false
	}
	f, err := r.fs.Open(r.name, 0, ClassOther)
	if err != nil {
		return false
	}
	defer f.Close()
	left := max(0, r.held-step)
	if f.Truncate(left) != nil {
		return false
	}
	r.held, r.drawn = left, true
	return true
}

// Do runs op, a write, and retries it while the file system is full. Before each retry Do releases part of the
// reserve. When no more may be released, Do returns op's error, except between Serve and End: then it waits for
// free space.
func (r *Reserve) Do(op func() error) error {
	err := op()
	waits := false
	for err != nil && IsNoSpace(err) && r.freeUpSpace(&waits) {
		err = op()
	}
	if waits {
		r.mu.Lock()
		defer r.mu.Unlock()
		if r.waiting--; r.waiting == 0 {
			r.stuck = make(chan struct{})
		}
	}
	return err
}

// IsNoSpace reports whether a write failed because the file system is full. Such a write can be
// retried.
func IsNoSpace(err error) bool {
	return errors.Is(err, block.NoSpace) || errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}

// freeUpSpace releases a step of the reserve or waits for space, and reports whether to retry a write
// that found no space. *waits records whether the caller is counted in r.waiting.
func (r *Reserve) freeUpSpace(waits *bool) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.ended {
		return false
	}
	if !r.serving {
		return r.draw(0)
	}
	if r.draw(reserveFloor) {
		return true
	}
	if !*waits {
		*waits = true
		if r.waiting++; r.waiting == 1 {
			close(r.stuck)
		}
	}
	again := r.again
	r.mu.Unlock()
	<-again
	r.mu.Lock()
	return !r.ended
}

// Release gives up the whole reserve. It is for a process that finds no space when it starts. It
// reports whether there was anything to release.
func (r *Reserve) Release() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	gave := false
	for r.draw(0) {
		gave = true
	}
	return gave
}

// Serve marks the end of startup. From then on Do keeps a part of the reserve for the next start, and
// waits for space.
func (r *Reserve) Serve() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.serving = true
}

// Retry makes waiting writes try again. If no write is waiting, Retry fills the reserve. It blocks. Call it
// periodically while Short returns true.
func (r *Reserve) Retry() {
	r.mu.Lock()
	waiting := r.waiting > 0
	r.wake()
	r.mu.Unlock()
	if !waiting {
		_ = r.Fill() // if Fill fails, a later Retry tries again
	}
}

func (r *Reserve) wake() {
	close(r.again)
	r.again = make(chan struct{})
}

// End makes the waiting writes fail. Later writes that find no space fail too.
func (r *Reserve) End() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.ended = true
	r.wake()
}

// Short reports whether the file system is short of space: a write is waiting for space, or over half of the
// reserve was released.
func (r *Reserve) Short() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.waiting > 0 || r.drawn && r.held < r.size/2
}

// Complete reports whether the reserve is complete.
func (r *Reserve) Complete() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.held == r.size
}

// Stuck reports whether a write is waiting for space.
func (r *Reserve) Stuck() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.waiting > 0
}

// Waits returns a channel that is closed while a write is waiting for space.
func (r *Reserve) Waits() <-chan struct{} {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.stuck
}
