package attach

import (
	"slices"
	"sync"
	"syscall"
)

// children are child processes that may outlive this one, so no goroutine waits for them.
type children struct {
	mu sync.Mutex
	// started holds the ids of those that have not been reaped yet.
	started []int
}

// Started records a child process, so that it is reaped after its end.
func (c *children) Started(pid int) {
	c.reap()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.started = append(c.started, pid)
}

// reap collects the exit status of child processes that have ended, and returns how many still run.
func (c *children) reap() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.started = slices.DeleteFunc(c.started, func(pid int) bool {
		ended, err := syscall.Wait4(pid, nil, syscall.WNOHANG, nil)
		return ended != 0 || err != nil
	})
	return len(c.started)
}
