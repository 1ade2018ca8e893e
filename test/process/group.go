// Package process starts programs for tests and measurements: firn in each of its roles, etcd, and
// clients. A program ends with its test, even if the test's own process panics, times out or is
// killed.
//
// Tests use Up, Node, Gateway and Etcd, or Launch for other servers. For programs that end by
// themselves they use Run and Try. Start is the lower-level function, for callers that have no testing.TB.
package process

import (
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// Group is a running program and its children, in their own process group.
type Group struct {
	cmd   *exec.Cmd
	ended chan struct{}
	err   error // the result of Wait, valid after ended is closed
}

// Start starts cmd. The program is killed when the calling process ends for any reason.
func Start(cmd *exec.Cmd) (*Group, error) {
	g := &Group{cmd: cmd, ended: make(chan struct{})}
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	started := make(chan error)
	go func() {
		// The kernel sends Pdeathsig when the thread that started the program ends, so this thread
		// must live as long as the program.
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		err := cmd.Start()
		started <- err
		if err == nil {
			g.err = cmd.Wait()
			close(g.ended)
		}
	}()
	if err := <-started; err != nil {
		return nil, err
	}
	return g, nil
}

// PID returns the program's process id.
func (g *Group) PID() int { return g.cmd.Process.Pid }

// Ended returns a channel that is closed when the program has ended and all its output has been
// read.
func (g *Group) Ended() <-chan struct{} { return g.ended }

// Kill kills the whole group with SIGKILL, and waits until the program has ended.
func (g *Group) Kill() {
	syscall.Kill(-g.PID(), syscall.SIGKILL)
	<-g.ended
}

// Stop asks the program to end, and kills it if it has not ended within limit. It returns the
// program's error.
func (g *Group) Stop(limit time.Duration) error {
	g.cmd.Process.Signal(syscall.SIGTERM)
	timer := time.NewTimer(limit)
	defer timer.Stop()
	select {
	case <-g.ended:
		return g.err
	case <-timer.C:
		g.Kill()
		return fmt.Errorf("%s did not end on SIGTERM within %v", g.cmd.Args[0], limit)
	}
}

// CPUTime returns the processor time that a process has used so far, in steps of 10 ms. It includes all
// threads, but no child processes.
func CPUTime(pid int) (time.Duration, error) {
	path := fmt.Sprintf("/proc/%d/stat", pid)
	stat, err := os.ReadFile(path)
	if err != nil {
		return 0, err
	}
	// The second field is the program's name in parentheses, which may contain spaces and
	// parentheses. The state is field 3, utime 14 and stime 15.
	fields := strings.Fields(string(stat[strings.LastIndexByte(string(stat), ')')+1:]))
	if len(fields) < 13 {
		return 0, fmt.Errorf("%s has %d fields", path, len(fields)+2)
	}
	var ticks int64
	for _, f := range fields[11:13] {
		n, err := strconv.ParseInt(f, 10, 64)
		if err != nil {
			return 0, fmt.Errorf("%s: %w", path, err)
		}
		ticks += n
	}
	return time.Duration(ticks) * 10 * time.Millisecond, nil
}

// Resident returns the resident memory of a process in bytes.
func Resident(pid int) (int64, error) {
	path := fmt.Sprintf("/proc/%d/statm", pid)
	text, err := os.ReadFile(path)
	if err != nil {
		return 0, err
	}
	var total, pages int64
	if _, err := fmt.Sscan(string(text), &total, &pages); err != nil {
		return 0, fmt.Errorf("%s: %w", path, err)
	}
	return pages * int64(os.Getpagesize()), nil
}
