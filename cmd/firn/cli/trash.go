package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/apijson"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
)

// TrashedView is a volume in the trash as --json shows it. Name is the volume's name before its
// removal.
type TrashedView struct {
	Name string `json:"name"`
	// TrashName identifies the volume if several had the same name.
	TrashName string `json:"trash_name"`
	ID        string `json:"id"`
	SizeBytes int64  `json:"size_bytes"`
	// UsedBytes is roughly what one copy of the data takes on disks, or nil if unknown.
	UsedBytes *int64 `json:"used_bytes,omitzero"`
	HoursLeft int32  `json:"hours_left"`
}

func viewTrash(list []*api.TrashedVolume) []TrashedView {
	out := make([]TrashedView, 0, len(list))
	for _, t := range list {
		out = append(out, TrashedView{Name: t.Was, TrashName: t.Volume.Name, ID: t.Volume.Id,
			SizeBytes: t.Volume.SizeBytes, UsedBytes: t.Volume.UsedBytes, HoursLeft: t.Hours})
	}
	return out
}

// callTrash is call for the trash, which older gateways do not have.
func callTrash[Q, A any](ctx context.Context, r *term.Remote, what string, send clientMethod[Q, A], request Q) (A,
	error) {
	response, err := call(ctx, r, what, send, request)
	if errors.Is(err, client.ErrUnknownMethod) {
		err = block.Errorf(block.Unsupported,
			"this gateway runs an older build, which has no trash: upgrade it. Until then there is only `firn volume rm --now`, which cannot be undone")
	}
	return response, err
}

// Trash returns `firn trash` with its subcommands.
func Trash(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{Use: "trash", Short: "List removed volumes, and bring them back"}
	r.Flags(cmd)
	cmd.AddCommand(trashLs(r), trashRestore(r), trashEmpty(r))
	return cmd
}

func trashLs(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "ls", Short: "List the volumes in the trash", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			answer, err := callTrash(cmd.Context(), r, "listing the trash", r.API().Trash.List, &api.ListTrashRequest{})
			if err != nil {
				return err
			}
			views := viewTrash(answer.Volumes)
			return r.Print(views, func(w io.Writer) {
				fmt.Fprintln(w, "NAME\tSIZE\tUSED\tDELETED IN\tNAME IN THE TRASH")
				for _, v := range views {
					fmt.Fprintf(w, "%s\t%s\t%s\t%d h\t%s\n", v.Name, units.FormatSize(v.SizeBytes),
						sizeOrDash(v.UsedBytes), v.HoursLeft, v.TrashName)
				}
			})
		},
	}
}

func trashRestore(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "restore NAME [NEW-NAME]", Short: "Bring a removed volume back", Args: cobra.RangeArgs(1, 2),
		Long: `Bring a removed volume back, with all its data and settings. NAME is the name that it had, or
the one that 'firn trash ls' shows.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			req := &api.RestoreRequest{Name: args[0]}
			if len(args) > 1 {
				req.NewName = args[1]
			}
			v, err := callTrash(cmd.Context(), r, "restoring "+args[0], r.API().Trash.Restore, req)
			if err != nil {
				return err
			}
			return done(r, v, "%s is back, %s", v.Name, units.FormatSize(v.SizeBytes))
		},
	}
}

func trashEmpty(r *term.Remote) *cobra.Command {
	var consent term.Consent
	cmd := &cobra.Command{
		Use: "empty [NAME...]", Short: "Delete volumes in the trash for good; without a name, all of them",
		RunE: func(cmd *cobra.Command, args []string) error {
			ctx, req := cmd.Context(), &api.EmptyTrashRequest{Names: args}
			answer, err := preview(ctx, r, consent, r.API().Previews.EmptyTrash, req)
			if err != nil {
				return err
			}
			if consent.DryRun {
				return r.Print(viewTrash(answer.Volumes), func(w io.Writer) {
					for _, t := range answer.Volumes {
						fmt.Fprintln(w, "would delete", trashLine(t))
					}
				})
			}
			// A request without names would also delete what has come since the preview.
			if answer == nil || len(answer.Volumes) > 0 {
				if answer, err = emptyTrash(ctx, r, consent, args, answer.GetVolumes()); err != nil {
					return err
				}
			}
			views := viewTrash(answer.Volumes)
			return r.Print(views, func(w io.Writer) { fmt.Fprintln(w, "deleted", counted(len(views), "volume")) })
		},
	}
	consent.RegisterWithDryRun(cmd)
	return cmd
}

// emptyTrash asks, and deletes the volumes in shown. Without a preview, it deletes those of names.
func emptyTrash(ctx context.Context, r *term.Remote, consent term.Consent, names []string,
	shown []*api.TrashedVolume) (answer *api.ListTrashResponse, err error) {
	what, word := "everything in the trash", "empty"
	if len(names) > 0 {
		what, word = strings.Join(names, ", "), names[0]
	}
	q := term.Question{Text: "This deletes " + what + " for good.", Items: apijson.Each(shown, trashLine),
		Word:   word,
		Always: true}
	if err := r.Confirm(ctx, consent, q); err != nil {
		return nil, err
	}
	if len(shown) > 0 { // a name in the trash belongs to one volume for good; a UUID may be another one's former name
		names = apijson.Each(shown, func(t *api.TrashedVolume) string { return t.Volume.Name })
	}
	answer, err = callTrash(ctx, r, "emptying the trash", r.API().Trash.Empty, &api.EmptyTrashRequest{Names: names})
	return answer, err
}

// trashLine describes a volume in the trash that is about to be deleted.
func trashLine(t *api.TrashedVolume) string {
	line := fmt.Sprintf("%s (%s), now %s", t.Was, units.FormatSize(t.Volume.SizeBytes), t.Volume.Name)
	if n := int(t.Volume.Snapshots); n > 0 {
		line += ", with " + counted(n, "snapshot")
	}
	return line
}
