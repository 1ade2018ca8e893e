package health

import (
	"fmt"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/textfmt"
)

// scrubProblem warns for as long as scrubbing is paused anywhere, so no wrong clock can hide a pause.
func scrubProblem(disks []*api.DiskScrub) []*api.Problem {
	var oldest *api.DiskScrub
	paused := 0
	for _, d := range disks {
		if d.State != api.ScrubPaused {
			continue
		}
		if paused++; oldest == nil || d.PausedSince < oldest.PausedSince {
			oldest = d
		}
	}
	if oldest == nil {
		return nil
	}
	what := fmt.Sprintf("scrubbing is paused on disk %s of node %d since %s", oldest.Disk, oldest.Node,
		time.Unix(oldest.PausedSince, 0).UTC().Format(time.DateOnly))
	if paused > 1 {
		what += fmt.Sprintf(", and on %d more %s", paused-1, textfmt.Plural(paused-1, "disk"))
	}
	return []*api.Problem{{Code: api.ProblemScrubPaused, Severity: api.SeverityWarning, What: what,
		Remedy: "data that nobody reads can rot unnoticed: go on with `firn disk scrub resume`"}}
}
