package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/cmd/firn/image"
	"firn.io/firn/internal/block"
	store "firn.io/firn/tier/backup"
)

// verifiedView is a backup with what `firn backup verify` has found, as --json shows it.
type verifiedView struct {
	backupView
	// DamagedChunks counts the 4 MiB chunks that cannot be restored. Error is the reason for one of them.
	DamagedChunks int    `json:"damaged_chunks"`
	Error         string `json:"error,omitempty"`
}

func verify(r *console.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "verify URL [VOLUME]", Short: "Read and check everything that backups need", Args: cobra.RangeArgs(1, 2),
		Long: `Read all objects that the backups need, or those of one volume, and check them as a restore
would. No cluster is needed. Damaged backups are named, and the exit status is 11.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			frugal()
			s, err := store.Open(args[0], time.Now)
			if err != nil {
				return err
			}
			all, bad, err := s.All(cmd.Context())
			if err != nil {
				return err
			}
			var found []store.Verified
			for len(all) > 0 {
				n := 1
				for n < len(all) && all[n].Volume == all[0].Volume {
					n++
				}
				of := all[:n]
				all = all[n:]
				if name := of[n-1].Name; len(args) < 2 || strings.EqualFold(name, args[1]) ||
					strings.EqualFold(of[0].Volume.String(), args[1]) {
					some, err := s.Verify(cmd.Context(), of, image.Progress(r, name))
					r.Progress("")
					if err != nil {
						return err
					}
					found = append(found, some...)
				}
			}
			if len(args) == 2 && len(found) == 0 && len(bad) == 0 {
				return block.Errorf(block.NotFound, "%s has no backup of %s: `firn backup ls` shows what it has", s,
					args[1])
			}
			return report(r, found, bad)
		},
	}
}

// report prints what was verified. bad has an error for each manifest that cannot be read.
func report(r *console.Remote, found []store.Verified, bad []error) error {
	damaged := len(bad)
	views := make([]verifiedView, len(found))
	for i, v := range found {
		views[i] = verifiedView{backupView: view(v.Manifest), DamagedChunks: v.Damaged}
		if v.Err != nil {
			damaged++
			views[i].Error = v.Err.Error()
		}
	}
	err := r.Print(views, func(w io.Writer) {
		fmt.Fprintln(w, "VOLUME\tTAKEN\tSIZE\tRESULT")
		for _, v := range found {
			result := "good"
			if v.Err != nil {
				lost := min(int64(v.Damaged)*block.ChunkBytes, v.SizeBytes)
				result = fmt.Sprintf("%s lost: %v", console.FormatSize(lost), v.Err)
			}
			fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", v.Name, v.Taken.Local().Format(minutes),
				console.FormatSize(v.SizeBytes), result)
		}
	})
	if err == nil && damaged > 0 {
		err = block.Errorf(block.Corrupt,
			"%d %s damaged: any others can be restored, and `firn backup VOLUME URL --full` makes one that needs no older one",
			damaged, map[bool]string{true: "backup is", false: "backups are"}[damaged == 1])
	}
	return errors.Join(append(bad, err)...)
}

// prunedView is what `firn backup prune` has done, as --json shows it.
type prunedView struct {
	Removed        []backupView `json:"removed"`
	DeletedObjects int          `json:"deleted_objects"`
}

func prune(r *console.Remote) *cobra.Command {
	var text string
	cmd := &cobra.Command{
		Use: "prune URL --keep RULES", Short: "Remove old backups", Args: cobra.ExactArgs(1),
		Long: `Remove old backups of all volumes in an object store. --keep 7d,4w,12m keeps the newest
backup of each of the last 7 days that have one, of 4 weeks and of 12 months. Hours (h)
and years (y) are possible, too. The newest backup of a volume always stays.

Removed backups are no longer listed. Their data is deleted by the first prune that runs
a day later or more, as far as no other backup needs it. Backups may run at the same time.
The keys must be allowed to delete objects.`,
		Example: "  firn backup prune s3://bucket/backups --keep 7d,4w,12m",
		RunE: func(cmd *cobra.Command, args []string) error {
			if text == "" {
				return block.Errorf(block.Invalid, "say with --keep which backups stay, for example --keep 7d,4w,12m")
			}
			keep, err := store.ParseKeep(text)
			if err != nil {
				return err
			}
			s, err := store.Open(args[0], time.Now)
			if err != nil {
				return err
			}
			out := prunedView{Removed: []backupView{}}
			err = r.Waiting(cmd.Context(), "removing old backups", func(ctx context.Context) error {
				return out.prune(ctx, s, keep)
			})
			if err != nil {
				return err
			}
			return r.Print(out, func(w io.Writer) {
				for _, v := range out.Removed {
					at, _ := time.Parse(time.RFC3339, v.Taken) // cannot fail: view formatted it
					fmt.Fprintf(w, "removed %s of %s\n", v.Volume, at.Local().Format(minutes))
				}
				fmt.Fprintf(w, "deleted %d %s that no backup has needed for a day\n", out.DeletedObjects,
					console.Plural(out.DeletedObjects, "object"))
			})
		},
	}
	cmd.Flags().StringVar(&text, "keep", "", "which backups stay, as `RULES` such as 7d,4w,12m")
	console.FlagOnly(cmd, "keep")
	return cmd
}

// prune removes the old backups of each volume.
func (v *prunedView) prune(ctx context.Context, s *store.Store, keep store.Keep) error {
	all, _, err := s.All(ctx) // s.Prune reports damaged backups
	if err != nil {
		return err
	}
	volumes, err := s.Volumes(ctx)
	var failed []error
	for _, id := range volumes {
		done, err := s.Prune(ctx, id, keep)
		if err != nil {
			failed = append(failed, err)
		}
		for _, e := range done.Removed {
			for _, m := range all {
				if m.ID == e.ID {
					v.Removed = append(v.Removed, view(m))
				}
			}
		}
		v.DeletedObjects += done.Deleted
	}
	return errors.Join(append(failed, err)...)
}
