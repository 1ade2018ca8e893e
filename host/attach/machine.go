package attach

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/host/locate"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/daemon"
)

// Machine lets other commands, such as `firn csi`, attach volumes to this machine for exclusive use. A single
// process, the keeper, keeps all these devices connected, and outlives the command.
type Machine struct {
	log     *slog.Logger
	options MachineOptions
	children

	mu sync.Mutex
	// firstMiss and lastMiss span the calls that have found no external keeper, since the last one that did.
	firstMiss, lastMiss time.Time
}

// MachineOptions are those Options of a Machine's devices that can be chosen.
type MachineOptions struct {
	Gateways []string
	RunDir   string
	TLS      certs.Files
	Search   locate.Search
	// ExternalDaemon means that something else runs the keeper, so that it does not end with this container.
	ExternalDaemon bool
}

// device returns the options of one device.
func (o MachineOptions) device() Options {
	return Options{Gateways: slices.Clone(o.Gateways), RunDir: o.RunDir, TLS: o.TLS, Search: o.Search,
		Connections: 1, Exclusive: true}
}

// NewMachine checks the options, and returns a Machine.
func NewMachine(o MachineOptions, log *slog.Logger) (*Machine, error) {
	m := &Machine{log: log, options: o}
	if _, err := m.attachment("volume"); err != nil {
		return nil, err
	}
	return m, nil
}

func (m *Machine) attachment(volume string) (*deviceAttachment, error) {
	o := m.options.device()
	cfg, err := o.config(volume)
	return &deviceAttachment{log: m.log, cfg: cfg, options: o, files: attachFiles{o.RunDir, volume}}, err
}

// Attach attaches a volume, given by its name or UUID. If the volume is already attached, Attach makes sure that a
// process keeps it connected. With a key, the volume is encrypted as with --encrypt. If ctx ends, Attach returns,
// but the keeper continues the attempt until Detach is called.
func (m *Machine) Attach(ctx context.Context, volume string, key []byte) (View, error) {
	return m.call(ctx, daemonRequest{Do: doAttach, Volume: volume, Key: key})
}

// Adopt makes sure that a process keeps the device of a volume connected. The error has kind NotFound if the
// volume has no device.
func (m *Machine) Adopt(ctx context.Context, volume string) error {
	_, err := m.call(ctx, daemonRequest{Do: doAdopt, Volume: volume})
	return err
}

// HasExternalDaemon returns MachineOptions.ExternalDaemon.
func (m *Machine) HasExternalDaemon() bool { return m.options.ExternalDaemon }

// StartRelay makes the keeper start the relay of a shared file system, and waits until that is mounted. The keeper
// passes command to DaemonOptions.Relay.
func (m *Machine) StartRelay(ctx context.Context, fileSystem, mountPoint string, command []byte) error {
	_, err := m.call(ctx, daemonRequest{Do: doRelay, Volume: fileSystem, MountPoint: mountPoint, Relay: command})
	return err
}

const (
	// deviceDaemonStarts is how many keepers one call may start.
	deviceDaemonStarts = 3
	// externalStartTime is how long one call waits for a keeper that something else starts.
	externalStartTime = 10 * time.Second
	// externalAbsence is how long calls may find no such keeper, before the Machine starts one after all.
	externalAbsence = time.Minute
	// deviceDaemonLogBytes is the size above which the keeper's log file is truncated when a new keeper starts.
	deviceDaemonLogBytes = 1 << 20
)

// call sends a request with the Machine's settings to the keeper, which it starts or waits for if necessary.
func (m *Machine) call(ctx context.Context, r daemonRequest) (View, error) {
	a, err := m.attachment(r.Volume)
	if err != nil {
		return View{}, err
	}
	r.Gateways, r.TLS = a.options.Gateways, a.options.TLS
	if !a.options.Search.Off() {
		r.Search = a.options.Search.Absolute()
	}
	files := deviceDaemonFiles(a.options.RunDir)
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	for starts, begin := 0, time.Now(); ; <-tick.C {
		v, err := r.send(ctx, files.dir)
		if isKind(err, block.Invalid) && strings.Contains(err.Error(), `unknown field "Search"`) {
			r.Search = locate.Search{} // the keeper is of an older build
			v, err = r.send(ctx, files.dir)
		}
		if !errors.Is(err, errNoDeviceDaemon) {
			if ctx.Err() == nil {
				m.foundDaemon()
			}
			return v, err
		}
		if m.options.ExternalDaemon && m.missedDaemon(time.Now()) < externalAbsence {
			if time.Since(begin) < externalStartTime {
				continue
			}
			return v, block.Errorf(block.Unavailable,
				"no keeper runs on this node, and --external-keeper is set: check the node's firn-csi-keeper pod, or run `firn csi keeper %s --standalone`",
				files.dir)
		}
		if starts == deviceDaemonStarts || time.Since(begin) > daemon.StartTime {
			return v, block.Wrap(block.Unavailable, err, "attach %s (see %s)", r.Volume, files.path("log"))
		}
		if err := m.startDeviceDaemon(files); err == nil {
			starts++
			if m.options.ExternalDaemon {
				m.log.Warn("the keeper's pod does not run, so the driver has started a keeper that ends with it")
			}
		} else if !isKind(err, block.Busy) {
			return v, err
		}
	}
}

