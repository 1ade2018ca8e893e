package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
)

func volumeClone(r *term.Remote) *cobra.Command {
	var size units.Size
	var replicas uint32
	cmd := &cobra.Command{
		Use: "clone VOLUME@SNAPSHOT|TEMPLATE NAME", Short: "Create a writable volume from a snapshot or a template, at once",
		Args: cobra.ExactArgs(2),
		Long: `Create a volume that begins as a copy of a snapshot. That takes the same short time for any
size: the clone reads from the snapshot what was not written to the clone. So the snapshot's
data stays as long as the clone needs it, and its volume cannot be removed before the clone.

A TEMPLATE is a read-only volume, such as 'firn volume import --template' makes.`,
		Example: "  firn volume clone vm1@monday test\n  firn volume clone debian web1 --size 20G",
		RunE: func(cmd *cobra.Command, args []string) error {
			if cmd.Flags().Changed("replicas") && replicas == 0 {
				return block.Errorf(block.Invalid, "--replicas 0: use 1, 3 or 5")
			}
			v, err := call(cmd.Context(), r, "creating "+args[1], r.API().CloneSnapshot,
				&api.CloneSnapshotRequest{Name: args[0], Volume: args[1], SizeBytes: int64(size), Replicas: replicas})
			if err != nil {
				return err
			}
			SayClosed(cmd.Context(), r, v)
			return done(r, v, "created %s, %s, a clone of %s", v.Name, units.FormatSize(v.SizeBytes), v.Parent)
		},
	}
	cmd.Flags().Var(&size, "size", "a larger size (default: that of the snapshot)")
	cmd.Flags().Uint32Var(&replicas, "replicas", 0, "copies of what is written to it: 1, 3 or 5 (default: as the snapshot's volume)")
	return cmd
}

func volumeFlatten(r *term.Remote) *cobra.Command {
	return jobCommand(r, &cobra.Command{
		Use: "flatten NAME", Short: "Copy what a clone still reads from its snapshot", Args: cobra.ExactArgs(1),
		Long: `Copy what a clone still reads from its snapshot, while the clone is in use. Afterwards it is a
volume like any other, and no longer needs the snapshot. If the command is interrupted, the next
one goes on. If the disks or the quota lack the room for all of it, nothing is copied.

The clone must have no schedule, and no snapshots except those of 'firn backup'. These are
removed at the end, so the next backup is a full one.`,
		Example: "  firn volume flatten test",
	}, api.JobFlatten, func(ctx context.Context, j *api.Job, err error) error {
		for _, name := range j.Result.GetRemoved() {
			fmt.Fprintf(r.Err, "firn: removed %s, so the next backup to its store is a full one\n", name)
		}
		if errors.Is(err, block.Canceled) && ctx.Err() != nil {
			return block.Errorf(block.Canceled, "interrupted: what was copied stays; repeat the command to go on")
		}
		if err != nil {
			return err
		}
		v, err := call(ctx, r, "asking for "+j.Volume, r.API().Admin.ShowVolume,
			&api.ShowVolumeRequest{Name: cmp.Or(j.VolumeId, j.Volume)})
		if err != nil {
			return err
		}
		return done(r, v, "%s needs no other volume now; %s copied", v.Name,
			units.FormatSize(j.Result.GetCopiedBytes()))
	})
}
