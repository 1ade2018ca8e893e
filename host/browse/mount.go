package browse

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/moby/sys/mountinfo"
	"golang.org/x/sys/unix"

	"firn.io/firn/host/backup"
	"firn.io/firn/host/image"
	"firn.io/firn/host/overlay"
	"firn.io/firn/internal/block"
	"firn.io/firn/nbd"
	store "firn.io/firn/tier/backup"
)

const (
	mountFlags   = unix.MS_NOSUID | unix.MS_NODEV | unix.MS_NOEXEC
	mountOptions = "ro,nosuid,nodev,noexec"
	repairHint   = "--raw gives it as a file that fsck may repair, and --at takes an older backup"
)

// MountOptions say which backup is mounted, and where.
type MountOptions struct {
	backup.Choice
	Dir string
	// Raw shows each part as a file, and mounts no file system.
	Raw bool
	// Foreground serves the mount in this process. Otherwise a new one does, and logs to a file in RunDir.
	Foreground bool
	RunDir     string
}

// Mounted describes a mounted backup.
type Mounted struct {
	Path  string `json:"path"`
	Parts []Part `json:"parts"`
	// PID is the process that serves it.
	PID int `json:"pid"`
}

// mounter mounts the parts of one backup:
//
//	file system ── loop device ── FUSE ── overlay ── reader ── store
//	(kernel)                              (this process)
//
// Each layer in the kernel goes with its last user. So unmounting the folder frees all, even if this process is dead.
type mounter struct {
	MountOptions
	backup  *backupDisk
	overlay *overlay.Disk
	files   imageFiles
	// source is that of the mount on Dir, once there is one.
	source string
}

// serveMount mounts a backup, calls ready, and serves it until it is unmounted. When ctx ends, it unmounts it.
func serveMount(ctx context.Context, r image.Remote, o MountOptions,
	ready func(*store.Manifest, Mounted) error) (err error) {
	if err := checkMachine(); err != nil {
		return err
	}
	m := &mounter{MountOptions: o}
	if m.backup, err = openDisk(ctx, r, o.Choice); err != nil {
		return err
	}
	defer m.backup.reader.Close()
	if m.Dir, err = emptyFolder(o.Dir); err != nil {
		return err
	}
	reading, stop := context.WithCancel(ctx)
	defer stop()
	m.overlay, err = overlay.New(m.backup.reader.Size(), func(p []byte, off int64) error {
		return m.backup.ReadContext(reading, p, off)
	})
	if err != nil {
		return fmt.Errorf("mounting a backup needs a temporary file; set TMPDIR to a folder with room: %w", err)
	}
	defer m.overlay.Close()
	var watcher sync.WaitGroup
	defer func() { stop(); m.files.close(); watcher.Wait() }()

	var parts []Part
	err = r.Waiting(ctx, "mounting "+m.backup.manifest.Name, func(context.Context) (err error) {
		parts, err = m.mountAll()
		return err
	})
	if ctx.Err() != nil {
		err = block.Errorf(block.Canceled, "interrupted")
	}
	if err == nil {
		err = ready(m.backup.manifest, Mounted{m.Dir, parts, os.Getpid()})
	}
	if err == nil {
		watcher.Go(func() { m.files.serving.Wait(); stop() })
		if <-reading.Done(); ctx.Err() == nil {
			return nil
		}
	}
	return errors.Join(err, m.unmount())
}

func checkMachine() error {
	if os.Geteuid() != 0 {
		return block.Errorf(block.Denied,
			"only root can mount a backup: use `sudo -E`, which keeps the store's keys, or `firn backup serve`")
	}
	for _, tool := range tools {
		if _, err := exec.LookPath(tool); err != nil {
			return block.Errorf(block.Unsupported, "mounting a backup needs the program %s: install util-linux", tool)
		}
	}
	return nil
}

// emptyFolder makes dir if need be, and returns its real path. A mount must hide nothing, least of all its own store.
func emptyFolder(dir string) (string, error) {
	if mounted, _ := mountinfo.Mounted(dir); mounted { // it fails if there is no such folder
		return "", block.Errorf(block.Busy, "something is mounted on %s: choose another folder, or run `umount -R %[1]s`",
			dir)
	}
	made := os.MkdirAll(dir, 0o755)
	names, err := os.ReadDir(dir)
	if err := cmp.Or(made, err); err != nil {
		return "", block.Wrap(block.Invalid, err, "a backup is mounted on an empty folder")
	}
	if len(names) > 0 {
		return "", block.Errorf(block.Exists, "%s is not empty: choose an empty or a new folder", dir)
	}
	if dir, err = filepath.Abs(dir); err != nil {
		return "", err
	}
	return filepath.EvalSymlinks(dir)
}

func (m *mounter) section(p *Part) section { return section{m, p.OffsetBytes, p.SizeBytes} }

func (m *mounter) ReadAt(p []byte, off int64) (int, error) { return m.overlay.ReadAt(p, off) }

// WriteAt reports why the overlay has failed, which would otherwise look like a damaged file system.
func (m *mounter) WriteAt(p []byte, off int64) (int, error) {
	n, err := m.overlay.WriteAt(p, off)
	if err != nil && !errors.Is(err, nbd.EIO) {
		err = m.backup.failed(context.Background(), off, block.Wrap(block.NoSpace, err,
			"a change cannot be kept; set TMPDIR to a folder with room, or restore the volume"))
	}
	return n, err
}

