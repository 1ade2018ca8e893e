package cli

import (
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/host/backup"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
	store "firn.io/firn/tier/backup"
)

// verifiedView is a backup with what `firn backup verify` has found, as --json shows it.
type verifiedView struct {
	backupView
	// DamagedChunks counts the 4 MiB chunks that cannot be restored. Error is the reason for one of them.
	DamagedChunks int    `json:"damaged_chunks"`
	Error         string `json:"error,omitempty"`
}

func backupVerify(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "verify URL [VOLUME]", Short: "Read and check everything that backups need", Args: cobra.RangeArgs(1, 2),
		Long: `Read all objects that the backups need, or those of one volume or one backup, and check them
as a restore would. Damaged backups are named, and the exit status is 11. It is 3 if there is
no backup to check. With a copy of the key as --store-key, this proves that the copy works.

No cluster is needed. If one answers at --api, the last backups that it has made there must be
in the store, too, and 'firn health' learns of those that are lost or damaged.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			frugal()
			found, err := backup.Verify(cmd.Context(), anyCluster(r), storeAt(cmd, args[0]),
				strings.Join(args[1:], ""))
			if found == nil {
				return err
			}
			return errors.Join(err, printVerified(r, found))
		},
	}
}

func printVerified(r *term.Remote, found []store.Verified) error {
	views := make([]verifiedView, len(found))
	for i, v := range found {
		views[i] = verifiedView{backupView: viewBackup(v.Manifest), DamagedChunks: v.Damaged}
		if v.Err != nil {
			views[i].Error = v.Err.Error()
		}
	}
	return r.Print(views, func(w io.Writer) {
		fmt.Fprintln(w, "VOLUME\tTAKEN\tSIZE\tRESULT")
		for _, v := range found {
			result := "good"
			if v.Err != nil {
				lost := min(int64(v.Damaged)*block.ChunkBytes, v.SizeBytes)
				result = fmt.Sprintf("%s lost: %v", units.FormatSize(lost), v.Err)
			}
			fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", v.Name, v.Taken.Local().Format(store.DateFormat),
				units.FormatSize(v.SizeBytes), result)
		}
	})
}
