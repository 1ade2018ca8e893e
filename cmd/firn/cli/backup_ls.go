package cli

import (
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/host/backup"
	"firn.io/firn/internal/units"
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

func viewBackup(m *store.Manifest) backupView {
	return backupView{m.Name, m.Taken.UTC().Format(time.RFC3339), m.SizeBytes, m.StoredBytes, m.ID.String(),
		m.Volume.String(), m.Cluster.String(), m.ReusedBytes}
}

// listedBackupView is a backup in a list, as --json shows it.
type listedBackupView struct {
	backupView
	Removed bool `json:"removed,omitempty"`
	// DateWarning is set if Taken is suspicious.
	DateWarning string `json:"date_warning,omitempty"`
}

// viewEntry is like viewBackup, also for a backup whose manifest cannot be read.
func viewEntry(e store.Entry) backupView {
	if e.Manifest == nil {
		return backupView{Taken: e.Taken.UTC().Format(time.RFC3339), ID: e.ID.String(), VolumeID: e.Volume.String()}
	}
	return viewBackup(e.Manifest)
}

func backupLs(r *term.Remote) *cobra.Command {
	withRemoved := false
	cmd := &cobra.Command{
		Use: "ls URL [VOLUME]", Short: "List the backups in an object store", Args: cobra.RangeArgs(1, 2),
		Long: `List the backups in an object store, by volume, in the order in which they were made. No
cluster is needed. restore, verify and rm take the id of a backup in place of VOLUME.

` + storeHelp,
		RunE: func(cmd *cobra.Command, args []string) error {
			var selector *string
			if len(args) > 1 {
				selector = &args[1]
			}
			all, err := backup.List(cmd.Context(), r, storeAt(cmd, args[0]), selector, withRemoved)
			if err != nil {
				return err
			}
			return printBackups(r, all)
		},
	}
	cmd.Flags().BoolVar(&withRemoved, "removed", false, "also list removed backups that are not deleted yet")
	term.FlagOnly(cmd, "removed")
	return cmd
}

// printBackups prints the backups. It returns an error for each manifest that cannot be read.
func printBackups(r *term.Remote, all []store.Entry) error {
	_, bad := store.Manifests(all)
	all = slices.DeleteFunc(all, func(e store.Entry) bool { return e.Err != nil })
	slices.SortStableFunc(all, func(a, b store.Entry) int { return strings.Compare(a.Name(), b.Name()) })
	views := make([]listedBackupView, len(all))
	for i, e := range all {
		views[i] = listedBackupView{viewEntry(e), e.Removed, e.Warning()}
	}
	err := r.Print(views, func(w io.Writer) {
		fmt.Fprintln(w, "VOLUME\tTAKEN\tSIZE\tSTORED\tUUID OF THE VOLUME\tBACKUP")
		for _, e := range all {
			m, id := e.Manifest, e.ID.Short()
			if e.Removed {
				id += " (removed)"
			}
			fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\t%s\n", m.Name, m.Taken.Local().Format(store.DateFormat),
				units.FormatSize(m.SizeBytes), units.FormatSize(m.StoredBytes+m.ReusedBytes), m.Volume, id)
		}
	})
	for _, v := range views {
		if v.DateWarning != "" {
			fmt.Fprintf(r.Err, "firn: %s\n", v.DateWarning)
		}
	}
	return errors.Join(append(bad, err)...)
}
