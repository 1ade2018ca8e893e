package rdma

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"syscall"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
)

const (
	programName = "firn-ucx"
	// packagedIn is where the Debian package puts the program.
	packagedIn = "/usr/libexec/firn"
)

// FindProgram returns the path of firn-ucx: beside this program, or where its package puts it.
func FindProgram() (string, error) {
	self, err := os.Executable()
	if err != nil {
		return "", err
	}
	for _, dir := range []string{filepath.Dir(self), packagedIn} {
		if path, err := exec.LookPath(filepath.Join(dir, programName)); err == nil {
			return path, nil
		}
	}
	return "", block.Errorf(block.Invalid,
		"this installation has no UCX: firn-ucx is neither in %s nor in %s; install the package firn-ucx, or build it with `make build-ucx`",
		filepath.Dir(self), packagedIn)
}

// ucxDefaults are settings of UCX that the environment may override.
var ucxDefaults = []string{
	"UCX_TLS=^tcp", // it would open ports, and gain nothing
	"UCX_HANDLE_ERRORS=none",
	"UCX_WARN_UNUSED_ENV_VARS=n",
	// Each connection has its own queues, and few parts under way.
	"UCX_IB_RX_QUEUE_LEN=256", "UCX_IB_RX_BUFS_GROW=256", "UCX_IB_TX_BUFS_GROW=128", "UCX_MM_RX_BUFS_GROW=128",
}

// process is a running firn-ucx, and the socket to it.
type process struct {
	*os.File
	cmd    *exec.Cmd
	output output
}

// startProcess starts a driver on the arena in the file memory.
func startProcess(program string, memory *os.File, log *slog.Logger) (io.ReadWriteCloser, error) {
	fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	err = unix.SetNonblock(fds[0], true)
	ours, theirs := os.NewFile(uintptr(fds[0]), programName), os.NewFile(uintptr(fds[1]), programName)
	defer theirs.Close()
	p := &process{File: ours, output: output{log: log}}
	p.cmd = &exec.Cmd{Path: program, Args: []string{programName}, Env: slices.Concat(ucxDefaults, os.Environ()),
		Stdout: &p.output, Stderr: &p.output, ExtraFiles: []*os.File{theirs, memory},
		SysProcAttr: &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}}
	if err == nil {
		err = p.cmd.Start()
	}
	if err != nil {
		ours.Close()
		return nil, err
	}
	return p, nil
}

// Close kills the process and waits for it. The error says how it has ended.
func (p *process) Close() error {
	_ = p.cmd.Process.Kill() // it may have ended already
	p.File.Close()
	_ = p.cmd.Wait() // ProcessState has the result
	if p.output.complaint == "" {
		return errors.New(p.cmd.ProcessState.String())
	}
	return fmt.Errorf("%v; its last error was: %s", p.cmd.ProcessState, p.output.complaint)
}

// output logs what a driver prints, and keeps its last complaint.
type output struct {
	log       *slog.Logger
	complaint string
}

var complaint = regexp.MustCompile(`(ERROR|Assertion|Fatal|firn-ucx:) .{1,200}`)

// Write implements io.Writer.
func (o *output) Write(p []byte) (int, error) {
	o.log.Debug("output of firn-ucx", "text", string(p))
	if found := complaint.Find(p); found != nil {
		o.complaint = string(found)
	}
	return len(p), nil
}

// sharedMemory returns memory outside Go's heap, and the file by which another process maps it.
func sharedMemory(bytes int) ([]byte, *os.File, error) {
	fd, err := unix.MemfdCreate("firn-rdma", unix.MFD_CLOEXEC)
	if err != nil {
		return nil, nil, err
	}
	f := os.NewFile(uintptr(fd), "arena")
	var mem []byte
	if err = f.Truncate(int64(bytes)); err == nil {
		mem, err = unix.Mmap(fd, 0, bytes, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	}
	if err != nil {
		f.Close()
		return nil, nil, err
	}
	return mem, f, nil
}

// queueBytes is an allowance for the queues that UCX locks beside the arena, in a small cluster.
const queueBytes = 256 << 20

// lockLimit raises the limit on locked memory as far as it may, and returns what a driver can then lock.
func lockLimit() uint64 {
	var caps [2]unix.CapUserData
	var limit unix.Rlimit
	if unix.Capget(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &caps[0]) == nil &&
		caps[0].Effective&(1<<unix.CAP_IPC_LOCK) != 0 || unix.Getrlimit(unix.RLIMIT_MEMLOCK, &limit) != nil {
		return unix.RLIM_INFINITY
	}
	if unix.Setrlimit(unix.RLIMIT_MEMLOCK, &unix.Rlimit{Cur: limit.Max, Max: limit.Max}) != nil {
		return limit.Cur
	}
	return limit.Max
}

// checkLockLimit returns an error if a card could not be given the arena.
func checkLockLimit(limit uint64, arenaBytes int) error {
	need := int64(arenaBytes) + queueBytes
	if limit >= uint64(need) {
		return nil
	}
	return fmt.Errorf("the limit on locked memory is %s, and an RDMA card needs at least %s: set LimitMEMLOCK=infinity in the service, or run `ulimit -l unlimited`",
		units.FormatSize(int64(limit)), units.FormatSize(need))
}
