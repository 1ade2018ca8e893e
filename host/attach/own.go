package attach

import (
	"log/slog"
	"os"
	"time"

	"firn.io/firn/nbd/attach"
)

// Config returns the configuration for a new device that the calling command runs in its own process instead of in
// the keeper. It is for commands that must react to each change of the device. `firn attach ls` does not list such
// a device.
func (m *Machine) Config(volume string) (attach.Config, error) {
	a, err := m.attachment(volume)
	if err != nil {
		return attach.Config{}, err
	}
	a.options.certificates.LogTo(m.log)
	a.cfg.Log, a.cfg.Machine, a.cfg.Incarnation = m.log, machine(), uint64(time.Now().UnixNano())
	a.cfg.Host, err = os.Hostname()
	return a.cfg, err
}

// RunDir returns the folder with the state of this machine's attachments.
func (m *Machine) RunDir() string { return m.options.RunDir }

// Armor protects a process that the kernel's writeback depends on. It re-executes the program, so call it
// before anything is started.
func Armor(log *slog.Logger) { armor(log) }
