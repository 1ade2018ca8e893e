package cli

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/block"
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

func volumeRevert(r *term.Remote) *cobra.Command {
	var abandon bool
	var consent term.Consent
	cmd := &cobra.Command{
		Use: "revert VOLUME@SNAPSHOT", Short: "Take a volume back to one of its snapshots", Args: cobra.ExactArgs(1),
		Long: `Give a volume that nobody uses the content of one of its snapshots. It keeps its name, UUID,
settings and all snapshots. Its present state is kept as a new snapshot, before-revert-N.

What has changed since the snapshot is written back, and the volume cannot be used until that
is done. If the disks or the quota lack the room for it, nothing is changed. If the revert was
stopped or has failed, repeat the command, or revert to before-revert-N instead. If neither works,
clone one of the two snapshots, or use --abandon.`,
		Example: "  firn volume revert vm1@monday",
	}
	run := jobCommand(r, cmd, api.JobRevert, func(_ context.Context, j *api.Job, err error) error {
		view := RevertView{To: j.Target, Kept: j.Result.GetKept(), CopiedBytes: j.Result.GetCopiedBytes()}
		if view.Volume, _, _ = meta.CutSnapshotName(j.Volume); err != nil {
			return view.unfinished(err)
		}
		return r.Print(view, func(w io.Writer) {
			fmt.Fprintf(w, "reverted %s to %s, %s copied; its previous state is %s\n", view.Volume, view.To,
				units.FormatSize(view.CopiedBytes), view.Kept)
		})
	}).RunE
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if !abandon {
			return run(cmd, args)
		}
		var view RevertView
		view.Volume, _, _ = meta.CutSnapshotName(args[0])
		return view.abandon(cmd.Context(), r, consent)
	}
	cmd.Flags().BoolVar(&abandon, "abandon", false,
		"end an unfinished revert of VOLUME where it is, if it can be neither finished nor undone")
	term.FlagOnly(cmd, "abandon")
	consent.Register(cmd)
	return cmd
}

// abandon ends an unfinished revert.
func (v *RevertView) abandon(ctx context.Context, r *term.Remote, consent term.Consent) error {
	meant, err := lookUp(ctx, r, v.Volume)
	if err != nil {
		return err
	}
	if err := r.Confirm(ctx, consent, term.Question{Word: v.Volume, Always: true, Text: fmt.Sprintf(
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

// unfinished extends err with advice on how to continue, if err may have left the volume half-reverted.
func (v *RevertView) unfinished(err error) error {
	switch kind := block.KindOf(err); kind {
	case block.NoSpace, block.Corrupt: // the gateway has said what became of the volume
		return err
	case block.Busy, block.Invalid, block.NotFound, block.ReadOnly, block.Unsupported, block.Exists:
		return err
	default:
		return block.Errorf(kind,
			"%v; if the revert has begun, %s cannot be used until its job has ended or you repeat the command; `firn volume revert --help` has other ways out",
			err, v.Volume)
	}
}
