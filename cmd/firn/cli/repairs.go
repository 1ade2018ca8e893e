package cli

import (
	"fmt"
	"io"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

// backlogLine sums up the copies that drains and additional replicas still need.
func backlogLine(b *api.Backlog) string {
	line := fmt.Sprintf("still to move or add: %d %s with about %s", b.Replicas,
		textfmt.Plural(int(b.Replicas), "replica"), units.FormatSize(b.Bytes))
	if b.LeftSeconds > 0 {
		line += fmt.Sprintf(", %v at this pace", time.Duration(b.LeftSeconds)*time.Second)
	}
	return line
}

// reasons holds the display text for each reason to replace a replica.
var reasons = map[string]string{api.RepairLost: "lost", api.RepairDrain: "drained",
	api.RepairBalance: "fuller disk", api.RepairZone: "shared zone"}

// maxRepairLines bounds the number of lines shown, since a node has hundreds of replicas.
const maxRepairLines = 20

// writeRepairs lists the replicas that are being repaired. Those that are being copied come first.
func writeRepairs(w io.Writer, rs []*api.Repair) {
	fmt.Fprintln(w, "NEW COPY OF\tON NODE\tIN PLACE OF\tSTATE\tDONE\tDATA\tLEFT")
	lines := 0
	for _, copying := range []bool{true, false} {
		for _, r := range rs {
			if (r.State == api.RepairCopying) != copying {
				continue
			}
			if lines++; lines > maxRepairLines {
				continue
			}
			state, done, data, left := r.State, "-", "-", "-"
			if r.FromNode != 0 {
				state = fmt.Sprintf("%s from node %d", r.State, r.FromNode)
			}
			if r.TotalChunks > 0 {
				done = fmt.Sprintf("%.0f%%", 100*float64(r.DoneChunks)/float64(r.TotalChunks))
				data = fmt.Sprintf("%s of %s", units.FormatSize(r.Bytes), units.FormatSize(r.TotalBytes))
			}
			if r.LeftSeconds > 0 {
				left = (time.Duration(r.LeftSeconds) * time.Second).String()
			}
			place := "nothing: it was behind"
			switch {
			case r.Added:
				place = "nothing: it is added"
			case r.Replaces != 0:
				place = fmt.Sprintf("replica %d, node %d", r.Replaces, r.ReplacesNode)
				if why := reasons[r.Reason]; why != "" {
					place += ": " + why
				}
			}
			fmt.Fprintf(w, "group %d replica %d\t%d\t%s\t%s\t%s\t%s\t%s\n",
				r.Group, r.Replica, r.Node, place, state, done, data, left)
		}
	}
	if lines > maxRepairLines {
		fmt.Fprintf(w, "and %d more; --json lists all\n", lines-maxRepairLines)
	}
}
