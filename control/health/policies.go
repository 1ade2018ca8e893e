package health

import (
	"fmt"

	"firn.io/firn/api"
)

// upkeepProblems reports what the pruning and verifying of a volume's backups have run into.
func upkeepProblems(v *api.Volume) (out []*api.Problem) {
	p := v.BackupPolicy
	again := fmt.Sprintf("`firn volume set %s backup=%s` checks again at once", v.Name, p.GetStore())
	if p.GetDamage() != "" {
		out = append(out, &api.Problem{Code: api.ProblemBackupDamaged, Severity: api.SeverityWarning,
			What: fmt.Sprintf("volume %s has damaged backups in store %s: %s", v.Name, p.Store, p.Damage),
			Remedy: fmt.Sprintf("the next backup stores the data again; `firn backup verify %s %s` lists the damaged ones, `firn backup rm` deletes them for good, and %s",
				p.Store, v.Name, again)})
	}
	if p.GetUpkeepError() != "" {
		out = append(out, &api.Problem{Code: api.ProblemBackupUpkeep, Severity: api.SeverityWarning,
			What:   fmt.Sprintf("the backups of volume %s are not pruned or verified: %s", v.Name, p.UpkeepError),
			Remedy: fmt.Sprintf("see `firn store test %s`; after a repair, %s", p.Store, again)})
	}
	return out
}

// policyRemedy is the remedy for a failed or overdue backup that the cluster makes by itself.
func policyRemedy(v *api.Volume) string {
	return fmt.Sprintf("the cluster keeps trying: see `firn job ls` and `firn store test %s`; `firn volume backup %s` tries at once",
		v.BackupPolicy.GetStore(), v.Name)
}
