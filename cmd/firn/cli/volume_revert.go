package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
	"firn.io/firn/internal/units"
)

// RevertView is a finished revert as --json shows it.
type RevertView struct {
	Volume string `json:"volume"`
	// To is the full name of the snapshot that the volume was reverted to. It is empty if the revert was
	// abandoned. Kept is the full name of the snapshot that preserves the volume's previous content.
	To          string `json:"to"`
	Kept        string `json:"kept"`
	CopiedBytes int64  `json:"copied_bytes"`
}

func volumeRevert(r *console.Remote) *cobra.Command {
	var abandon bool
	var consent console.Consent
	cmd := &cobra.Command{
		Use: "revert VOLUME@SNAPSHOT", Short: "Take a volume back to one of its snapshots", Args: cobra.ExactArgs(1),
		Long: `Give a volume that nobody uses the content of one of its snapshots. It keeps its name, UUID,
settings and all snapshots. Its present state is kept as a new snapshot, before-revert-N.

What has changed since the snapshot is written back, and the volume cannot be used until that
is done. If the disks or the quota lack the room for it, nothing is changed. If the command is
interrupted, repeat it, or revert to before-revert-N instead. If neither works, clone one of the
two snapshots, or use --abandon.

--timeout bounds each request, not the whole command.`,
		Example: "  firn volume revert vm1@monday",
		RunE: func(cmd *cobra.Command, args []string) error {
			view := RevertView{To: args[0]}
			view.Volume, _, _ = meta.CutSnapshotName(args[0])
			if abandon {
				return view.abandon(cmd.Context(), r, consent)
			}
			err := view.run(cmd.Context(), r)
			r.Progress("")
			if err != nil {
				return view.unfinished(err)
			}
			return r.Print(view, func(w io.Writer) {
				fmt.Fprintf(w, "reverted %s to %s, %s copied; its previous state is %s\n", view.Volume, view.To,
					units.FormatSize(view.CopiedBytes), view.Kept)
			})
		},
	}
	cmd.Flags().BoolVar(&abandon, "abandon", false,
		"end an unfinished revert of VOLUME where it is, if it can be neither finished nor undone")
	console.FlagOnly(cmd, "abandon")
	consent.Register(cmd)
	return cmd
}

// abandon ends an unfinished revert.
func (v *RevertView) abandon(ctx context.Context, r *console.Remote, consent console.Consent) error {
	meant, err := lookUp(ctx, r, v.Volume)
	if err != nil {
		return err
	}
	if err := r.Confirm(ctx, consent, console.Question{Word: v.Volume, Always: true, Text: fmt.Sprintf(
		"This leaves %s partly reverted, which may damage its file system. It undoes nothing.",
		v.Volume)}); err != nil {
		return err
	}
	answer, err := callByID(ctx, r, "abandoning the revert of "+v.Volume, r.API().Snapshots.RevertVolume, meant,
		func(name string) *api.RevertVolumeRequest { return &api.RevertVolumeRequest{Name: name, Abandon: true} })
	if err != nil {
		return err
	}
	v.To, v.Kept = "", answer.Kept
	return r.Print(v, func(w io.Writer) {
		fmt.Fprintf(w, "%s can be used again. It is partly reverted, so check its file system; its previous state is %s\n",
			v.Volume, v.Kept)
	})
}

// run takes all steps of the revert.
func (v *RevertView) run(ctx context.Context, r *console.Remote) error {
	var begun time.Time
	var first int64 // the rate is measured from this offset, since an earlier command may have done a part
	req := &api.RevertVolumeRequest{Name: v.To}
	for {
		var answer *api.RevertVolumeResponse
		err := callSnapshots(ctx, r, "reverting "+v.Volume,
			func(ctx context.Context, rpc api.SnapshotsClient) (err error) {
				answer, err = rpc.RevertVolume(ctx, req)
				return err
			})
		if err != nil {
			return err
		}
		req.Continues, req.Name = true, cmp.Or(answer.To, req.Name)
		v.Volume, _, _ = meta.CutSnapshotName(answer.Kept) // it may have been renamed
		if _, snapshot, named := meta.CutSnapshotName(v.To); named {
			v.To = v.Volume + "@" + snapshot
		}
		v.Kept, v.CopiedBytes = answer.Kept, v.CopiedBytes+answer.Copied
		if answer.Next >= answer.Size {
			return nil
		}
		line := fmt.Sprintf("%s of %s", units.FormatSize(answer.Next), units.FormatSize(answer.Size))
		if begun.IsZero() || answer.Next == first { // it stays there while the revert trims
			begun, first = time.Now(), answer.Next
		} else {
			line += fmt.Sprintf(", %s left", progress.Left(time.Since(begun), answer.Next-first, answer.Size-first))
		}
		r.Progress(line)
	}
}

// unfinished extends err with advice on how to continue, if err may have left the volume half-reverted.
func (v *RevertView) unfinished(err error) error {
	switch kind := block.KindOf(err); kind {
	case block.NoSpace, block.Corrupt: // the gateway has said what became of the volume
		return err
	case block.Busy, block.Invalid, block.NotFound, block.ReadOnly, block.Unsupported, block.Exists:
		return err
	default:
		return block.Errorf(kind,
			"%v; if the revert has begun, %s cannot be used until you repeat the command; `firn volume revert --help` has other ways out",
			err, v.Volume)
	}
}
