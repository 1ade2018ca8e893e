// Package device finds and claims the raw devices of a node, and has the commands that work on one without a
// node. It sees to it that no device is taken by mistake (L11).
package device

import (
	"cmp"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
	"firn.io/firn/internal/vfs"
	"firn.io/firn/internal/vfs/rawfs"
	"firn.io/firn/nbd/attach"
)

// MinBytes is the smallest device that has room for the smallest log, and its index.
const MinBytes = 640 << 20

// Is reports whether name stands for a device. A missing name in /dev does, since a folder there would be in memory.
func Is(name string) bool {
	if info, err := os.Stat(filepath.Clean(name)); err == nil {
		return info.Mode()&os.ModeDevice != 0
	}
	return inDev(name)
}

func inDev(name string) bool {
	name, _ = filepath.Abs(name)
	return strings.HasPrefix(name, "/dev/") && !strings.HasPrefix(name, "/dev/shm/")
}

// Set is the devices of one node. The zero value has none.
type Set struct {
	notes   notes
	mounts  []vfs.Mount
	claimed []claimedDevice
}

type claimedDevice struct {
	keeper *keeper
	dev    *vfs.OSDevice
	fs     *rawfs.FS
}

// Open claims those of a node's disks that are devices, and writes nothing to them. notesDir is a folder of this
// node alone. A device that cannot be used is no error here; its files fail with the reason. The error has kind
// Busy if somebody uses a device that the node could use otherwise.
func Open(disks []string, notesDir string, log *slog.Logger) (Set, error) {
	s := Set{notes: notes(notesDir)}
	for _, t := range s.notes.resolve(disks) {
		m := vfs.Mount{Dir: t.name, Err: t.err}
		if t.path != t.name {
			m.Moved = t.path
		}
		if m.Err == nil {
			m.Err = s.mount(&m, t, log)
		}
		if errors.Is(m.Err, block.Busy) {
			s.Close()
			return Set{}, m.Err
		}
		if m.Err == nil && m.Moved != "" {
			log.Warn("a device has changed its name, and is used under the new one; names in /dev/disk/by-id stay",
				"folder", t.name, "device", t.path)
		}
		s.mounts = append(s.mounts, m)
	}
	return s, nil
}

func (s *Set) mount(m *vfs.Mount, t target, log *slog.Logger) error {
	dev, err := claim(t.path)
	if errors.Is(err, block.Busy) && t.content.Foreign != "" { // waiting does not help
		return block.Errorf(block.Denied, "%v; it holds %s, and was not changed", err, t.content.Foreign)
	} else if err != nil {
		return err
	}
	newID := block.NewUUID()
	fs, err := rawfs.Open(dev, t.name, newID)
	if err == nil && fs.Status().ID != cmp.Or(t.content.ID, newID) {
		err = block.Errorf(block.Busy, "%s changed while it was opened: try again", t.path)
	}
	if err == nil {
		err = checkSize(t.path, t.content.Size)
	}
	if err == nil {
		err = s.notes.prepare()
	}
	if err != nil {
		dev.Close()
		return err
	}
	m.FS, m.Notes = fs, s.notes.marks(fs.Status().ID)
	s.claimed = append(s.claimed, claimedDevice{keep(s.notes, t.name, dev, fs, log), dev, fs})
	return nil
}

func checkSize(name string, size int64) error {
	if size < MinBytes {
		return block.Errorf(block.Invalid, "%s has %s, and a device needs at least %s", name, units.FormatSize(size),
			units.FormatSize(MinBytes))
	}
	return nil
}

// claim opens a device for this process alone. It also looks for writers that make no claim, such as QEMU.
func claim(name string) (*vfs.OSDevice, error) {
	if Is(name) {
		if why, _ := attach.PathInUse(name); why != "" { // if that fails, so does the open below
			return nil, block.Errorf(block.Busy, "%s is %s", name, useOf(why))
		}
	}
	return open(name, 0)
}

// useOf adds the likeliest holder of a device to what attach.PathInUse says.
func useOf(why string) string { return strings.Replace(why, "in use (", "in use (a node, RAID, ", 1) }

func open(name string, f vfs.Flags) (*vfs.OSDevice, error) {
	dev, err := vfs.OpenDevice(name, f)
	if errors.Is(err, os.ErrPermission) {
		err = block.Errorf(block.Denied, "this user may not open %s: run as root, or see `firn disk grant --help`",
			textfmt.Quote(name))
	}
	return dev, err
}

// FS returns the machine's file system, with each device as a folder at its name.
func (s Set) FS() vfs.FS { return s.On(vfs.NewOS()) }

// On is like FS, on top of base. The devices follow base.NoFUA.
func (s Set) On(base *vfs.OS) vfs.FS {
	if base.NoFUA {
		for _, c := range s.claimed {
			c.dev.DisableFUA()
		}
	}
	return vfs.WithMounts(base, s.mounts)
}

// Has reports whether a disk is a device.
func (s Set) Has(name string) bool {
	return slices.ContainsFunc(s.mounts, func(m vfs.Mount) bool { return m.Dir == filepath.Clean(name) })
}

// Notes returns the folder of the notes.
func (s Set) Notes() string { return string(s.notes) }

// Remember notes which device each name stands for, if the node has accepted it.
func (s Set) Remember() {
	for _, c := range s.claimed {
		c.keeper.remember()
	}
}

// Close releases the devices.
func (s Set) Close() (err error) {
	for _, c := range s.claimed {
		c.keeper.stop()
		err = errors.Join(err, c.fs.Close())
	}
	return err
}
