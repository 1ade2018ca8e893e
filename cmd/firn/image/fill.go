package image

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"firn.io/firn/cluster/clusterpb"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cmd/firn/ask"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/block"
	"firn.io/firn/nbd/wire"
)

// PartEnd is the name suffix of an incomplete volume or file.
const PartEnd = ".part"

// Filling makes new volumes from a Source. A volume gets its final name once all of its data are durable.
type Filling struct {
	// What names the operation in messages: import or restore.
	What   string
	Resume bool
	// Template makes the volume a template.
	Template bool
	Reach
}

// Register adds the flags to cmd.
func (f *Filling) Register(cmd *cobra.Command) {
	cmd.Flags().BoolVar(&f.Resume, "resume", false, "continue an interrupted "+f.What)
	console.FlagOnly(cmd, "resume")
	f.Reach.Register(cmd)
}

// Check returns an error if the flags, or the name of the new volume, cannot be used.
func (f *Filling) Check(name string) error {
	if err := meta.CheckVolumeName(name); err != nil {
		return err
	}
	if len(name)+len(PartEnd) > meta.MaxVolumeName {
		return block.Errorf(block.Invalid,
			"%s: the new volume's name has at most %d characters; `firn volume rename` gives a longer one",
			name, meta.MaxVolumeName-len(PartEnd))
	}
	_, err := f.config()
	return err
}

// Run makes the volume that req describes, and fills it. written is how much was written.
func (f *Filling) Run(ctx context.Context, r *console.Remote, from Source,
	req *clusterpb.CreateVolumeRequest) (v *clusterpb.Volume, written int64, err error) {
	name, part := req.Name, req.Name+PartEnd
	req.Name = part
	if rest := req.SizeBytes % max(1, int64(req.BlockSize)); rest > 0 {
		req.SizeBytes += int64(req.BlockSize) - rest
	}
	v, single, err := f.prepare(ctx, r, name, req)
	if err != nil {
		return nil, 0, err
	}
	if err := ask.InheritAccess(ctx, r, v, req.Origin); err != nil {
		return nil, 0, f.unfinished(ctx, r, err, part)
	}
	if v.SizeBytes != from.Size() {
		fmt.Fprintf(r.Err,
			"firn: the image has %d bytes; the volume gets %d, a multiple of its block size, and the rest reads as zeros\n",
			from.Size(), v.SizeBytes)
	}
	c := copying{from: from, size: v.SizeBytes, resumed: f.Resume, progress: Progress(r, name)}
	err = f.fill(ctx, r, &c, v.Id)
	r.Progress("")
	if err != nil {
		return nil, 0, f.unfinished(ctx, r, err, part)
	}
	if f.Template {
		err = r.Dial(ctx, "making "+part+" a template", func(ctx context.Context, conn *grpc.ClientConn) error {
			_, err := clusterpb.NewSnapshotsClient(conn).MakeTemplate(ctx, &clusterpb.MakeTemplateRequest{Volume: part})
			return err
		})
		if err != nil {
			return nil, 0, f.unfinished(ctx, r, err, part)
		}
	}
	err = r.Call(ctx, "renaming "+part, func(ctx context.Context, api clusterpb.AdminClient) (err error) {
		v, err = api.RenameVolume(ctx, &clusterpb.RenameVolumeRequest{Name: part, NewName: name})
		return err
	})
	if err != nil {
		return nil, 0, block.Errorf(block.KindOf(err),
			"%v. The %s is complete, and `firn volume rename %s NAME` gives it its name", err, f.What, part)
	}
	if single {
		fmt.Fprintln(r.Err, ask.OneReplica(name))
	}
	if req.Origin != nil {
		ask.SayClosed(ctx, r, v)
	}
	v.Template = f.Template
	return v, c.written, nil
}

func show(ctx context.Context, r *console.Remote, name string) (v *clusterpb.Volume, err error) {
	err = r.Call(ctx, "asking for "+name, func(ctx context.Context, api clusterpb.AdminClient) (err error) {
		v, err = api.ShowVolume(ctx, &clusterpb.ShowVolumeRequest{Name: name})
		return err
	})
	return v, err
}

