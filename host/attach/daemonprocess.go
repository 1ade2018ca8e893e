package attach

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"runtime/debug"
	"time"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/block"
)

const (
	// socketFD and lockFD are the descriptors that the keeper inherits from a Machine.
	socketFD = 3
	lockFD   = 4
	// garbagePercent is the keeper's GOGC. Devices poll their gateways constantly, so the heap always grows to
	// the collector's target.
	garbagePercent = 15
	// idleTime is how often the keeper checks whether it is still needed.
	idleTime = time.Minute
	// lockCheck is how often a standalone keeper checks whether its predecessor has ended.
	lockCheck = 100 * time.Millisecond
)

// DaemonOptions are the settings of the keeper. Those of its devices come with each request.
type DaemonOptions struct {
	RunDir string
	// Standalone means that no Machine has started this keeper: see MachineOptions.ExternalDaemon. Its program
	// must not be on one of its devices, which is true of a container's image.
	Standalone bool
	// StopWait is how long the keeper goes on after it was told to stop, while its devices are in use. A machine that
	// shuts down signals all containers at once, and the others still have to write.
	StopWait time.Duration
	// Relay carries out Machine.StartRelay. It passes the id of the new process to started.
	Relay func(ctx context.Context, command []byte, started func(pid int)) error
}

// RunDeviceDaemon is the keeper's process, `firn csi keeper DIR`. It returns when ctx ends. A keeper that a Machine
// has started also returns when it has no devices any more.
func RunDeviceDaemon(ctx context.Context, o DaemonOptions, log *slog.Logger) error {
	on, err := unix.GetsockoptInt(socketFD, unix.SOL_SOCKET, unix.SO_ACCEPTCONN)
	if !o.Standalone && (err != nil || on == 0) {
		return block.Errorf(block.Invalid, "`firn csi` has not started this keeper: add --standalone")
	}
	if o.RunDir, err = filepath.Abs(o.RunDir); err != nil {
		return err
	}
	// With huge pages, one byte in use would lock 2 MiB. A kernel that refuses this has none.
	_ = unix.Prctl(unix.PR_SET_THP_DISABLE, 1, 0, 0, 0)
	if o.Standalone {
		if err := os.Setenv(localProgramEnv, "1"); err != nil {
			return err
		}
	}
	armor(log)
	debug.SetGCPercent(garbagePercent)
	var lock *heldLock
	var socket *os.File
	if !o.Standalone {
		unix.CloseOnExec(lockFD)
		lock, socket = &heldLock{os.NewFile(lockFD, "lock")}, os.NewFile(socketFD, "socket")
	} else if lock, socket, err = awaitDaemonSocket(ctx, o.RunDir, log); lock == nil {
		return err
	}
	// Unlock explicitly. A thread that is blocked in the kernel on a device keeps the lock file open even
	// after the process exits. Only the next keeper can unblock that thread, and it needs the lock to
	// start.
	defer lock.Close()
	l, err := net.FileListener(socket)
	if err := errors.Join(err, socket.Close()); err != nil {
		return err
	}
	room, err := freeUpSpace()
	if err != nil {
		return err
	}
	k := &deviceDaemon{log: log, dir: o.RunDir, capacity: room, keep: (*deviceAttachment).keep,
		standalone: o.Standalone, relay: o.Relay}
	idle := time.NewTicker(idleTime)
	defer idle.Stop()
	log.Info("the keeper is ready", "folder", o.RunDir)
	return linger(ctx, o.StopWait, k.inUse, func(life context.Context) error { return k.serve(life, l, idle.C) })
}

// awaitDaemonSocket is like claimDaemonSocket, but waits until no other keeper runs. If ctx ends first, all its
// results are nil.
func awaitDaemonSocket(ctx context.Context, dir string, log *slog.Logger) (*heldLock, *os.File, error) {
	tick := time.NewTicker(lockCheck)
	defer tick.Stop()
	for first := true; ; first = false {
		if lock, socket, err := claimDaemonSocket(dir); !isKind(err, block.Busy) {
			return lock, socket, err
		}
		if first {
			log.Info("another keeper runs on this machine; waiting for it to end", "folder", dir)
		}
		select {
		case <-ctx.Done():
			return nil, nil, nil
		case <-tick.C:
		}
	}
}

// freeUpSpace raises the limit on open files, if that is needed and permitted, and returns how many
// devices the limit allows. Any further device could use up the descriptors that the others need to reconnect.
func freeUpSpace() (devices int, err error) {
	const wanted = maxKept*filesPerDevice + spareFiles
	var limit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &limit); err != nil {
		return 0, os.NewSyscallError("getrlimit", err)
	}
	if limit.Cur >= wanted ||
		unix.Setrlimit(unix.RLIMIT_NOFILE, &unix.Rlimit{Cur: wanted, Max: max(wanted, limit.Max)}) == nil {
		return maxKept, nil
	}
	return max(1, (int(limit.Cur)-spareFiles)/filesPerDevice), nil
}
