package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"firn.io/firn/cluster/clusterpb"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/block"
	store "firn.io/firn/tier/backup"
)

// reportEvery is how often a running backup reports to the cluster. After three such intervals without a
// report, `firn health` considers the backup dead.
const reportEvery = 5 * time.Minute

// reported calls run, which makes the backup m, and reports its status to the cluster. A report that
// fails does not fail the backup.
func (j *job) reported(ctx context.Context, m *store.Manifest, run func() error) error {
	ctx, volume := context.WithoutCancel(ctx), m.Volume.String()
	send := func(r *clusterpb.ReportBackupRequest) error {
		r.VolumeId, r.Store = volume, j.url
		if j.every.Age != console.Never {
			r.EverySeconds = int64(time.Duration(j.every.Age).Seconds())
		}
		ctx, cancel := context.WithTimeout(ctx, abandonTime)
		defer cancel()
		return j.Dial(ctx, "reporting the backup", func(ctx context.Context, conn *grpc.ClientConn) error {
			_, err := clusterpb.NewBackupsClient(conn).ReportBackup(ctx, r)
			return err
		})
	}
	_ = send(&clusterpb.ReportBackupRequest{}) // if this report is lost, the final one makes up for it
	ended := make(chan struct{})
	var beating sync.WaitGroup
	beating.Go(func() {
		tick := time.NewTicker(reportEvery)
		defer tick.Stop()
		for {
			select {
			case <-tick.C:
				_ = send(&clusterpb.ReportBackupRequest{})
			case <-ended:
				return
			}
		}
	})
	err := run()
	close(ended)
	beating.Wait()
	if err != nil {
		// If this report is lost too, the backup counts as failed once it has been silent long enough.
		_ = send(&clusterpb.ReportBackupRequest{Error: strings.ToValidUTF8(err.Error(), "?")})
		return err
	}
	err = send(&clusterpb.ReportBackupRequest{Taken: m.Taken.Unix()})
	if err != nil && !errors.Is(err, block.Unsupported) { // older gateways take no reports
		fmt.Fprintf(j.Err, "firn: the backup is complete, but `firn health` does not know, and may warn until the next one: %v\n",
			err)
	}
	return nil
}

// dismissedView is what `firn backup dismiss` has done, as --json shows it.
type dismissedView struct {
	Volume string   `json:"volume"`
	Stores []string `json:"stores"`
}

func dismiss(r *console.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "dismiss VOLUME", Short: "End the warnings about a volume's backups", Args: cobra.ExactArgs(1),
		Long: `End the warnings about backups of a volume that have failed or are overdue, for when there
will be no more backups to that store. No backup and no snapshot is removed.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			out := dismissedView{Volume: args[0], Stores: []string{}}
			err := r.Dial(cmd.Context(), "ending the warnings", func(ctx context.Context, conn *grpc.ClientConn) error {
				done, err := clusterpb.NewBackupsClient(conn).DismissBackups(ctx,
					&clusterpb.DismissBackupsRequest{Volume: args[0]})
				out.Stores = append(out.Stores, done.GetStores()...)
				return err
			})
			if err != nil {
				return err
			}
			return r.Print(out, func(w io.Writer) {
				for _, url := range out.Stores {
					fmt.Fprintf(w, "no more backups of %s to %s are expected\n", out.Volume, url)
				}
				if len(out.Stores) == 0 {
					fmt.Fprintf(w, "no warning about backups of %s is left\n", out.Volume)
				}
			})
		},
	}
}
