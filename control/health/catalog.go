package health

import (
	"fmt"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
)

// maxDamagedRecords is how many damaged records are named at a time.
const maxDamagedRecords = 16

// DamagedRecords returns a problem for each damaged key of the catalog.
func DamagedRecords(keys []string) (out []*api.Problem) {
	for _, key := range keys[:min(len(keys), maxDamagedRecords)] {
		out = append(out, &api.Problem{Code: api.ProblemCatalogDamaged, Severity: api.SeverityError,
			What:   fmt.Sprintf("the record with the key %q in etcd is damaged, and what needs it is refused", key),
			Remedy: "if this outlasts a restart of the server, " + meta.DropDamaged})
	}
	return out
}

// CatalogUnreadable returns the problem that a status has met a damaged record, before a scrub has found it.
func CatalogUnreadable(err error) *api.Problem {
	return &api.Problem{Code: api.ProblemCatalogDamaged, Severity: api.SeverityError, What: err.Error(),
		Remedy: "first look again in a minute: joined servers replace a damaged member of etcd by themselves"}
}