// withFile calls use with a file that holds a part. Afterwards the file lasts only as long as it is open.
func (m *mounter) withFile(p *Part, use func(file string) error) error {
	dir, err := os.MkdirTemp("", "firn-backup-")
	if err != nil {
		return err
	}
	defer os.Remove(dir)
	file := filepath.Join(dir, p.name())
	defer os.Remove(file)
	if err := m.files.add(file, m.section(p)); err != nil {
		return err
	}
	return errors.Join(use(file), unix.Unmount(file, unix.MNT_DETACH))
}

// blame returns the store's error if a read has failed, and otherwise err.
func (m *mounter) blame(err error) error {
	if failure := m.backup.failure.Load(); failure != nil {
		return *failure
	}
	return err
}

// mountAll mounts a file system that fills the disk on Dir. Other disks get a folder or a file for each part there.
func (m *mounter) mountAll() (parts []Part, err error) {
	whole := &Part{SizeBytes: m.backup.reader.Size()}
	err = m.withFile(whole, func(file string) error {
		parts = findParts(file, whole.SizeBytes)
		return nil
	})
	if err != nil {
		return nil, err
	}
	if !m.Raw && !slices.ContainsFunc(parts, func(p Part) bool { return p.Type != "" }) {
		return nil, m.blame(block.Errorf(block.Corrupt,
			"the backup of %s has no file system, or one that is damaged: %s", m.backup.manifest.Name, repairHint))
	}
	if p := &parts[0]; p.Number == 0 && m.mountable(p) {
		m.source, err = m.mountPart(p, m.Dir)
		return parts, err
	}
	m.source = fmt.Sprint("firn-backup-", os.Getpid())
	if err := unix.Mount(m.source, m.Dir, "tmpfs", mountFlags, "mode=755,size=1m"); err != nil {
		return nil, fmt.Errorf("mount on %s: %w", m.Dir, err)
	}
	var failure error
	for i := range parts {
		p := &parts[i]
		path := filepath.Join(m.Dir, p.name())
		p.Path = path + ".img"
		if p.Note = nextStep(p); m.mountable(p) {
			if _, err = m.mountPart(p, path); err == nil {
				continue
			}
			_ = os.Remove(path) // an empty folder would only mislead
			p.Note, failure = err.Error(), cmp.Or(failure, fmt.Errorf("partition %d: %w", p.Number, err))
		}
		if err := m.files.add(p.Path, m.section(p)); err != nil {
			return nil, err
		}
	}
	if failure != nil && !slices.ContainsFunc(parts, func(p Part) bool { return p.Mounted || nextStep(&p) != "" }) {
		return nil, failure
	}
	// A file that somebody copied there by mistake would vanish.
	return parts, unix.Mount("", m.Dir, "", unix.MS_REMOUNT|unix.MS_RDONLY|mountFlags, "")
}

func (m *mounter) mountable(p *Part) bool { return !m.Raw && fileSystems[p.Type].driver != "" }

// mountPart mounts a file system, and returns its loop device.
func (m *mounter) mountPart(p *Part, dir string) (device string, err error) {
	m.backup.failure.Store(nil)
	if err = os.MkdirAll(dir, 0o755); err == nil && p.Type == "btrfs" {
		err = renameBtrfs(m.section(p))
	}
	if err == nil {
		err = m.withFile(p, func(file string) (err error) {
			if device, err = run("losetup", "--find", "--show", file); err != nil {
				return block.Wrap(block.Unsupported, err, "mounting a backup needs a loop device; try `modprobe loop`")
			}
			err = mountDevice(p, device, dir)
			_, left := run("losetup", "--detach", device) // while it is mounted, the kernel puts that off
			return errors.Join(err, left)
		})
	}
	if err != nil {
		return device, m.blame(err)
	}
	p.Path, p.Mounted = dir, true
	return device, nil
}

// mountDevice mounts read-only. The device is writable, so the kernel still replays the journal.
func mountDevice(p *Part, device, dir string) error {
	fs := fileSystems[p.Type]
	mounts := func(more string) bool {
		options := strings.TrimRight(mountOptions+","+fs.options+","+more, ",")
		_, err := run("mount", "-i", "-t", fs.driver, "-o", options, device, dir)
		return err == nil // its messages are guesses; the kernel logs the cause
	}
	// An external journal might be that of the original, on this machine.
	if !p.externalJournal && mounts("") {
		return nil
	}
	if fs.noReplay != "" && mounts(fs.noReplay) {
		p.Note = "its journal could not be replayed, so files that were changed last may be missing or wrong"
		return nil
	}
	if known, err := os.ReadFile("/proc/filesystems"); err == nil &&
		!slices.Contains(strings.Fields(string(known)), fs.driver) {
		return block.Errorf(block.Unsupported,
			"this kernel has no driver for %s: install the module %s, or take it as a file with --raw",
			p.Type, fs.driver)
	}
	return block.Errorf(block.Corrupt, "the %s in this backup is damaged, or too new for this kernel (see dmesg): %s",
		p.Type, repairHint)
}

// unmount detaches Dir with all below it, unless another mount has taken its place.
func (m *mounter) unmount() error {
	there, err := mountinfo.GetMounts(func(i *mountinfo.Info) (skip, stop bool) { return i.Mountpoint != m.Dir, false })
	if n := len(there); n > 0 && m.source != "" && there[n-1].Source == m.source {
		_, err = run("umount", "-l", m.Dir)
	}
	return err
}
