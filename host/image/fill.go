package image

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
	"firn.io/firn/internal/units"
	"firn.io/firn/nbd/wire"
)

// Filling makes new volumes from a Source. A volume gets its final name once all of its data are durable.
type Filling struct {
	// What names the operation in messages, and is the kind of its job: import or restore.
	What string
	// From names the source in the list of jobs. It must hold no secret.
	From   string
	Resume bool
	// Template makes the volume a template.
	Template bool
	// Settle, if set, applies the settings that would have interfered with writing the data. It runs before the
	// volume gets its name, and again if the work is resumed after that.
	Settle func(context.Context, *api.Volume) error
	// Original is the UUID of the volume that the source was made from, if any. Resume never goes on with it.
	Original string
	Reach
}

// Result is a volume that has been filled.
type Result struct {
	Volume *api.Volume
	// Written is how many bytes were written.
	Written int64
	// Single reports that the volume has one replica, although there are several nodes and nobody asked for that.
	Single bool
}

// Check returns an error if the options, or the name of the new volume, cannot be used.
func (f *Filling) Check(name string) error {
	if err := meta.CheckVolumeName(name); err != nil {
		return err
	}
	_, err := f.config()
	return err
}

// Run makes the volume that req describes, and fills it.
func (f *Filling) Run(ctx context.Context, r Remote, from Source, req *api.CreateVolumeRequest) (*Result, error) {
	name := req.Name
	asPart(req)
	v, single, err := f.prepare(ctx, r, name, req)
	if err != nil {
		return nil, err
	}
	made := &Result{Single: single}
	job := &api.Job{Kind: f.What, Volume: name, VolumeId: v.Id, Target: f.From}
	err = r.Track(ctx, job, func(ctx context.Context, r Remote) (err error) {
		made.Volume, made.Written, err = f.complete(ctx, r, from, v, name, req.Origin)
		return err
	})
	if err != nil {
		return nil, err
	}
	return made, nil
}

// complete gives v its data, its settings and then its name.
func (f *Filling) complete(ctx context.Context, r Remote, from Source, v *api.Volume, name string,
	origin *api.Origin) (_ *api.Volume, written int64, err error) {
	part := PartName(name)
	named := strings.EqualFold(v.Name, name) // it may be any volume, until its data have been compared
	if !named {
		if err := inheritAccess(ctx, r, v, origin); err != nil {
			return nil, 0, f.unfinished(ctx, r, err, part)
		}
	}
	if v.SizeBytes != from.Size() {
		r.Warnf("the image has %d bytes; the volume gets %d, a multiple of its block size, and the rest reads as zeros",
			from.Size(), v.SizeBytes)
	}
	c := imageCopy{from: from, size: v.SizeBytes, resumed: f.Resume, progress: r.Meter(name)}
	if f.Resume && !v.Unfinished && !named && !v.ReadOnly {
		c.unproven = &resumeProof{}
	}
	err = f.fill(ctx, r, &c, v.Id, named || v.ReadOnly)
	r.Progress("")
	switch {
	case errors.Is(err, errForeign):
		return nil, 0, block.Errorf(block.Exists,
			"volume %s is not marked as unfinished and has other data, so it stays as it is: rename it (`firn volume rename %[1]s NAME`), and leave --resume out",
			part)
	case errors.Is(err, errDiffers) && named:
		return nil, 0, f.errTaken(name, ", with other data")
	case errors.Is(err, errDiffers):
		return nil, 0, block.Errorf(block.Invalid,
			"volume %s is read-only and has other data: it is from another %s; remove it (`firn volume rm %s`), and leave --resume out",
			part, f.What, part)
	case err != nil && named:
		return nil, 0, err
	case err != nil:
		return nil, 0, f.unfinished(ctx, r, err, part)
	}
	if err := f.settle(ctx, r, v); err != nil {
		return nil, 0, block.Errorf(block.KindOf(err),
			"%v. Volume %s has all data, but not all settings: repeat the command with --resume", err, v.Name)
	}
	if v, err = f.rename(ctx, r, v, name); err != nil {
		return nil, 0, block.Errorf(block.KindOf(err),
			"%v. The %s is complete, and `firn volume rename %s NAME` gives it its name", err, f.What, part)
	}
	v.Template = f.Template
	return v, c.written, nil
}

// settle gives a volume that has all its data the rest of its settings.
func (f *Filling) settle(ctx context.Context, r Remote, v *api.Volume) error {
	if f.Settle != nil {
		if err := f.Settle(ctx, v); err != nil {
			return err
		}
	}
	if !f.Template {
		return nil
	}
	return r.Client.ByID(ctx, v, func(volume string) error {
		_, err := progress.Call(ctx, r, "making "+v.Name+" a template", r.Client.Snapshots.MakeTemplate,
			&api.MakeTemplateRequest{Volume: volume})
		return err
	})
}

// rename gives v its final name, unless it has that already, and returns it as it is then.
func (f *Filling) rename(ctx context.Context, r Remote, v *api.Volume,
	name string) (out *api.Volume, err error) {
	if strings.EqualFold(v.Name, name) {
		return r.Volume(ctx, v.Id)
	}
	err = r.Client.ByID(ctx, v, func(volume string) error {
		out, err = progress.Call(ctx, r, "renaming "+v.Name, r.Client.Admin.RenameVolume,
			&api.RenameVolumeRequest{Name: volume, NewName: name})
		return err
	})
	return out, err
}

// fill copies the source to a volume, over NBD. It opens the volume by its UUID: the NBD address may lead to
// another cluster, which may have a volume of the same name. If done is set, it only compares the two.
func (f *Filling) fill(ctx context.Context, r Remote, c *imageCopy, id string, done bool) error {
	conn, err := f.Dial(ctx, r, id)
	if err != nil {
		return err
	}
	if c.to = (Export{conn}); done {
		c.to = finishedVolume{Export{conn}}
	}
	if err := c.run(ctx); err != nil {
		conn.Abort()
		return err
	}
	return conn.Close()
}

// unfinished extends err with advice on how to continue.
func (f *Filling) unfinished(ctx context.Context, r Remote, err error, part string) error {
	kind := block.KindOf(err)
	switch {
	case ctx.Err() != nil:
		kind, err = block.Canceled, errors.New("interrupted")
	case errors.Is(err, wire.ENOSPC):
		v, unknown := r.Volume(ctx, part)
		if unknown != nil {
			v = &api.Volume{Name: part}
		}
		kind, err = block.NoSpace, noSpace(v)
	case kind == block.Invalid: // the source is at fault, so a retry would fail the same way
		return block.Errorf(kind, "%v. What was written is in volume %s: remove it with `firn volume rm %s`",
			err, part, part)
	}
	return block.Errorf(kind,
		"%v. What was written is in volume %s: repeat the command with %s to go on, or remove it (`firn volume rm %s`)",
		err, part, resumeFlags(kind), part)
}

// noSpace says why a volume takes no new data.
func noSpace(v *api.Volume) error {
	if v.QuotaBytes > 0 && (v.UsedBytes == nil || v.NearQuota()) {
		return fmt.Errorf("no space: the volume has reached its quota of %s, so raise that (`firn volume set %s quota=SIZE`)",
			units.FormatSize(v.QuotaBytes), v.Name)
	}
	return errors.New("no space: the cluster's disks are too full, so make room or add a disk")
}
