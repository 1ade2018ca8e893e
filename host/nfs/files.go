// Package nfs creates, serves and mounts file systems that many hosts share (docs/reference/files.md). The kernel's
// XFS and NFS do the work. This package decides which machine serves, keeps a replaced server from answering, and
// leads each client to the current one. Its child processes are the running program again, which must have the
// commands `fs mount` and `fs sweep`.
//
//	NFS client ── relay ── TLS ── front ── nfsd ── XFS ── nbd ── gateway
//	(kernel)                               (kernel)
package nfs

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
)

// volumeEnd is the suffix that turns a file system's name into the name of its volume.
const volumeEnd = meta.FilesEnd

// CheckName returns an error if name cannot be that of a file system.
func CheckName(name string) error {
	if short, ok := cutVolume(name); ok {
		return block.Errorf(block.Invalid, "%.80s is the name of a volume; its file system is called %.80s",
			name, short)
	}
	if most := meta.MaxVolumeName - len(volumeEnd); len(name) > most {
		return block.Errorf(block.Invalid, "the name of a file system has at most %d characters", most)
	}
	return meta.CheckVolumeName(name)
}

// cutVolume strips volumeEnd from a volume's name, which yields the file system's name. ok is false if the name
// does not consist of a file system's name and that suffix.
func cutVolume(volume string) (name string, ok bool) {
	at := len(volume) - len(volumeEnd)
	if at < 1 || !strings.EqualFold(volume[at:], volumeEnd) {
		return "", false
	}
	return volume[:at], true
}

// NameOf returns the name of the file system on a volume that List, Create or Grow has returned.
func NameOf(v *api.Volume) string {
	name, _ := cutVolume(v.Name)
	return name
}

// noSuch replaces a NotFound error for a volume with one that names the file system. Other errors are returned
// unchanged.
func noSuch(name string, err error) error {
	if err == nil || block.KindOf(err) != block.NotFound {
		return err
	}
	return block.Errorf(block.NotFound,
		"there is no file system %s (no volume %s): `firn fs ls` lists them, and `firn fs create` makes one",
		name, name+volumeEnd)
}

// List returns the volumes of all file systems.
func List(ctx context.Context, c *client.Client) (all []*api.Volume, err error) {
	answer, err := c.Admin.ListVolumes(ctx, &api.ListVolumesRequest{})
	for _, v := range answer.GetVolumes() {
		if name, ok := cutVolume(v.Name); ok && CheckName(name) == nil {
			all = append(all, v)
		}
	}
	return all, err
}

// Grow grows the volume of a file system, and returns it. The server follows within seconds.
func Grow(ctx context.Context, c *client.Client, name string, bytes int64) (*api.Volume, error) {
	v, err := c.Admin.ShowVolume(ctx, &api.ShowVolumeRequest{Name: name + volumeEnd})
	if err == nil && bytes > v.SizeBytes {
		v, err = c.Admin.ResizeVolume(ctx, &api.ResizeVolumeRequest{Name: v.Name, SizeBytes: bytes})
	}
	if err != nil {
		return nil, noSuch(name, err)
	}
	if bytes < v.SizeBytes {
		return nil, block.Errorf(block.Invalid,
			"%s has %s, and a file system cannot shrink: create a smaller one, and copy the files",
			name, units.FormatSize(v.SizeBytes))
	}
	return v, nil
}

// Remove passes the name of a file system's volume to remove, and words its error for the file system.
func Remove(name string, remove func(volume string) error) error {
	if err := CheckName(name); err != nil {
		return err
	}
	err := remove(name + volumeEnd)
	if errors.Is(err, block.Busy) {
		return block.Errorf(block.Busy, "%v. If %s is served, unmount it everywhere and stop `firn fs serve` first",
			err, name)
	}
	return noSuch(name, err)
}

// needRoot returns an error unless this process may mount.
func needRoot(command string) error {
	if os.Geteuid() != 0 {
		return block.Errorf(block.Denied, "`firn fs %s` needs root: run it with sudo", command)
	}
	return nil
}

// needModule makes sure that the kernel supports the file system type in kind. It loads the module if necessary.
func needModule(module, kind string) error {
	has := func() bool {
		text, _ := os.ReadFile("/proc/filesystems") // if that fails, so does modprobe
		return slices.Contains(strings.Fields(string(text)), kind)
	}
	if has() {
		return nil
	}
	if out, err := exec.Command("modprobe", module).CombinedOutput(); err != nil && !has() {
		return block.Errorf(block.Unsupported,
			"this kernel has no module %s loaded, and `modprobe %s` failed (%s): install the package with the rest of this kernel's modules, or use another kernel",
			module, module, said(out, err))
	}
	return nil
}

// findProgram returns the path of a program of xfsprogs. The PATH of most users lacks its folder.
func findProgram(name string) (string, error) {
	for _, try := range []string{name, "/usr/sbin/" + name, "/sbin/" + name} {
		if path, err := exec.LookPath(try); err == nil {
			return path, nil
		}
	}
	return "", block.Errorf(block.Unsupported, "%s is not installed: install the package xfsprogs", name)
}

// said returns the first line of a failed program's output, or the text of err if there is no output.
func said(out []byte, err error) string {
	if line, _, _ := strings.Cut(strings.TrimSpace(string(out)), "\n"); line != "" {
		return line
	}
	return err.Error()
}

// pause waits for d or until ctx ends. It returns false if ctx has ended.
func pause(ctx context.Context, d time.Duration) bool {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-ctx.Done():
	case <-timer.C:
	}
	return ctx.Err() == nil
}
