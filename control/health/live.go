package health

import (
	"fmt"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
)

// LiveRestore is a volume that reads a backup, or whose snapshots do.
type LiveRestore struct {
	Volume *api.Volume
	// Job copies the data. It is zero if there is none yet.
	Job meta.JobMeta
	// Snapshots still read the backup, although the volume is whole.
	Snapshots []string
}

func liveRestoreProblems(all []LiveRestore) (out []*api.Problem) {
	warn := func(code, remedy, what string, args ...any) {
		out = append(out, &api.Problem{Code: code, Severity: api.SeverityWarning, What: fmt.Sprintf(what, args...),
			Remedy: remedy})
	}
	for _, r := range all {
		switch v := r.Volume; {
		case len(r.Snapshots) > 0:
			which := r.Snapshots[0]
			if more := len(r.Snapshots) - 1; more > 0 {
				which += fmt.Sprintf(" and %d more", more)
			}
			warn(api.ProblemSnapshotNeedsBackup,
				"keep that store until you have removed these snapshots, and flattened or removed their clones",
				"snapshots that were taken during a live restore still read from %s: %s", v.SnapshotsNeed, which)
		case v.RestoringFrom == "":
		case r.Job.State == api.JobCanceled:
			warn(api.ProblemRestoreWaits, fmt.Sprintf("go on with `firn volume flatten %s`", v.Name),
				"the live restore of volume %s was canceled, so it still reads from %s", v.Name, v.RestoringFrom)
		case r.Job.Waiting != "":
			warn(api.ProblemRestoreWaits, "it goes on by itself once that is put right",
				"the live restore of volume %s waits: %s", v.Name, r.Job.Waiting)
		}
	}
	return out
}

// ReadsWait returns the problem of a volume whose backup a gateway cannot read.
func ReadsWait(gateway string, v meta.VolumeMeta, why error) *api.Problem {
	return &api.Problem{Code: api.ProblemRestoreReadsWait, Severity: api.SeverityError,
		What: fmt.Sprintf("reads of volume %s wait, since gateway %s cannot read %s: %v", v.Name, gateway, v.Source,
			why),
		Remedy: fmt.Sprintf("bring the store back, and they go on by themselves; `firn store test %s` checks it",
			v.Source.Store)}
}
