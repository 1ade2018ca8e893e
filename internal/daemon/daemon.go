// Package daemon holds what all serving processes of firn share: the data folder, the orderly start and stop of
// their parts, metrics, and HTTP probes.
package daemon

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/KimMachineGun/automemlimit/memlimit"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/vfs"
)

const (
	// StartTime is how long a role waits for what it needs to become ready.
	StartTime = 30 * time.Second
	// RegisterTime is how long a role waits for its id if another process uses it.
	RegisterTime = 10 * time.Second
	// EtcdQuiet is how long a role waits for etcd before it logs that it is waiting. EtcdRepeat is how often
	// it repeats the message.
	EtcdQuiet  = 3 * time.Second
	EtcdRepeat = 30 * time.Second
	// stopTime limits an orderly stop. Each part may take the time that is left, but at least leastPartTime
	// and at most partTime, so that a part that hangs leaves time for the others. Unfinished work is left to
	// the next start, which recovers everything that was acknowledged.
	stopTime      = 20 * time.Second
	partTime      = 8 * time.Second
	leastPartTime = 2 * time.Second
	// stopProgressAfter is how long a part may take to stop before the wait is logged.
	stopProgressAfter = 1500 * time.Millisecond
	// clientsTime is how long a frontend's clients may take to finish their requests in flight.
	// Then their connections are closed.
	clientsTime = 3 * time.Second
)

// Stack closes parts in the reverse order of their opening.
type Stack struct {
	// Log is the log of the role and all its parts.
	Log     *slog.Logger
	names   []string
	closers []func(context.Context) error
}

// Push adds closer, which stops the part called name. The context passed to closer limits how long it may take.
func (s *Stack) Push(name string, closer func(context.Context) error) {
	s.names, s.closers = append(s.names, name), append(s.closers, closer)
}

// PushListener adds a closer for l. It is not an error if l's server has already closed l.
func (s *Stack) PushListener(name string, l net.Listener) {
	s.Push(name, func(context.Context) error {
		if err := l.Close(); !errors.Is(err, net.ErrClosed) {
			return err
		}
		return nil
	})
}

// Close closes all parts, each within its share of the time, and returns the first error.
func (s *Stack) Close() error {
	var first error
	deadline := time.Now().Add(stopTime)
	for i := len(s.closers) - 1; i >= 0; i-- {
		if err := s.closePart(i, min(partTime, max(leastPartTime, time.Until(deadline)))); err != nil {
			s.Log.Warn("a part did not stop in order", "part", s.names[i], "err", err)
			// Unavailable means that etcd is unreachable. That is harmless: keys that could not be released
			// there expire with their lease.
			if first == nil && block.KindOf(err) != block.Unavailable {
				first = fmt.Errorf("stop %s: %w", s.names[i], err)
			}
		}
	}
	s.names, s.closers = nil, nil
	return first
}

func (s *Stack) closePart(i int, share time.Duration) error {
	ctx, cancel := context.WithTimeout(context.Background(), share)
	defer cancel()
	name, share := s.names[i], share.Round(time.Millisecond)
	patience := time.AfterFunc(stopProgressAfter, func() {
		s.Log.Warn("stopping: waiting for a part to end; a second Ctrl-C ends the process at once and loses nothing that was acknowledged",
			"part", name, "wait", share)
	})
	defer patience.Stop()
	return s.closers[i](ctx)
}

// StopClients stops a frontend by calling shutdown, which waits for the clients. When its context ends,
// shutdown closes their connections. StopClients does not treat that as an error.
func StopClients(ctx context.Context, log *slog.Logger, front string, shutdown func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, clientsTime)
	defer cancel()
	err := shutdown(ctx)
	if errors.Is(err, context.DeadlineExceeded) {
		log.Warn("clients still had requests in flight; their connections were closed",
			"part", front, "waited", clientsTime)
		return nil
	}
	return err
}

// ServeUntil runs a role: it calls open, waits for a signal or for the failure of a part, and closes all
// parts. A second signal ends the process at once. open pushes what it opened on the stack, even if it fails.
// Parts that fail later report that through the function that open receives.
func ServeUntil(ctx context.Context, log *slog.Logger, open func(context.Context, *Stack, func(error)) error) error {
	// Make the process collect garbage sooner when it nears the memory limit of its container or service, so
	// that it is not killed. GOMEMLIMIT overrides that limit.
	if _, err := memlimit.Set(); err != nil {
		log.Warn("the memory limit of this container is not known, so the process may exceed it", "err", err)
	}
	parts := Stack{Log: log}
	failed := make(chan error, 1)
	fail := func(err error) {
		select {
		case failed <- err:
		default:
		}
	}
	err := open(ctx, &parts, fail)
	if err == nil {
		select {
		case <-ctx.Done():
		case err = <-failed:
		}
	} else if ctx.Err() != nil {
		err = nil // stopped while starting, which is not an error
	}
	if closeErr := parts.Close(); err == nil {
		err = closeErr
	}
	return err
}

