package health

import (
	"testing"
	"time"

	"firn.io/firn/api"
)

func TestStandbyProblems(t *testing.T) {
	now := time.Unix(1_800_000_000, 0)
	late := &api.Standby{Backup: "b", BehindSeconds: 301, MaxLagSeconds: 300}
	for v, want := range map[*api.Volume]string{
		{Standby: &api.Standby{BehindSeconds: 300, MaxLagSeconds: 300}}: "",

		{Standby: late}:                                    api.ProblemStandbyBehind,
		{Standbys: []*api.Standby{late}}:                   api.ProblemStandbyBehind,
		{Standby: &api.Standby{Taken: now.Unix() + 86400}}: api.ProblemStandbyBehind,
		{Standby: &api.Standby{Problem: "no room"}}:        api.ProblemStandbyStuck,
		{PromotedIn: "c"}:                                  api.ProblemStandbyPromoted,
	} {
		got := ""
		for _, p := range standbyProblems([]*api.Volume{v}, now) {
			got += p.Code
		}
		if got != want {
			t.Errorf("%v: %q, want %q", v, got, want)
		}
	}
}
