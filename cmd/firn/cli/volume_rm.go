package cli

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
)

func volumeRm(r *term.Remote) *cobra.Command {
	var now bool
	var consent term.Consent
	cmd := &cobra.Command{
		Use: "rm NAME...", Short: "Put volumes into the trash, or delete them with --now", Args: cobra.MinimumNArgs(1),
		Long: `Put volumes into the trash. Their names are free at once, and 'firn trash restore NAME' brings
a volume back for a day. Then its data is deleted. With --now, that happens immediately.

A NAME may be a pattern, such as 'test-*'. A volume that cannot be removed does not stop the others.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			ctx := cmd.Context()
			all, err := matchVolumes(ctx, r, args)
			if err == nil {
				err = confirmRemoval(ctx, r, consent, all, now)
			}
			if err != nil {
				return err
			}
			return changeEach(ctx, r, args, all, func(v *api.Volume) (_ *api.Volume, said string, err error) {
				switch {
				case consent.DryRun:
					return v, "would remove " + v.Name, nil
				case now:
					_, err = call(ctx, r, "removing "+v.Name, r.API().Admin.RemoveVolume,
						&api.RemoveVolumeRequest{Name: v.Name, Id: v.Id})
					return v, "removed " + v.Name, err
				}
				_, err = callTrash(ctx, r, "removing "+v.Name, r.API().Trash.Remove,
					&api.TrashRequest{Name: v.Name, Id: v.Id})
				return v, fmt.Sprintf(
					"%s is in the trash: `firn trash restore %[1]s` brings it back within a day, unless disks fill up",
					v.Name), err
			})
		},
	}
	consent.RegisterWithDryRun(cmd)
	cmd.Flags().BoolVar(&now, "now", false, "delete the data immediately, and for good")
	term.FlagOnly(cmd, "now")
	return cmd
}

// confirmRemoval asks before volumes go into the trash or, if now is set, are deleted.
func confirmRemoval(ctx context.Context, r *term.Remote, consent term.Consent, all []*api.Volume,
	now bool) error {
	if v := all[0]; len(all) == 1 && now {
		return confirmDeletion(ctx, r, consent, v)
	} else if len(all) == 1 {
		return r.Confirm(ctx, consent, term.Question{Word: v.Name, Always: true, Text: fmt.Sprintf(
			"This puts volume %s (%s) into the trash. It is deleted after a day, or sooner if disks fill up.",
			v.Name, units.FormatSize(v.SizeBytes))})
	}
	q := term.Question{Word: counted(len(all), "volume"), Always: true}
	q.Text = "This puts " + q.Word + " into the trash. They are deleted after a day, or sooner if disks fill up."
	if now {
		q.Text = "This removes " + q.Word + ", all their data and their snapshots for good."
	}
	for _, v := range all {
		q.Items = append(q.Items, fmt.Sprintf("%s (%s)", v.Name, units.FormatSize(v.SizeBytes)))
	}
	if !now {
		return r.Confirm(ctx, consent, q)
	}
	return confirmWithSnapshots(ctx, r, consent, q, all...)
}

func matchVolumes(ctx context.Context, r *term.Remote, names []string) (all []*api.Volume, err error) {
	err = r.Waiting(ctx, "asking for "+names[0], func(ctx context.Context) (err error) {
		all, err = r.API().MatchVolumes(ctx, names...)
		return err
	})
	return all, err
}

// changeEach changes the volumes that the user has named, and prints the results. --json is one volume for one plain
// name, and otherwise a list. Those that were in use are tried again after the others, which may have been their
// clones.
func changeEach(ctx context.Context, r *term.Remote, names []string, all []*api.Volume,
	change func(*api.Volume) (now *api.Volume, said string, err error)) error {
	if len(names) == 1 && !client.IsPattern(names[0]) {
		v, said, err := change(all[0])
		if err != nil {
			return err
		}
		return done(r, v, "%s", said)
	}
	views, lines, failed := []any{}, "", map[*api.Volume]error{}
	for left, before := all, -1; len(left) > 0 && len(views) > before; {
		var busy []*api.Volume
		before = len(views)
		for _, v := range left {
			r.Progress(fmt.Sprintf("%d of %d volumes done", len(views), len(all)))
			now, said, err := change(v)
			if failed[v] = err; err == nil {
				views, lines = append(views, JSON(now)), lines+said+"\n"
			} else if errors.Is(err, block.Busy) {
				busy = append(busy, v)
			}
		}
		left = busy
	}
	r.Progress("")
	err := r.Print(views, func(w io.Writer) { io.WriteString(w, lines) })
	var first error
	for _, v := range all {
		if why := failed[v]; why != nil && first == nil {
			first = block.Wrap(block.KindOf(why), why, "%d of %d volumes failed; %s",
				len(all)-len(views), len(all), v.Name)
		} else if why != nil && ctx.Err() == nil && !r.JSON {
			fmt.Fprintf(r.Err, "firn: %s: %v\n", v.Name, why)
		}
	}
	return errors.Join(first, err)
}
