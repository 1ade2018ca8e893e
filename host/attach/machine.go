package attach

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
)

// Machine lets other commands, such as `firn csi`, attach volumes to this machine for exclusive use. A single
// process, the keeper, keeps all these devices connected, and outlives the command.
type Machine struct {
	console *console.Console
	log     *slog.Logger
	flags   attachFlags
	// keeper is the command that runs the keeper.
	keeper *cobra.Command

	mu sync.Mutex
	// started holds the ids of the child processes that have not been reaped yet.
	started []int
}

// NewMachine returns a Machine. Register its flags with Machine.Flags before the command runs.
func NewMachine(c *console.Console) *Machine {
	return &Machine{console: c, flags: machineFlags()}
}

// machineFlags returns the settings that all devices of a Machine have.
func machineFlags() attachFlags { return attachFlags{connections: 1, exclusive: true} }

// Flags adds the flags to cmd.
func (m *Machine) Flags(cmd *cobra.Command) {
	f := cmd.Flags()
	f.StringSliceVar(&m.flags.gateways, "gateway", []string{api.DefaultNBD},
		"NBD addresses of gateways, in order of preference")
	f.StringVar(&m.flags.runDir, "run-dir", defaultRunDir, "folder with the state of this machine's attachments")
	f.StringVar(&m.flags.tls.CA, "nbd-tls-ca", "",
		"PEM authorities of the gateways' NBD certificates; makes TLS mandatory")
	f.StringVar(&m.flags.tls.Cert, "nbd-tls-cert", "", "PEM certificate to show over NBD; needs --nbd-tls-ca")
	f.StringVar(&m.flags.tls.Key, "nbd-tls-key", "", "PEM key of --nbd-tls-cert")
}

// Open checks the flags.
func (m *Machine) Open(log *slog.Logger) error {
	m.log = log
	_, err := m.attachment("volume")
	return err
}

func (m *Machine) attachment(volume string) (*attachment, error) {
	f := m.flags
	f.gateways = slices.Clone(f.gateways)
	cfg, err := f.config(volume)
	return &attachment{Console: m.console, log: m.log, cfg: cfg, flags: f, files: attachFiles{f.runDir, volume}}, err
}

// AddKeeper adds the hidden subcommand that runs the keeper to cmd. Attach and Adopt need it.
func (m *Machine) AddKeeper(cmd *cobra.Command) {
	m.keeper = keeperCommand(m.console)
	cmd.AddCommand(m.keeper)
}

// Attach attaches a volume, given by its name or UUID. If the volume is already attached, Attach makes sure that a
// process keeps it connected. With a key, the volume is encrypted as with --encrypt. If ctx ends, Attach returns,
// but the keeper continues the attempt until Detach is called.
func (m *Machine) Attach(ctx context.Context, volume string, key []byte) (View, error) {
	return m.ask(ctx, request{Do: doAttach, Volume: volume, Key: key})
}

// Adopt makes sure that a process keeps the device of a volume connected. The error has kind NotFound if the
// volume has no device.
func (m *Machine) Adopt(ctx context.Context, volume string) error {
	_, err := m.ask(ctx, request{Do: doAdopt, Volume: volume})
	return err
}

const (
	// keeperStarts is how many keepers one call may start.
	keeperStarts = 3
	// keeperLogBytes is the size above which the keeper's log file is truncated when a new keeper starts.
	keeperLogBytes = 1 << 20
)

// ask sends a request with the Machine's settings to the keeper, which it starts if necessary.
func (m *Machine) ask(ctx context.Context, r request) (View, error) {
	a, err := m.attachment(r.Volume)
	if err != nil {
		return View{}, err
	}
	r.Gateways, r.TLS = a.flags.gateways, a.flags.tls
	files := keeperFiles(a.flags.runDir)
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	for starts, begin := 0, time.Now(); ; <-tick.C {
		v, err := r.send(ctx, files.dir)
		if !errors.Is(err, errNoKeeper) {
			return v, err
		}
		if starts == keeperStarts || time.Since(begin) > daemon.StartTime {
			return v, block.Wrap(block.Unavailable, err, "attach %s (see %s)", r.Volume, files.path("log"))
		}
		if err := m.startKeeper(files); err == nil {
			starts++
		} else if !isKind(err, block.Busy) {
			return v, err
		}
	}
}

