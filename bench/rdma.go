package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"firn.io/firn/test/process"
)

const (
	rdmaRounds      = 5
	rdmaVolumeBytes = 256 << 20
	// A small disk soon uses its segments again, so that making new ones is not measured.
	rdmaDiskBytes = 1 << 30
)

// rdmaWays are the clusters that take turns, with their settings. The first is the base.
var rdmaWays = []string{"FIRN_RDMA=false", "FIRN_RDMA=true", "FIRN_RDMA=true FIRN_RDMA_MIN=4K"}

var rdmaJobs = []struct {
	job
	aim string
}{
	{job{name: "1 MiB write, 4", rw: "write", blockBytes: 1 << 20, depth: 4, sizeBytes: rdmaVolumeBytes}, "0.75"},
	{job{name: "1 MiB read, 4", rw: "read", blockBytes: 1 << 20, depth: 4, sizeBytes: rdmaVolumeBytes}, "-"},
	{job{name: "4 KiB random write, 32", rw: "randwrite", blockBytes: 4096, depth: 32, sizeBytes: rdmaVolumeBytes},
		"1.1"},
}

// measureRDMA compares UCX with TCP over loopback. UCX uses shared memory, unless UCX_TLS names a card's transport.
func measureRDMA(ctx context.Context, firn, dir string, o options) ([]string, error) {
	firn, err := process.InstallUCX(firn, dir)
	if err != nil {
		return nil, err
	}
	fabric := "UCX_TLS=" + cmp.Or(os.Getenv("UCX_TLS"), "sm")
	var ways []*running
	for i, settings := range rdmaWays {
		r, err := startWithSettings(ctx, firn, filepath.Join(dir, fmt.Sprint(i)), fabric+" "+settings)
		if err != nil {
			return nil, err
		}
		defer r.stop()
		ways = append(ways, r)
		fill := rdmaJobs[0].job
		fill.ioBytes = rdmaDiskBytes
		if _, err := runFio(ctx, r.uri, fill, 0); err != nil {
			return nil, errors.Join(err, r.died())
		}
	}
	lines := []string{"", "### UCX against TCP", "",
		fmt.Sprintf("Three nodes and a gateway without a cache, `%s`. Processor time per operation of all servers, with their `firn-ucx`: the median of %d rounds by turns, and the range of the ratios.",
			fabric, rdmaRounds), "",
		"| job, in flight | TCP | `--rdma` | aim, at most | `--rdma --rdma-min 4K` |", "|---|---|---|---|---|"}
	for _, j := range rdmaJobs {
		costs := make([][]float64, len(ways)) // microseconds of the base, and ratios of the others
		for round := range rdmaRounds {
			for i, r := range ways {
				cost, err := r.costWithDrivers(ctx, j.job, max(o.each/2, time.Second))
				if err == nil && i > 0 {
					cost, err = cost/costs[0][round], r.checkUpgraded(ctx)
				}
				if err != nil {
					return nil, errors.Join(err, r.died())
				}
				costs[i] = append(costs[i], cost)
			}
		}
		for _, c := range costs {
			slices.Sort(c)
		}
		ratio := func(c []float64) string { return fmt.Sprintf("%.2f (%.2f to %.2f)", c[len(c)/2], c[0], c[len(c)-1]) }
		lines = append(lines, fmt.Sprintf("| %s | %.0f us | %s | %s | %s |", j.name, costs[0][rdmaRounds/2],
			ratio(costs[1]), j.aim, ratio(costs[2])))
	}
	return lines, nil
}

// startWithSettings starts three nodes and a gateway with further variables in their environment.
func startWithSettings(ctx context.Context, firn, dir, settings string) (*running, error) {
	script := fmt.Appendf(nil, "#!/bin/sh\nexec env %s %q \"$@\"\n", settings, firn)
	if err := errors.Join(os.Mkdir(dir, 0o755), os.WriteFile(dir+"/firn", script, 0o755)); err != nil {
		return nil, err
	}
	return threeNodes(settings, dir+"/firn", rdmaDiskBytes, rdmaVolumeBytes).start(ctx, dir)
}

// checkUpgraded keeps a fallback to TCP from being measured as UCX.
func (r *running) checkUpgraded(ctx context.Context) error {
	out, err := r.command(ctx, "status")
	if err != nil {
		return err
	}
	for _, p := range r.all() {
		if !strings.Contains(string(out), " ucx ") || strings.Contains(p.log.String(), "RDMA has failed") {
			return fmt.Errorf("not all connections use UCX:\n%s\n%s", out, p.log.Tail(20))
		}
	}
	return nil
}

// costWithDrivers runs a job. It returns the microseconds that the servers and their children take per operation.
func (r *running) costWithDrivers(ctx context.Context, j job, each time.Duration) (float64, error) {
	var pids []int
	for _, p := range r.all() {
		pids = append(append(pids, p.PID()), p.Children()...)
	}
	var problems error
	used := func() (sum time.Duration) {
		for _, pid := range pids {
			cpu, err := process.CPUTime(pid)
			sum, problems = sum+cpu, errors.Join(problems, err)
		}
		return sum
	}
	before := used()
	res, err := runFio(ctx, r.uri, j, each)
	cost := float64((used() - before).Microseconds()) / float64(res.ops)
	return cost, errors.Join(err, problems)
}
