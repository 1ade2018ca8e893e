package nfs

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/signal"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/nbd/attach"
)

const (
	// dataDir is the folder of the XFS that hosts see.
	dataDir = "data"
	// deviceNote is the name of the file that records the volume's device. The files that record the devices of
	// snapshots have this name as a prefix.
	deviceNote = "device"
)

// mountDir is the folder in which a server mounts what it needs. The mounts and the device belong to the
// kernel, and outlive a process that is killed. So another process can find them here, and end them.
type mountDir string

func (p mountDir) path(name ...string) string {
	return filepath.Join(string(p), filepath.Join(name...))
}

func (p mountDir) root() string               { return p.path("xfs") }
func (p mountDir) data() string               { return p.path("xfs", dataDir) }
func (p mountDir) staging() string            { return p.path("snapshot") }
func (p mountDir) state() string              { return p.path("xfs", "state") }
func (p mountDir) pipes() string              { return p.path("pipes") }
func (p mountDir) control(file string) string { return p.path("nfsd", file) }

// lockTime is how long a server waits for the lock, which its predecessor's sweeper holds while it cleans up.
const lockTime = 5 * time.Second

// lock locks the folder p for this process and its sweeper (see startSweeper).
func (p mountDir) lock(ctx context.Context) (*os.File, error) {
	if err := os.MkdirAll(string(p), 0o700); err != nil {
		return nil, err
	}
	f, err := os.OpenFile(p.path("lock"), os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, lockTime)
	defer cancel()
	if daemon.AwaitReady(ctx, func(context.Context) error {
		return unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB)
	}) != nil {
		return nil, errors.Join(block.Errorf(block.Busy,
			"`firn fs serve` already runs for %s on this machine; a standby belongs on another one",
			filepath.Base(string(p))), f.Close())
	}
	return f, nil
}

// identity describes a connected device. It differs once the device has been connected anew, even to
// the same volume.
func identity(index int) string {
	id := fmt.Sprint(index)
	for _, name := range []string{"backend", "pid"} {
		text, _ := os.ReadFile(fmt.Sprintf("/sys/block/nbd%d/%s", index, name)) // absent if it is not connected
		id += " " + strings.TrimSpace(string(text))
	}
	return id
}

// noteDevice records a device's identity in the file named by note, so that disconnect can find the device.
func (p mountDir) noteDevice(note string, index int) error {
	return os.WriteFile(p.path(note), []byte(identity(index)), 0o600)
}

// disconnect disconnects the device recorded in the file named by note, if it is still connected. Requests in
// flight fail, and the device's volume is released.
func (p mountDir) disconnect(note string) error {
	text, err := os.ReadFile(p.path(note))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	var index int
	if _, err := fmt.Sscan(string(text), &index); err == nil && identity(index) == string(text) {
		if err := attach.Disconnect(index); err != nil {
			return err
		}
	}
	return os.Remove(p.path(note))
}

// stopThreads stops the NFS server, if there is one.
func (p mountDir) stopThreads() error {
	if err := notify(p.control("threads"), 0); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// sweep removes the devices, NFS threads and mounts that a dead server has left. For the file system, that is like
// a loss of power. The devices go first: nobody would reconnect them, so the other steps might block on them
// forever.
func (p mountDir) sweep() error {
	names, err := os.ReadDir(string(p))
	for _, name := range names {
		if strings.HasPrefix(name.Name(), deviceNote) {
			err = errors.Join(err, p.disconnect(name.Name()))
		}
	}
	return errors.Join(err, p.stopThreads(), unmount(p.pipes()), unmount(p.control("")), unmount(p.staging()),
		unmount(p.root()))
}

func mount(source, target, kind string, flags uintptr, options string) error {
	if err := os.MkdirAll(target, 0o700); err != nil {
		return err
	}
	if err := unix.Mount(source, target, kind, flags|unix.MS_NOSUID|unix.MS_NODEV, options); err != nil {
		return fmt.Errorf("mount %s on %s: %w", source, target, err)
	}
	return nil
}

// unmount unmounts target, if it is mounted. If it is in use, the kernel finishes that later.
func unmount(target string) error {
	err := unix.Unmount(target, unix.MNT_DETACH)
	if err == nil || errors.Is(err, unix.EINVAL) || errors.Is(err, unix.ENOENT) {
		return nil
	}
	return fmt.Errorf("unmount %s: %w", target, err)
}

// startSweeper starts the sweeper, a process that calls p.sweep when this process ends. Without it, the kernel
// would keep the volume for a server that was killed, and no standby could take over. The sweeper inherits the lock
// file. The returned stop function tells it to sweep now, and waits for it to exit.
func (p mountDir) startSweeper(lock *os.File, stderr io.Writer) (stop func() error, err error) {
	cmd := daemon.Self("fs", "sweep", string(p))
	cmd.Stderr, cmd.ExtraFiles = stderr, []*os.File{lock}
	// The sweeper learns of this process's death in two ways: its standard input closes, and it gets a signal. Both
	// are needed. The pipe stays open as long as a thread of this process is blocked on the device. The signal is
	// sent even then, but is lost if the sweeper is still starting.
	cmd.SysProcAttr.Pdeathsig = syscall.SIGUSR1
	alive, err := cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	result := make(chan error, 1)
	go func() {
		runtime.LockOSThread() // the signal is sent when this thread ends
		defer runtime.UnlockOSThread()
		err := cmd.Start()
		if result <- err; err == nil {
			result <- cmd.Wait()
		}
	}()
	return func() error { return errors.Join(alive.Close(), <-result) }, <-result
}

// Sweep is the sweeper's process, which Serve starts as `firn fs sweep DIR`.
func Sweep(dir string) error {
	signal.Ignore(syscall.SIGINT, syscall.SIGTERM) // the server gets them, too, and stops in order
	ended := make(chan os.Signal, 2)
	signal.Notify(ended, syscall.SIGUSR1)
	go func() { // ends with the process
		_, _ = io.Copy(io.Discard, os.Stdin)
		ended <- nil
	}()
	<-ended
	return mountDir(dir).sweep()
}
