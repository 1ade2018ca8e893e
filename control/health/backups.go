package health

import (
	"cmp"
	"fmt"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/textfmt"
)

// maxBackupProblems bounds the backups that get a separate warning, because a single unreachable object store fails
// the backups of all volumes.
const maxBackupProblems = 5

// backupProblems reports backups that have failed, are lost or overdue, or are dated in the future.
func backupProblems(volumes []*api.Volume, now time.Time) (out []*api.Problem) {
	for _, v := range volumes {
		for _, b := range v.Backups {
			if !WarnsOf(b, now) {
				continue
			}
			p := backupProblem(v.Name, b, now)
			if b.ByPolicy {
				p.Remedy = policyRemedy(v)
			}
			out = append(out, p)
		}
	}
	for _, v := range volumes {
		out = append(out, upkeepProblems(v)...)
	}
	if more := len(out) - maxBackupProblems; more > 0 {
		out = append(out[:maxBackupProblems], &api.Problem{Code: api.ProblemBackupsMore, Severity: api.SeverityWarning,
			What:   fmt.Sprintf("%d more %s overdue or failing", more, pluralIs(more, "backup")),
			Remedy: "`firn volume ls` marks their volumes"})
	}
	return out
}

func backupProblem(volume string, b *api.VolumeBackup, now time.Time) *api.Problem {
	at := func(seconds int64) string { return time.Unix(seconds, 0).UTC().Format("2006-01-02 15:04 UTC") }
	what := fmt.Sprintf("volume %s has no backup since %s", volume, at(b.Taken))
	store := textfmt.Quote(cmp.Or(b.Store, "URL"))
	if b.Encrypted {
		store += " --store-key FILE"
	}
	next := fmt.Sprintf("run `firn backup %s %s`", volume, store)
	code := api.ProblemBackupOverdue
	switch {
	case b.Lost != "":
		code = api.ProblemBackupLost
		what = fmt.Sprintf("the last backup of volume %s, of %s, is %s in %s", volume, at(b.Taken), b.Lost, b.Store)
		if b.Failed != 0 {
			what += fmt.Sprintf(", and the one at %s failed: %s", at(b.Failed), b.Error)
		}
		if b.Lost == api.BackupMissing {
			next = "see that the store is mounted, and " + next
		}
	case b.State == api.BackupFailed:
		code = api.ProblemBackupFailed
		what = fmt.Sprintf("the backup of volume %s failed at %s: %s", volume, at(b.Failed), b.Error)
	case b.Taken == 0:
		what = fmt.Sprintf("the first backup of volume %s is overdue", volume)
	case isAhead(b, now):
		code = api.ProblemBackupInFuture
		what = fmt.Sprintf("the last backup of volume %s is dated %s, ahead of now, so its age is unknown", volume,
			at(b.Taken))
		next = "check the clocks of the gateways, and " + next
	}
	if b.Running {
		next = "wait for the one that is running"
	}
	// Older builds have recorded the text of a store as it came.
	return &api.Problem{Code: code, Severity: api.SeverityWarning, What: textfmt.Printable(what),
		Remedy: fmt.Sprintf("%s; if there will be no more backups to that store, `firn backup dismiss %s`", next,
			strings.TrimSpace(volume+" "+quoted(b.Store)))}
}

// quoted returns a store's URL as an argument for a shell, or nothing if the URL is unknown.
func quoted(store string) string {
	if store == "" {
		return ""
	}
	return textfmt.Quote(store)
}

// WarnsOf reports whether `firn health` WarnsOf of b.
func WarnsOf(b *api.VolumeBackup, now time.Time) bool {
	return b.State != api.BackupOK || isAhead(b, now)
}

// isAhead reports whether a wrong clock has dated the last backup.
func isAhead(b *api.VolumeBackup, now time.Time) bool {
	return meta.Backup{Taken: b.Taken}.Ahead(now)
}
