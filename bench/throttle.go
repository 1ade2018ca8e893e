package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
)

const cgroupRoot = "/sys/fs/cgroup"

// throttledDisk is a file system on a loop device, whose speed a cgroup limits. Both belong to the benchmark
// alone. It needs root.
type throttledDisk struct {
	number  string // of the device, as MAJOR:MINOR
	cgroup  string
	unified bool           // cgroup v2
	undo    []func() error // in the order of the steps that they undo
}

// newThrottledDisk mounts an empty disk at dir. It is not limited yet. The caller must close it, after the
// processes that use it have ended.
func newThrottledDisk(ctx context.Context, dir string, bytes int64) (*throttledDisk, error) {
	d := &throttledDisk{}
	if err := d.create(ctx, dir, bytes); err != nil {
		return nil, errors.Join(fmt.Errorf("a throttled disk needs root, loop devices and a cgroup for I/O: %w", err),
			d.close())
	}
	return d, nil
}

func (d *throttledDisk) create(ctx context.Context, dir string, bytes int64) error {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	device, err := newLoopDevice(ctx, dir+".img", bytes)
	if err != nil {
		return err
	}
	d.undoWith(ctx, "losetup", "--detach", device)
	if _, err := runTool(ctx, "mkfs.ext4", "-q", "-m0", "-E", "lazy_itable_init=0", device); err != nil {
		return err
	}
	if _, err := runTool(ctx, "mount", device, dir); err != nil {
		return err
	}
	d.undoWith(ctx, "umount", dir)
	number, err := os.ReadFile(filepath.Join("/sys/block", filepath.Base(device), "dev"))
	if err != nil {
		return err
	}
	d.number = strings.TrimSpace(string(number))
	parent := filepath.Join(cgroupRoot, "blkio")
	if _, err := os.Stat(parent); err != nil {
		parent, d.unified = cgroupRoot, true
	}
	if d.cgroup, err = os.MkdirTemp(parent, "firn-bench-"); err != nil {
		return err
	}
	d.undo = append(d.undo, func() error { return os.Remove(d.cgroup) })
	return d.limit(0, 0)
}

func (d *throttledDisk) undoWith(ctx context.Context, program string, args ...string) {
	d.undo = append(d.undo, func() error {
		_, err := runTool(context.WithoutCancel(ctx), program, args...)
		return err
	})
}

// hold makes the limits apply to a process. Only one disk can hold a process.
func (d *throttledDisk) hold(r *running) error { return d.set("cgroup.procs", strconv.Itoa(r.PID())) }

// limit sets the writes and the written bytes a second, at any time. 0 means no limit.
func (d *throttledDisk) limit(writes, bytes int64) error {
	if d.unified {
		return d.set("io.max", strings.ReplaceAll(fmt.Sprintf("%s wiops=%d wbps=%d", d.number, writes, bytes),
			"=0", "=max"))
	}
	return errors.Join(d.set("blkio.throttle.write_iops_device", fmt.Sprintf("%s %d", d.number, writes)),
		d.set("blkio.throttle.write_bps_device", fmt.Sprintf("%s %d", d.number, bytes)))
}

func (d *throttledDisk) set(file, value string) error {
	return os.WriteFile(filepath.Join(d.cgroup, file), []byte(value), 0o600)
}

func (d *throttledDisk) close() (err error) {
	for i := len(d.undo) - 1; i >= 0; i-- {
		err = errors.Join(err, d.undo[i]())
	}
	d.undo = nil
	return err
}

// runTool runs a program, and returns what it printed.
func runTool(ctx context.Context, program string, args ...string) (string, error) {
	var complaint strings.Builder
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Stderr = &complaint
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s: %w: %s", program, err, &complaint)
	}
	return strings.TrimSpace(string(out)), nil
}
