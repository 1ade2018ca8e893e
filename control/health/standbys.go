package health

import (
	"fmt"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
)

// standbyProblems reports standbys that are stuck or too far behind, and volumes that are writable at two sites.
func standbyProblems(volumes []*api.Volume, now time.Time) (out []*api.Problem) {
	add := func(code, what, remedy string) {
		out = append(out, &api.Problem{Code: code, Severity: api.SeverityWarning, What: what, Remedy: remedy})
	}
	lag := func(who string, s *api.Standby, remedy string) {
		switch {
		case meta.Backup{Taken: s.Taken}.Ahead(now):
			add(api.ProblemStandbyBehind, who+" has a backup that is dated ahead of now, so its lag is unknown",
				"check the clocks of both sites")
		case s.TooFarBehind():
			add(api.ProblemStandbyBehind, fmt.Sprintf("%s is %s, and should be at most %v", who, s.Lag(),
				time.Duration(s.MaxLagSeconds)*time.Second), remedy)
		}
	}
	for _, v := range volumes {
		if s := v.Standby; s.GetProblem() != "" {
			add(api.ProblemStandbyStuck, fmt.Sprintf("standby %s is %s: %s", v.Name, s.Lag(), s.Problem),
				"it goes on by itself once that is repaired")
		} else if s != nil {
			lag("standby "+v.Name, s, fmt.Sprintf(
				"see that the other site makes backups or, if it is gone or demoted, run `firn volume promote %s`",
				v.Name))
		}
		for _, s := range v.Standbys {
			lag(fmt.Sprintf("the standby of volume %s in cluster %.8s", v.Name, s.Cluster), s, fmt.Sprintf(
				"run `firn health` there or, if it is gone for good, `firn volume forget-standbys %s`", v.Name))
		}
		if v.PromotedIn != "" {
			add(api.ProblemStandbyPromoted,
				fmt.Sprintf("volume %s was promoted in cluster %.8s, and is writable here, too", v.Name, v.PromotedIn),
				fmt.Sprintf("stop its clients at the site that is to give way, and run `firn volume follow STORE %s` there",
					v.Name))
		}
	}
	return out
}