const (
	pidName = "firn.pid"
	// lockTime is how long to wait for a folder in use. A killed process holds its locks until the
	// kernel has finished its I/O.
	lockTime = time.Second
)

// lockDir locks dir for this process. If the folder stays in use, the error names the process
// that uses it.
func lockDir(ctx context.Context, log *slog.Logger, fs vfs.FS, dir string) (io.Closer, error) {
	if found, err := os.Stat(dir); err == nil && !found.IsDir() {
		return nil, block.Errorf(block.Invalid, "data folder %s is a file: name a folder", dir)
	}
	var l io.Closer
	err := WhileBusy(ctx, func() (err error) {
		l, err = vfs.Lock(fs, dir)
		return err
	})
	if err == nil {
		// The pid file only lets another process name this one in the error below. The lock alone protects
		// the folder.
		if err := os.WriteFile(dir+"/"+pidName, []byte(strconv.Itoa(os.Getpid())+"\n"), 0o644); err != nil {
			log.Warn("cannot write firn.pid; nobody can tell which process uses the folder", "folder", dir, "err", err)
		}
		return l, nil
	}
	if block.KindOf(err) != block.Busy {
		return nil, block.Wrap(block.Invalid, err, "cannot use --data %s: name a folder that this user may write to",
			textfmt.Quote(dir))
	}
	holder := "another process"
	if text, readErr := os.ReadFile(dir + "/" + pidName); readErr == nil {
		holder = "process " + strings.TrimSpace(string(text))
	}
	return nil, block.Errorf(block.Busy,
		"the data folder %s is in use by %s; stop it, or choose another folder with --data", dir, holder)
}

// Missing reports whether dir does not exist.
func Missing(dir string) bool {
	_, err := os.Stat(dir)
	return errors.Is(err, fs.ErrNotExist)
}

// TakeDir locks dir until the role ends. When the role ends, the pid file is removed too: the pid may soon
// belong to another process, which somebody might kill by mistake.
func TakeDir(ctx context.Context, dir string, parts *Stack) error {
	lock, err := lockDir(ctx, parts.Log, vfs.NewOS(), dir)
	if err == nil {
		parts.Push("data folder", func(context.Context) error {
			_ = os.Remove(dir + "/" + pidName) // it may never have been written
			return lock.Close()
		})
	}
	return err
}

// AwaitSlot waits until this process is registered in the cluster or may register. It polls the callback "has",
// which returns nil in that case. While etcd is unreachable or full, AwaitSlot keeps waiting and logs
// that. On any other error it gives up after RegisterTime. By then, the lease of a dead process with
// the same id has expired.
func AwaitSlot(ctx context.Context, log *slog.Logger, has func(context.Context) error) error {
	waiting, cancel := context.WithCancel(ctx)
	defer cancel()
	var wrong time.Time // when an error other than Unavailable or NoSpace was first seen
	tell := time.Now().Add(EtcdQuiet)
	return AwaitReady(waiting, func(ctx context.Context) error {
		err := has(ctx)
		if err == nil || ctx.Err() != nil {
			return err
		}
		now := time.Now()
		switch kind := block.KindOf(err); {
		case kind == block.Unavailable, kind == block.NoSpace:
			wrong = time.Time{}
			if now.After(tell) {
				log.Warn("waiting for etcd to take this process into the cluster", "err", err)
				tell = now.Add(EtcdRepeat)
			}
		case wrong.IsZero():
			wrong = now
		case now.Sub(wrong) > RegisterTime:
			cancel()
		}
		return err
	})
}

// WhileBusy retries take while it returns an error of kind Busy, for at most lockTime.
func WhileBusy(ctx context.Context, take func() error) error {
	ctx, cancel := context.WithTimeout(ctx, lockTime)
	defer cancel()
	var err error
	_ = AwaitReady(ctx, func(context.Context) error {
		if err = take(); err != nil && block.KindOf(err) != block.Busy {
			cancel() // waiting does not help any more
		}
		return err
	})
	return err
}

// BootID returns the machine's boot id. A process that recorded the same boot id and folder ran on
// this machine since its last restart.
func BootID() (string, error) {
	text, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	if err != nil {
		return "", block.Wrap(block.Unsupported, err, "read the boot id")
	}
	return strings.TrimSpace(string(text)), nil
}

// RandomNumber returns a random number other than 0.
func RandomNumber() uint64 {
	var b [8]byte
	rand.Read(b[:]) // never fails
	return binary.LittleEndian.Uint64(b[:]) | 1
}

// AwaitReady calls ready until it succeeds. If ctx ends first, AwaitReady returns the last error that ready
// returned before ctx ended.
func AwaitReady(ctx context.Context, ready func(context.Context) error) error {
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	var why error
	for {
		err := ready(ctx)
		if err == nil {
			return nil
		}
		if why == nil || ctx.Err() == nil {
			why = err
		}
		// Check ctx first, because select picks at random if both cases are ready.
		if ctx.Err() != nil {
			return why
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return why
		}
	}
}
