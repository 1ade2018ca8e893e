package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/cmd/firn/console"
	store "firn.io/firn/tier/backup"
)

// backupView is a backup as --json shows it.
type backupView struct {
	Volume    string `json:"volume"`
	Taken     string `json:"taken"`
	SizeBytes int64  `json:"size_bytes"`
	// StoredBytes is how much this backup added to the object store.
	StoredBytes int64  `json:"stored_bytes"`
	ID          string `json:"id"`
	VolumeID    string `json:"volume_id"`
	ClusterID   string `json:"cluster_id"`
	// ReusedBytes is how much this backup reused from interrupted backups.
	ReusedBytes int64 `json:"reused_bytes"`
}

func view(m *store.Manifest) backupView {
	return backupView{m.Name, m.Taken.UTC().Format(time.RFC3339), m.SizeBytes, m.StoredBytes, m.ID.String(),
		m.Volume.String(), m.Cluster.String(), m.ReusedBytes}
}

// minutes is the time layout for listing backups, and for --at.
const minutes = "2006-01-02 15:04"

func list(r *console.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "ls URL", Short: "List the backups in an object store", Args: cobra.ExactArgs(1),
		Long: "List the backups in an object store, by volume. No cluster is needed.\n\n" + urlHelp,
		RunE: func(cmd *cobra.Command, args []string) error {
			s, err := store.Open(args[0], time.Now)
			if err != nil {
				return err
			}
			var all []*store.Manifest
			var bad []error
			err = r.Waiting(cmd.Context(), "reading the backups", func(ctx context.Context) (err error) {
				all, bad, err = s.All(ctx)
				return err
			})
			if err != nil {
				return err
			}
			slices.SortStableFunc(all, func(a, b *store.Manifest) int {
				return cmp.Or(strings.Compare(a.Name, b.Name), a.Taken.Compare(b.Taken))
			})
			views := make([]backupView, len(all))
			for i, m := range all {
				views[i] = view(m)
			}
			err = r.Print(views, func(w io.Writer) {
				fmt.Fprintln(w, "VOLUME\tTAKEN\tSIZE\tSTORED\tUUID OF THE VOLUME")
				for _, m := range all {
					fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\n", m.Name, m.Taken.Local().Format(minutes),
						console.FormatSize(m.SizeBytes), console.FormatSize(m.StoredBytes+m.ReusedBytes), m.Volume)
				}
			})
			return errors.Join(append(bad, err)...)
		},
	}
}
