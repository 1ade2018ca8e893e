package main

import (
	"cmp"
	"context"
	"fmt"
	"os/exec"
	"strconv"
	"time"

	"firn.io/firn/test/fio"
)

// volumeBytes is the size of the volume on every server.
const volumeBytes = 1 << 30

type job struct {
	name       string
	rw         string
	blockBytes int
	depth      int
	// sizeBytes is the part of the volume that is used; 0 means all of it. ioBytes is the total to
	// write or read; 0 means one pass over that part, unless the job has a time limit.
	sizeBytes, ioBytes int64
	distribution       string // distribution of random offsets, by fio's name; uniform if empty
	// settles means that the job also counts what the index writes up to the next checkpoint, which
	// can take a minute.
	settles bool
	// scattered means that the volume is first overwritten at random for scatterTime, and then left idle for
	// restTime. Such a job runs only on Firn.
	scattered bool
}

const (
	scatterTime = time.Minute
	restTime    = time.Minute
)

var jobs = []job{
	{name: "4 KiB random read, 1", rw: "randread", blockBytes: 4096, depth: 1},
	{name: "4 KiB random read, 32", rw: "randread", blockBytes: 4096, depth: 32},
	{name: "4 KiB random write, 1", rw: "randwrite", blockBytes: 4096, depth: 1},
	{name: "4 KiB random write, 32", rw: "randwrite", blockBytes: 4096, depth: 32, settles: true},
	{name: "1 MiB read, 4", rw: "read", blockBytes: 1 << 20, depth: 4},
	{name: "1 MiB write, 4", rw: "write", blockBytes: 1 << 20, depth: 4},
	{name: "1 MiB read after these writes, 4", rw: "read", blockBytes: 1 << 20, depth: 4},
	{name: "1 MiB read after a minute of random writes and an idle one, 4", rw: "read", blockBytes: 1 << 20, depth: 4,
		scattered: true},
}

func (j job) writes() bool { return j.rw == "write" || j.rw == "randwrite" }

type fioResult struct {
	ops         int64
	bytes       int64
	iops        float64
	bytesPerSec float64
	median, p99 time.Duration
	p999        time.Duration
	longest     time.Duration
	clientCPU   time.Duration
}

// runFio runs one job for the given time, or for one pass over the volume if each is 0.
func runFio(ctx context.Context, uri string, j job, each time.Duration) (fioResult, error) {
	args := []string{"--name=bench", "--rw=" + j.rw,
		"--bs=" + strconv.Itoa(j.blockBytes), "--iodepth=" + strconv.Itoa(j.depth),
		"--size=" + strconv.FormatInt(cmp.Or(j.sizeBytes, volumeBytes), 10), "--randrepeat=1", "--norandommap",
		"--refill_buffers", "--output-format=json"}
	if uri == cephImage {
		args = append(args, "--ioengine=rbd", "--pool=rbd", "--rbdname=bench")
	} else {
		args = append(args, "--ioengine=nbd", "--uri="+uri)
	}
	if j.ioBytes > 0 {
		args = append(args, "--io_size="+strconv.FormatInt(j.ioBytes, 10))
	}
	if j.distribution != "" {
		args = append(args, "--random_distribution="+j.distribution)
	}
	if each > 0 {
		args = append(args, "--time_based", "--runtime="+strconv.Itoa(int(each.Seconds())))
	}
	cmd := exec.CommandContext(ctx, "fio", args...)
	out, err := cmd.Output()
	if err != nil {
		if e, ok := err.(*exec.ExitError); ok {
			return fioResult{}, fmt.Errorf("fio: %w: %s%s", err, out, e.Stderr)
		}
		return fioResult{}, fmt.Errorf("fio: %w", err)
	}
	f, err := fio.Parse(out)
	if err != nil {
		return fioResult{}, err
	}
	side := f.Read
	if j.writes() {
		side = f.Write
	}
	return fioResult{
		ops:         side.Operations,
		bytes:       side.Bytes,
		iops:        side.PerSecond,
		bytesPerSec: side.BytesPerSecond,
		median:      time.Duration(side.Completion.Percentile["50.000000"]),
		p99:         time.Duration(side.Completion.Percentile["99.000000"]),
		p999:        time.Duration(side.Completion.Percentile["99.900000"]),
		longest:     time.Duration(side.Latency.Max),
		clientCPU: time.Duration((f.UserCPU + f.SystemCPU) / 100 * float64(f.RuntimeMS) *
			float64(time.Millisecond)),
	}, nil
}
