// Package fio parses the reports of fio.
package fio

import (
	"bytes"
	"encoding/json"
	"fmt"
)

// Job is the report of one job.
type Job struct {
	Error       int
	Read, Write Side
	UserCPU     float64 `json:"usr_cpu"` // percent of the runtime
	SystemCPU   float64 `json:"sys_cpu"`
	RuntimeMS   int64   `json:"job_runtime"`
}

// Side is the result of a job in one direction. Times are in nanoseconds.
type Side struct {
	Bytes          int64   `json:"io_bytes"`
	Operations     int64   `json:"total_ios"`
	PerSecond      float64 `json:"iops"`
	BytesPerSecond float64 `json:"bw_bytes"`
	// Latency includes the time to submit an operation; Completion does not.
	Latency    struct{ Max float64 }                 `json:"lat_ns"`
	Completion struct{ Percentile map[string]int64 } `json:"clat_ns"`
}

// Parse reads the report of a single job that ran with --output-format=json. It returns an error if the
// job failed.
func Parse(report []byte) (Job, error) {
	// Engines print notes to the same stream before the JSON.
	text := report[max(0, bytes.IndexByte(report, '{')):]
	var all struct{ Jobs []Job }
	if err := json.Unmarshal(text, &all); err != nil || len(all.Jobs) != 1 {
		return Job{}, fmt.Errorf("fio reports %d jobs: %v\n%s", len(all.Jobs), err, report)
	}
	if e := all.Jobs[0].Error; e != 0 {
		return Job{}, fmt.Errorf("fio ended with error %d", e)
	}
	return all.Jobs[0], nil
}
