package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/cmd/firn/console"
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

func view(m *store.Manifest) backupView {
	return backupView{m.Name, m.Taken.UTC().Format(time.RFC3339), m.SizeBytes, m.StoredBytes, m.ID.String(),
		m.Volume.String(), m.Cluster.String(), m.ReusedBytes}
}

// minutes is the time layout for listing backups, and for --at.
const minutes = store.DateFormat

// listedView is a backup in a list, as --json shows it.
type listedView struct {
	backupView
	Removed bool `json:"removed,omitempty"`
	// DateWarning is set if Taken is suspicious.
	DateWarning string `json:"date_warning,omitempty"`
}

// entryView is like view, also for a backup whose manifest cannot be read.
func entryView(e store.Entry) backupView {
	if e.Manifest == nil {
		return backupView{Taken: e.Taken.UTC().Format(time.RFC3339), ID: e.ID.String(), VolumeID: e.Volume.String()}
	}
	return view(e.Manifest)
}

func list(r *console.Remote) *cobra.Command {
	withRemoved := false
	cmd := &cobra.Command{
		Use: "ls URL [VOLUME]", Short: "List the backups in an object store", Args: cobra.RangeArgs(1, 2),
		Long: `List the backups in an object store, by volume, in the order in which they were made. No
cluster is needed. restore, verify and rm take the id of a backup in place of VOLUME.

` + urlHelp,
		RunE: func(cmd *cobra.Command, args []string) error {
			s, err := openStore(r, args[0])
			if err != nil {
				return err
			}
			var found [][]store.Entry
			err = r.Waiting(cmd.Context(), "reading the backups", func(ctx context.Context) (err error) {
				if len(args) > 1 {
					found, err = s.Select(ctx, args[1])
				} else {
					found, err = s.Histories(ctx)
				}
				return err
			})
			if err != nil {
				return err
			}
			slices.SortStableFunc(found, func(a, b []store.Entry) int {
				return a[len(a)-1].Date.Compare(b[len(b)-1].Date)
			})
			all := slices.Concat(found...)
			if !withRemoved {
				all = store.Listed(all)
			}
			return printList(r, all)
		},
	}
	cmd.Flags().BoolVar(&withRemoved, "removed", false, "also list removed backups that are not deleted yet")
	console.FlagOnly(cmd, "removed")
	return cmd
}

// printList prints the backups. It returns an error for each manifest that cannot be read.
func printList(r *console.Remote, all []store.Entry) error {
	_, bad := store.Manifests(all)
	all = slices.DeleteFunc(all, func(e store.Entry) bool { return e.Err != nil })
	slices.SortStableFunc(all, func(a, b store.Entry) int { return strings.Compare(a.Name(), b.Name()) })
	views := make([]listedView, len(all))
	for i, e := range all {
		views[i] = listedView{entryView(e), e.Removed, e.Warning()}
	}
	err := r.Print(views, func(w io.Writer) {
		fmt.Fprintln(w, "VOLUME\tTAKEN\tSIZE\tSTORED\tUUID OF THE VOLUME\tBACKUP")
		for _, e := range all {
			m, id := e.Manifest, e.ID.Short()
			if e.Removed {
				id += " (removed)"
			}
			fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\t%s\n", m.Name, m.Taken.Local().Format(minutes),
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
