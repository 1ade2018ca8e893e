package api

// The severities of a Problem. One error makes a cluster unhealthy.
const (
	SeverityError   = "error"
	SeverityWarning = "warning"
)

// Healthy reports whether none of the problems makes a cluster unhealthy.
func Healthy(problems []*Problem) bool {
	for _, p := range problems {
		if p.Severity == SeverityError {
			return false
		}
	}
	return true
}

// The reasons for a Repair.
const (
	RepairLost    = "lost"    // the old replica is lost, or its node has been away for too long
	RepairDrain   = "drain"   // the old replica's disk or node is being drained
	RepairZone    = "zone"    // the old replica shares its zone with others of its group
	RepairBalance = "balance" // the old replica's disk is fuller than others
	RepairAdded   = "added"   // a volume wants more replicas
	RepairBehind  = "behind"  // the replica is too far behind to catch up from the log
)

// The states of a Repair. Each describes the new replica.
const (
	RepairOrdered = "ordered"  // its node has not created it yet
	RepairJoining = "joining"  // its group is adding it, or it is catching up from the log
	RepairWaiting = "waiting"  // it is waiting for its turn to be copied
	RepairCopying = "copying"  // it is being copied from another replica's state
	RepairGivenUp = "given up" // the new replica is lost; the group drops it
)

// The states of a VolumeBackup.
const (
	BackupOK      = "ok"
	BackupOverdue = "overdue" // the next backup is late by more than half the interval
	BackupFailed  = "failed"  // the most recent attempt failed, or the store has lost the last backup
)

// The ways in which a store has lost a backup.
const (
	BackupMissing = "missing" // it has no manifest
	BackupDamaged = "damaged" // something that it needs is gone or has changed
)

// BackupState returns the worst state among the volume's backups.
func (v *Volume) BackupState() string {
	worst := BackupOK
	for _, b := range v.Backups {
		if b.State != BackupOK && worst != BackupFailed {
			worst = b.State
		}
	}
	return worst
}
