package csi

import (
	"cmp"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"golang.org/x/sys/unix"
	"k8s.io/mount-utils"
	"k8s.io/utils/exec"

	"firn.io/firn/host/attach"
	"firn.io/firn/host/nfs"
	"firn.io/firn/host/remote"
	"firn.io/firn/internal/block"
)

// localHost is the host that this process runs on.
type localHost struct {
	*attach.Machine
	mounts *mount.SafeFormatAndMount
	// api is the admin API, which is asked for the servers of shared file systems.
	api remote.Cluster
}

func newMachine(m *attach.Machine, api remote.Cluster) *localHost {
	return &localHost{Machine: m, api: api, mounts: mount.NewSafeFormatAndMount(mount.NewWithoutSystemd(""),
		exec.New())}
}

// Idle implements host.
func (m *localHost) Idle() bool {
	devices, noDevices := attach.List(m.RunDir())
	shared, noMounts := nfs.Mounts()
	return len(devices)+len(shared) == 0 && cmp.Or(noDevices, noMounts) == nil
}

// Mount implements host.
func (m *localHost) Mount(device, target, fileSystem string, options []string) error {
	readOnly := slices.Contains(options, "ro")
	made, err := m.ensureFileSystem(device, fileSystem, readOnly)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(target, 0o750); err != nil {
		return err
	}
	if fileSystem == "xfs" {
		options = append(options, "nouuid") // a copy of the volume may be mounted, too
	}
	if !made && !readOnly && fileSystem != "xfs" {
		if err := m.repair(device); err != nil {
			return err
		}
	}
	// FormatAndMount of mount-utils would format a device that blkid fails to read.
	err = m.mounts.Mount(device, target, fileSystem, options)
	if err == nil && !made && !readOnly {
		// A clone may be larger than its snapshot. If the mount stayed, a repeated call would take it for done.
		if err = m.Grow(device, target); err != nil {
			err = errors.Join(err, m.Unmount(target))
		}
	}
	return err
}

// repair runs fsck. Only errors that it has found and left are a reason not to mount.
func (m *localHost) repair(device string) error {
	const uncorrected = 4 // fsck(8)
	out, err := m.mounts.Exec.Command("fsck", "-a", device).CombinedOutput()
	if exit, ok := errors.AsType[exec.ExitError](err); ok && exit.ExitStatus() == uncorrected {
		return block.Errorf(block.Internal,
			"the file system on %s is damaged: take a snapshot, attach the volume and run fsck by hand: %s",
			device, out)
	}
	return nil
}

// Bind implements host.
func (m *localHost) Bind(source, target string, readOnly bool) error {
	if err := os.MkdirAll(filepath.Dir(target), 0o750); err != nil {
		return err
	}
	st, err := os.Stat(source)
	if err != nil {
		return err
	}
	if st.IsDir() {
		err = os.Mkdir(target, 0o750)
	} else {
		var f *os.File
		if f, err = os.OpenFile(target, os.O_CREATE|os.O_EXCL, 0o640); err == nil {
			err = f.Close()
		}
	}
	if err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	options := []string{"bind"}
	if readOnly {
		options = append(options, "ro")
	}
	return m.mounts.Mount(source, target, "", options)
}

// Unmount implements host.
func (m *localHost) Unmount(target string) error {
	if source, _, err := m.Mounted(target); source == "" || err != nil {
		return err
	}
	return m.mounts.Unmount(target)
}

// Mounted implements host. It does not touch the file system, which fails if its device was cut off.
func (m *localHost) Mounted(target string) (source string, readOnly bool, err error) {
	dir, err := filepath.EvalSymlinks(filepath.Dir(target))
	if errors.Is(err, fs.ErrNotExist) {
		return "", false, nil
	}
	if err != nil {
		return "", false, err
	}
	all, err := m.mounts.List()
	for _, at := range slices.Backward(all) {
		if at.Path == filepath.Join(dir, filepath.Base(target)) {
			return at.Device, slices.Contains(at.Opts, "ro"), nil
		}
	}
	return "", false, err
}

// Slots implements host.
func (m *localHost) Slots(source string) ([]string, error) {
	all, err := m.mounts.GetMountRefs(source)
	return slices.DeleteFunc(all, func(at string) bool { return at == source }), err
}

// Grow implements host.
func (m *localHost) Grow(device, mountedAt string) error {
	_, err := mount.NewResizeFs(m.mounts.Exec).Resize(device, mountedAt)
	return err
}

// Usage implements host.
func (m *localHost) Usage(mountedAt string) ([]*csi.VolumeUsage, error) {
	var st unix.Statfs_t
	if err := unix.Statfs(mountedAt, &st); err != nil {
		return nil, err
	}
	size := cmp.Or(st.Frsize, st.Bsize)
	return []*csi.VolumeUsage{
		{Unit: csi.VolumeUsage_BYTES, Total: int64(st.Blocks) * size, Available: int64(st.Bavail) * size,
			Used: int64(st.Blocks-st.Bfree) * size},
		{Unit: csi.VolumeUsage_INODES, Total: int64(st.Files), Available: int64(st.Ffree),
			Used: int64(st.Files - st.Ffree)},
	}, nil
}
