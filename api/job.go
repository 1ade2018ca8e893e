package api

import "firn.io/firn/internal/block"

// The kinds of jobs that the cluster runs.
const (
	JobBackup   = "backup"
	JobUpkeep   = "upkeep"
	JobRevert   = "revert"
	JobFlatten  = "flatten"
	JobOffload  = "offload"
	JobRecall   = "recall"
	JobWarm     = "warm"
	JobSchedule = "schedule"
	JobDrain    = "drain"
)

// JobLiveRestore copies the data of a live restore.
const JobLiveRestore = "live-restore"

// The states of a job.
const (
	JobRunning  = "running"
	JobDone     = "done"
	JobFailed   = "failed"
	JobCanceled = "canceled"
)

// The units of a job's progress.
const (
	UnitBytes    = "bytes"
	UnitChunks   = "chunks"
	UnitReplicas = "replicas"
)

// Err returns why the job has failed or was canceled, or nil.
func (j *Job) Err() error {
	switch j.GetState() {
	case JobFailed:
		return block.Errorf(block.Kind(j.ErrorKind), "%s", j.Error)
	case JobCanceled:
		return block.Errorf(block.Canceled, "job %.8s was canceled", j.Id)
	}
	return nil
}
