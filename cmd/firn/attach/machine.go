package attach

import (
	"context"
	"io"
	"log/slog"
	"slices"
	"sync"
	"syscall"

	"github.com/spf13/cobra"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/block"
)

// Machine attaches volumes to this machine for another command, exclusively. Each device has a process
// of its own, as with `firn attach`, and outlives the command.
type Machine struct {
	console *console.Console
	log     *slog.Logger
	flags   attachFlags

	mu sync.Mutex
	// started holds the ids of the child processes that have not been reaped yet.
	started []int
}

// NewMachine returns a Machine. Add its flags to a command before that runs.
func NewMachine(c *console.Console) *Machine {
	return &Machine{console: c, flags: attachFlags{connections: 1, exclusive: true, logLevel: "info"}}
}

// Flags adds the flags to cmd.
func (m *Machine) Flags(cmd *cobra.Command) {
	f := cmd.Flags()
	f.StringSliceVar(&m.flags.gateways, "gateway", []string{console.DefaultNBD},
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

// Attach attaches a volume, given by its name or UUID. If it is attached, Attach makes sure that a
// process keeps it connected. With a key, the volume is encrypted as with --encrypt.
func (m *Machine) Attach(ctx context.Context, volume string, key []byte) (View, error) {
	a, err := m.attachment(volume)
	if err != nil {
		return View{}, err
	}
	a.flags.key.encrypt = key != nil
	return a.background(ctx, key, m.Started)
}

// Started notes a child process. A later call of the Machine collects its exit status.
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

// Find returns the attachment of a volume. Kind NotFound if there is none.
func (m *Machine) Find(volume string) (View, error) {
	if meta.CheckVolumeName(volume) != nil { // it would be part of a path
		return View{}, block.Errorf(block.NotFound, "there is no volume %.80q", volume)
	}
	return attachFiles{m.flags.runDir, volume}.view()
}

// Detach disconnects the device of a volume, if there is one. Kind Busy if it is in use.
func (m *Machine) Detach(volume string) error {
	if _, err := m.Find(volume); isKind(err, block.NotFound) {
		return nil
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
