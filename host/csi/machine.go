package csi

import (
	"cmp"
	"context"
	"errors"
	"io"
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

// blankBytes is how much of a device must read as zeros before a file system is made there. All file
// systems and partition tables begin within it. On a new encrypted device, only this range reads as zeros.
const blankBytes = attach.BlankBytes

// isBlank reports whether the beginning of a device has no data.
func isBlank(device string) (bool, error) {
	f, err := os.Open(device)
	if err != nil {
		return false, err
	}
	defer f.Close()
	head, err := io.ReadAll(io.LimitReader(f, blankBytes))
	return !slices.ContainsFunc(head, func(b byte) bool { return b != 0 }), err
}

// Mount implements host. It formats a device only if the device is blank. The check in mount-utils is not
// enough: blkid also finds nothing if it cannot read the device or does not recognize the content.
func (m *localHost) Mount(device, target, fileSystem string, options []string) error {
	found, err := m.mounts.GetDiskFormat(device)
	if err != nil {
		return block.Wrap(block.Internal, err, "look for a file system on %s with blkid", device)
	}
	if found == "" {
		if blank, err := isBlank(device); err != nil {
			return err
		} else if !blank {
			return block.Errorf(block.Busy,
				"%s has data, but no file system: use it as a raw block volume, or clear its first MiB if nobody needs the data",
				device)
		}
	} else if found == "crypto_LUKS" {
		return block.Errorf(block.Busy,
			"%s is encrypted: use a StorageClass with encrypted: \"true\" and the Secret of its origin", device)
	} else if found != fileSystem {
		return block.Errorf(block.Busy, "%s has %s, not %s: ask for that as the file system", device, found, fileSystem)
	}
	if err := os.MkdirAll(target, 0o750); err != nil {
		return err
	}
	if fileSystem == "xfs" {
		options = append(options, "nouuid") // a copy of the volume may be mounted, too
	}
	// A new volume has nothing to discard.
	fresh := map[string][]string{"ext3": {"-E", "nodiscard"}, "ext4": {"-E", "nodiscard"}, "xfs": {"-K"}}
	if fileSystem == "xfs" && found == "" { // the next node may have an older kernel
		pinned, err := nfs.XFSOptions(context.Background(), device)
		if err != nil {
			return err
		}
		fresh["xfs"] = append(fresh["xfs"], pinned...)
	}
	err = m.mounts.FormatAndMountSensitiveWithFormatOptions(device, target, fileSystem, options, nil, fresh[fileSystem])
	if err == nil && found != "" && !slices.Contains(options, "ro") {
		// A clone may be larger than its snapshot. If the mount stayed, a repeated call would take it for done.
		if err = m.Grow(device, target); err != nil {
			err = errors.Join(err, m.Unmount(target))
		}
	}
	return err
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
	_, err := mount.NewResizeFs(exec.New()).Resize(device, mountedAt)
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
