package control

import (
	"fmt"

	"firn.io/firn/api"
	"firn.io/firn/internal/units"
)

func quotaProblems(volumes []*api.Volume) (out []*api.Problem) {
	for _, v := range volumes {
		if !v.NearQuota() {
			continue
		}
		out = append(out, &api.Problem{Severity: api.SeverityWarning,
			What: fmt.Sprintf("volume %s uses %s of its quota of %s; at that, it takes no new data", v.Name,
				units.FormatSize(v.OwnBytes()), units.FormatSize(v.QuotaBytes)),
			Remedy: fmt.Sprintf("trim or delete data in it, or raise the quota: `firn volume set %s quota=SIZE`",
				v.Name)})
	}
	return out
}
