package backup

import (
	"errors"
	"fmt"
	"io"
	"strings"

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
			s, err := openStore(r, args[0])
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