// startKeeper starts the keeper. The error has kind Busy if a keeper is already running, even one that is just
// starting or exiting. The new keeper inherits its lock and its listening socket, so requests can be sent at once.
func (m *Machine) startKeeper(files attachFiles) error {
	if len(files.path("sock")) > address.MaxSocketPath {
		return block.Errorf(block.Invalid, "--run-dir %s is too long for the path of a socket: use a shorter one",
			files.dir)
	}
	if err := files.make(); err != nil {
		return err
	}
	lock, err := files.lock()
	if err != nil {
		return err
	}
	defer lock.file.Close() // without unlocking it
	socket, err := listenAt(files.path("sock"))
	if err != nil {
		return err
	}
	defer socket.Close()
	flags := os.O_CREATE | os.O_APPEND | os.O_WRONLY
	if st, err := os.Stat(files.path("log")); err == nil && st.Size() > keeperLogBytes {
		flags |= os.O_TRUNC
	}
	log, err := os.OpenFile(files.path("log"), flags, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	cmd := inBackground(append(strings.Fields(m.keeper.CommandPath())[1:], files.dir), log, socket, lock.file)
	cmd.Env = append(cmd.Env, notifyEnv+"=") // the keeper is not a systemd unit
	if err := cmd.Start(); err != nil {
		return err
	}
	m.Started(cmd.Process.Pid)
	return cmd.Process.Release()
}

// listenAt replaces the socket at path with a new one, to which only this user can connect.
func listenAt(path string) (*os.File, error) {
	if err := os.Remove(path); err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, err
	}
	l, err := net.ListenUnix("unix", &net.UnixAddr{Name: path})
	if err != nil {
		return nil, err
	}
	defer l.Close()
	l.SetUnlinkOnClose(false)
	if err := os.Chmod(path, 0o600); err != nil {
		return nil, err
	}
	return l.File()
}

// Started records a child process, so that a later call of a Machine method can reap it.
func (m *Machine) Started(pid int) {
	m.reap()
	m.mu.Lock()
	defer m.mu.Unlock()
	m.started = append(m.started, pid)
}

// reap collects the exit status of child processes that have ended.
func (m *Machine) reap() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.started = slices.DeleteFunc(m.started, func(pid int) bool {
		ended, err := syscall.Wait4(pid, nil, syscall.WNOHANG, nil)
		return ended != 0 || err != nil
	})
}

// Attached returns the attachments of this machine, sorted by volume.
func (m *Machine) Attached() ([]View, error) {
	m.reap()
	return listAttached(m.flags.runDir)
}

// Find returns the attachment of a volume. The error has kind NotFound if there is none.
func (m *Machine) Find(volume string) (View, error) {
	if meta.CheckVolumeName(volume) != nil { // the name becomes part of a file path
		return View{}, block.Errorf(block.NotFound, "there is no volume %.80q", volume)
	}
	return attachFiles{m.flags.runDir, volume}.view()
}

// Detach disconnects the device of a volume, if there is one. The error has kind Busy if the device is in use.
func (m *Machine) Detach(volume string) error {
	if _, err := m.Find(volume); isKind(err, block.NotFound) {
		// The keeper may still be attaching it, for a caller that has given up.
		return attachFiles{m.flags.runDir, volume}.release(true)
	} else if err != nil {
		return err
	}
	quiet := *m.console
	quiet.Out = io.Discard
	_, err := detachDevice(&quiet, m.flags.runDir, volume, false)
	m.reap()
	if isKind(err, block.NotFound) {
		return nil
	}
	return err
}