// prepare creates the volume, or finds the one that an interrupted run has left.
func (f *Filling) prepare(ctx context.Context, r *console.Remote, name string,
	req *clusterpb.CreateVolumeRequest) (v *clusterpb.Volume, single bool, err error) {
	if _, err := show(ctx, r, name); !errors.Is(err, block.NotFound) {
		if err == nil {
			err = block.Errorf(block.Exists, "there is a volume %s already, which stays as it is: choose another name%s",
				name, map[string]string{"restore": " with --name"}[f.What])
		}
		return nil, false, err
	}
	if !f.Resume {
		v, single, err = ask.Create(ctx, r, req)
		if errors.Is(err, block.Exists) {
			err = block.Errorf(block.Exists,
				"there is a volume %s, which an interrupted %s may have left: add --resume to go on with it, or remove it (`firn volume rm %s`)",
				req.Name, f.What, req.Name)
		}
		return v, single, err
	}
	v, err = show(ctx, r, req.Name)
	switch {
	case errors.Is(err, block.NotFound):
		err = block.Errorf(block.NotFound, "there is no volume %s to go on with: leave --resume out", req.Name)
	case err != nil:
	case v.Clients > 0:
		err = block.Errorf(block.Busy, "volume %s has a client: the %s may be running still", req.Name, f.What)
	case v.SizeBytes != req.SizeBytes:
		err = block.Errorf(block.Invalid,
			"volume %s has %d bytes, and this %s needs %d: it is from another one; remove it (`firn volume rm %s`), and leave --resume out",
			req.Name, v.SizeBytes, f.What, req.SizeBytes, req.Name)
	}
	return v, false, err
}

// fill copies the source to a volume, over NBD. It opens the volume by its UUID: the NBD address may lead to
// another cluster, which may have a volume of the same name.
func (f *Filling) fill(ctx context.Context, r *console.Remote, c *copying, id string) error {
	conn, err := f.Dial(ctx, r, id)
	if err != nil {
		return err
	}
	c.to = Export{conn}
	if err := c.run(ctx); err != nil {
		conn.Abort()
		return err
	}
	return conn.Close()
}

// progressEvery limits how often a terminal shows progress.
const progressEvery = 200 * time.Millisecond

// Progress returns a function that shows how many bytes have been read (done) out of the total (all).
func Progress(r *console.Remote, name string) func(done, all int64) {
	begun, shown := time.Now(), time.Time{}
	return func(done, all int64) {
		if now := time.Now(); now.Sub(shown) >= progressEvery {
			shown = now
			r.Progress(fmt.Sprintf("%s: %s of %s read, about %v left", name, console.FormatSize(done),
				console.FormatSize(all), console.Left(now.Sub(begun), done, all)))
		}
	}
}

// unfinished extends err with advice on how to continue.
func (f *Filling) unfinished(ctx context.Context, r *console.Remote, err error, part string) error {
	kind := block.KindOf(err)
	switch {
	case ctx.Err() != nil:
		kind, err = block.Canceled, errors.New("interrupted")
	case errors.Is(err, wire.ENOSPC):
		v, unknown := show(ctx, r, part)
		if unknown != nil {
			v = &clusterpb.Volume{Name: part}
		}
		kind, err = block.NoSpace, noSpace(v)
	case kind == block.Invalid, kind == block.Corrupt: // the source is at fault, so a retry would fail the same way
		return block.Errorf(kind, "%v. What was written is in volume %s: remove it with `firn volume rm %s`",
			err, part, part)
	}
	return block.Errorf(kind,
		"%v. What was written is in volume %s: repeat the command with --resume to go on, or remove it (`firn volume rm %s`)",
		err, part, part)
}

// noSpace says why a volume takes no new data.
func noSpace(v *clusterpb.Volume) error {
	if v.QuotaBytes > 0 && (v.UsedBytes == nil || v.NearQuota()) {
		return fmt.Errorf("no space: the volume has reached its quota of %s, so raise that (`firn volume set %s quota=SIZE`)",
			console.FormatSize(v.QuotaBytes), v.Name)
	}
	return errors.New("no space: the cluster's disks are too full, so make room or add a disk")
}
