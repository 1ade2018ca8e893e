package nfs

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cmd/firn/cli"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

const (
	// label is the XFS label of every file system that Firn creates. A server refuses to mount a volume without
	// it.
	label = "firn-fs"
	// leastBytes is the smallest size that mkfs.xfs accepts.
	leastBytes = 300 << 20
	// defaultSchedule is the default snapshot schedule of a new file system.
	defaultSchedule = "hourly:24,daily:7"
)

func createCommand(r *console.Remote) *cobra.Command {
	var volume cli.Creation
	var schedule string
	filling := image.Filling{What: "creation"}
	cmd := &cobra.Command{
		Use: "create NAME SIZE", Short: "Create a file system", Args: cobra.ExactArgs(2),
		Long: `Create the volume NAME.fs with an empty XFS on it. This needs mkfs.xfs, but not root.
An existing volume is never formatted.

` + units.SizeHelp,
		Example: "  firn fs create home 500G --replicas 3",
		RunE: func(cmd *cobra.Command, args []string) error {
			ctx, name := cmd.Context(), args[0]
			if err := checkName(name); err != nil {
				return err
			}
			if err := filling.Check(name + volumeEnd); err != nil {
				return err
			}
			if _, err := meta.ParseSchedule(schedule); err != nil {
				return err
			}
			bytes, err := units.ParseSize(args[1])
			if err != nil {
				return err
			}
			if bytes < leastBytes {
				return block.Errorf(block.Invalid, "a file system needs at least %s; it takes only the space that it uses",
					units.FormatSize(leastBytes))
			}
			req, err := volume.Request(cmd, name+volumeEnd, bytes)
			if err != nil {
				return err
			}
			var empty image.Source
			if err := r.Waiting(ctx, "running mkfs.xfs", func(ctx context.Context) (err error) {
				empty, err = format(ctx, bytes)
				return err
			}); err != nil {
				return err
			}
			defer empty.Close()
			c, err := r.Client()
			if err != nil {
				return err
			}
			defer c.Close()
			remote := image.Remote{Client: c, Reporter: r}
			filling.Settle = func(ctx context.Context, v *api.Volume) error {
				return image.ByID(ctx, remote, v, func(volume string) error { return setSchedule(ctx, r, volume, schedule) })
			}
			made, err := filling.Run(ctx, remote, empty, req)
			if err != nil {
				return err
			}
			v := made.Volume
			if made.Single {
				fmt.Fprintln(r.Err, cli.OneReplica(v.Name))
			}
			if req.QuotaBytes > 0 && req.QuotaBytes < bytes {
				fmt.Fprintf(cmd.ErrOrStderr(), "warning: the quota is below the size. If the volume reaches the quota, "+
					"programs get I/O errors instead of \"No space left on device\". "+
					"To remove the quota, run `firn volume set %s quota=none`\n", v.Name)
			}
			return r.Print(viewOf(v), func(w io.Writer) {
				fmt.Fprintf(w, "created %s, %s, %d %s; run `firn fs serve %s` on two machines\n", name,
					units.FormatSize(v.SizeBytes), v.Replicas, textfmt.Plural(int(v.Replicas), "replica"), name)
			})
		},
	}
	volume.Register(cmd)
	cli.FillFlags(cmd, &filling)
	console.ListVar(cmd.Flags(), &schedule, "snapshots", defaultSchedule,
		"how many snapshots to keep in the folder "+pastFolder+": hourly, daily, weekly and monthly ones, or none")
	return cmd
}

func setSchedule(ctx context.Context, r *console.Remote, volume, schedule string) error {
	return r.Dial(ctx, "scheduling snapshots", func(ctx context.Context, conn *grpc.ClientConn) error {
		_, err := api.NewSnapshotsClient(conn).SetSchedule(ctx,
			&api.SetScheduleRequest{Volume: volume, Schedule: schedule})
		return err
	})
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