// missedDaemon notes that no keeper runs, and returns for how long that has been so. After a pause between calls,
// one may have run meanwhile.
func (m *Machine) missedDaemon(now time.Time) time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	if now.Sub(m.lastMiss) > externalAbsence/2 {
		m.firstMiss = now
	}
	m.lastMiss = now
	return now.Sub(m.firstMiss)
}

func (m *Machine) foundDaemon() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.lastMiss = time.Time{}
}

// startDeviceDaemon starts the keeper. The error has kind Busy if a keeper is already running, even one
// that is just starting or exiting. The new keeper inherits its lock and its listening socket, so
// requests can be sent at once.
func (m *Machine) startDeviceDaemon(files attachFiles) error {
	lock, socket, err := claimDaemonSocket(files.dir)
	if err != nil {
		return err
	}
	defer lock.file.Close() // without unlocking it
	defer socket.Close()
	flags := os.O_CREATE | os.O_APPEND | os.O_WRONLY
	if st, err := os.Stat(files.path("log")); err == nil && st.Size() > deviceDaemonLogBytes {
		flags |= os.O_TRUNC
	}
	log, err := os.OpenFile(files.path("log"), flags, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	cmd := inBackground([]string{"csi", "keeper", files.dir}, log, socket, lock.file)
	cmd.Env = append(cmd.Env, notifyEnv+"=") // the keeper is not a systemd unit
	if err := cmd.Start(); err != nil {
		return err
	}
	m.Started(cmd.Process.Pid)
	return cmd.Process.Release()
}

// claimDaemonSocket takes the keeper's lock, and makes its socket. The error has kind Busy if a keeper runs.
func claimDaemonSocket(dir string) (*heldLock, *os.File, error) {
	files := deviceDaemonFiles(dir)
	if len(files.path("sock")) > address.MaxSocketPath {
		return nil, nil, block.Errorf(block.Invalid,
			"--run-dir %s is too long for the path of a socket: use a shorter one", dir)
	}
	if err := files.make(); err != nil {
		return nil, nil, err
	}
	lock, err := files.lock()
	if err != nil {
		return nil, nil, err
	}
	socket, err := listenAt(files.path("sock"))
	if err != nil {
		return nil, nil, errors.Join(err, lock.Close())
	}
	return lock, socket, nil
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

// Unattended returns the attachments of this machine that no process keeps connected, sorted by volume.
func (m *Machine) Unattended() ([]View, error) {
	m.reap()
	return list(m.options.RunDir, func(f attachFiles) bool {
		kept, _ := f.kept() // list reports the error
		return !kept
	})
}

// Find returns the attachment of a volume. The error has kind NotFound if there is none.
func (m *Machine) Find(volume string) (View, error) {
	if meta.CheckVolumeName(volume) != nil { // the name becomes part of a file path
		return View{}, block.Errorf(block.NotFound, "there is no volume %.80q", volume)
	}
	return attachFiles{m.options.RunDir, volume}.view()
}

// Detach disconnects the device of a volume, if there is one. The error has kind Busy if the device is in use.
func (m *Machine) Detach(volume string) error {
	if _, err := m.Find(volume); isKind(err, block.NotFound) {
		// The keeper may still be attaching it, for a caller that has given up.
		return attachFiles{m.options.RunDir, volume}.release(true)
	} else if err != nil {
		return err
	}
	_, _, err := Detach(m.options.RunDir, volume, false)
	m.reap()
	if isKind(err, block.NotFound) {
		return nil
	}
	return err
}
