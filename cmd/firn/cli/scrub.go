package cli

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/apijson"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

func diskScrub(r *term.Remote) *cobra.Command {
	verb := func(name, short string, method func(api.ScrubsClient, context.Context, *api.ScrubRequest,
		...grpc.CallOption) (*api.ScrubResponse, error)) *cobra.Command {
		return &cobra.Command{Use: name + " [ID]", Short: short, Args: cobra.MaximumNArgs(1),
			RunE: func(cmd *cobra.Command, args []string) error {
				req := &api.ScrubRequest{}
				if len(args) > 0 {
					if req.Disk = args[0]; req.Disk == "" {
						return block.Errorf(block.Invalid, "the disk's id is empty; leave it out to mean all disks")
					}
				}
				var answer *api.ScrubResponse
				if err := r.Waiting(cmd.Context(), "asking the nodes", func(ctx context.Context) (err error) {
					answer, err = method(r.API().Scrubs, ctx, req)
					return err
				}); err != nil {
					return err
				}
				return r.Print(listOf(answer.Disks), func(w io.Writer) { writeScrubs(w, answer.Disks) })
			}}
	}
	cmd := verb("scrub", "Show, start and pause the search for rotten data", api.ScrubsClient.List)
	cmd.Long = `Show how far scrubbing is, on one disk or on all.

Nodes read all their data within two weeks, and repair from other replicas what has
rotted. Progress and pauses outlast restarts.`
	cmd.AddCommand(verb("status", "Show how far scrubbing is, and what it has found", api.ScrubsClient.List),
		verb("start", "Check one disk or all now, as fast as clients allow", api.ScrubsClient.Start),
		verb("pause", "Stop scrubbing until it is resumed or started", api.ScrubsClient.Pause),
		verb("resume", "Go on where scrubbing was paused", api.ScrubsClient.Resume))
	return cmd
}

func writeScrubs(w io.Writer, disks []*api.DiskScrub) {
	fmt.Fprintln(w, "NODE\tDISK\tSTATE\tCHECKED\tLEFT\tLAST PASS\tDAMAGED")
	for _, d := range disks {
		checked, left, found := "-", "-", "-"
		if d.State != api.ScrubUnknown {
			checked = fmt.Sprintf("%d%% of %s", 100*d.CheckedBytes/max(1, d.TotalBytes), units.FormatSize(d.TotalBytes))
			found = "none"
		}
		if d.LeftSeconds > 0 {
			left = (time.Duration(d.LeftSeconds) * time.Second).String()
		}
		if d.Damaged+d.LastDamaged+d.Unrepaired > 0 {
			found = fmt.Sprintf("%d in this pass, %d in the last, %d not repaired",
				d.Damaged, d.LastDamaged, d.Unrepaired)
		}
		fmt.Fprintf(w, "%d\t%s\t%s\t%s\t%s\t%s\t%s\n", d.Node, d.Disk, d.State, checked, left,
			textfmt.OrDash(apijson.Time(d.LastEnded)), found)
	}
	for _, d := range disks {
		if d.Problem != "" {
			fmt.Fprintf(w, "disk %s: %s\n", d.Disk, d.Problem)
		}
	}
}
