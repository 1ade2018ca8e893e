package nfs

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
	"firn.io/firn/internal/units"
)

const (
	// label is the XFS label of every file system that Firn creates. A server refuses to mount a volume without
	// it.
	label = "firn-fs"
	// leastBytes is the smallest size that mkfs.xfs accepts.
	leastBytes = 300 << 20
	// DefaultSchedule is the default snapshot schedule of a new file system.
	DefaultSchedule = "hourly:24,daily:7"
)

// CreateOptions say how a file system is made.
type CreateOptions struct {
	// Schedule is the volume's schedule of snapshots.
	Schedule string
	// Filling writes the empty file system to the volume. Create sets its Settle.
	Filling image.Filling
}

// Check returns an error if the options, or the name of the new file system, cannot be used.
func (o *CreateOptions) Check(name string) error {
	if err := CheckName(name); err != nil {
		return err
	}
	if err := o.Filling.Check(name + volumeEnd); err != nil {
		return err
	}
	_, err := meta.ParseSchedule(o.Schedule)
	return err
}

// Create makes a file system on a new volume. req describes the volume, and has the name of the file system.
func Create(ctx context.Context, r image.Remote, req *api.CreateVolumeRequest, o CreateOptions) (*image.Result, error) {
	if err := o.Check(req.Name); err != nil {
		return nil, err
	}
	if req.SizeBytes < leastBytes {
		return nil, block.Errorf(block.Invalid,
			"a file system needs at least %s; it takes only the space that it uses", units.FormatSize(leastBytes))
	}
	var empty image.Source
	if err := r.Reporter.Waiting(ctx, "running mkfs.xfs", func(ctx context.Context) (err error) {
		empty, err = format(ctx, req.SizeBytes)
		return err
	}); err != nil {
		return nil, err
	}
	defer empty.Close()
	o.Filling.Settle = func(ctx context.Context, v *api.Volume) error {
		return r.Client.ByID(ctx, v, func(volume string) error {
			_, err := progress.Call(ctx, r.Reporter, "scheduling snapshots", r.Client.Snapshots.SetSchedule,
				&api.SetScheduleRequest{Volume: volume, Schedule: o.Schedule})
			return err
		})
	}
	req.Name += volumeEnd
	return o.Filling.Run(ctx, r, empty, req)
}

// format returns the image of an empty file system, in a sparse file without a name. mkfs.xfs never
// sees a volume, so it cannot destroy one.
func format(ctx context.Context, bytes int64) (image.Source, error) {
	mkfs, err := findProgram("mkfs.xfs")
	if err != nil {
		return nil, err
	}
	f, err := os.CreateTemp("", "firn-fs-")
	if err != nil {
		return nil, err
	}
	defer os.Remove(f.Name())
	if err := f.Truncate(bytes); err != nil {
		return nil, errors.Join(block.Wrap(block.Invalid, err,
			"%s cannot hold a sparse file of %s; set TMPDIR to a folder on XFS or tmpfs", os.TempDir(),
			units.FormatSize(bytes)), f.Close())
	}
	options, err := XFSOptions(ctx, f.Name())
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	// Sectors of 4 KiB work with both logical block sizes of volumes. They also keep XFS from writing partial
	// blocks to its log, which would be extra work for the gateway.
	options = append(options, "-q", "-K", "-L", label, "-s", "size=4096", f.Name())
	out, err := exec.CommandContext(ctx, mkfs, options...).CombinedOutput()
	if err != nil {
		return nil, errors.Join(fmt.Errorf("mkfs.xfs failed in %s: %s", os.TempDir(), said(out, err)), f.Close())
	}
	var head [512]byte
	if _, err = f.ReadAt(head[:], 0); err == nil {
		err = checkFeatures(head)
	}
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return image.OpenRaw(f)
}
