package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"

	"golang.org/x/sys/unix"

	"firn.io/firn/test/process"
)

// ringTurns is how often each job runs with io_uring, and without.
const ringTurns = 7

// ringJob reads. A cold one begins with an empty page cache, and reads so little that it seldom hits it.
type ringJob struct {
	job
	cold bool
}

var ringJobs = []ringJob{
	{job{name: "from the disk, 32 in flight", depth: 32, ioBytes: volumeBytes / 16}, true},
	{job{name: "from the page cache, 32 in flight", depth: 32, ioBytes: volumeBytes / 16}, false},
	{job{name: "from the page cache, 1 in flight", depth: 1, ioBytes: volumeBytes / 64}, false},
}

// readCost holds microseconds of processor time per read in the nodes and in all servers, the rate, and p99.
type readCost [4]float64

// measureRing compares reads through io_uring with reads by workers, in two clusters by turns.
func measureRing(ctx context.Context, firn, dir string, _ options) ([]string, error) {
	var both [2]*cluster
	for i := range both {
		const off = "FIRN_NO_IO_URING"
		os.Setenv(off, strconv.FormatBool(i == 1))
		c, err := startCluster(ctx, firn, filepath.Join(dir, strconv.Itoa(i)), 1, 8*volumeBytes, "--memory", "0")
		os.Unsetenv(off)
		if err != nil {
			return nil, err
		}
		defer c.stop()
		if _, err := c.gateway.command(ctx, "volume", "create", "bench", strconv.Itoa(volumeBytes)); err != nil {
			return nil, err
		}
		if _, err := runFio(ctx, c.gateway.uri, job{rw: "write", blockBytes: 1 << 20, depth: 4}, 0); err != nil {
			return nil, err
		}
		both[i] = c
	}
	for _, n := range slices.Concat(both[0].nodes[:], both[1].nodes[:]) {
		if _, err := n.settled(ctx); err != nil { // so that each read consults the index's store
			return nil, err
		}
	}
	lines := []string{"", "### io_uring against workers", "",
		fmt.Sprintf("Random reads of 4 KiB from three nodes, through a gateway without a cache. The index is in memory. "+
			"Each cell has the medians of %d turns with io_uring and with workers, and their ratio.", ringTurns), "",
		"| reads | CPU/op of the nodes, us | of all servers, us | op/s | p99, us |", "|---|---|---|---|---|"}
	for _, j := range ringJobs {
		line, err := j.compare(ctx, both)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", j.name, err)
		}
		lines = append(lines, line)
	}
	return lines, nil
}

func (j ringJob) compare(ctx context.Context, both [2]*cluster) (string, error) {
	var columns [len(readCost{})][2][]float64
	for range ringTurns {
		for side, c := range both {
			cost, err := j.measure(ctx, c)
			if err != nil {
				return "", err
			}
			for i, v := range cost {
				columns[i][side] = append(columns[i][side], v)
			}
		}
	}
	line := "| " + j.name + " |"
	for _, c := range columns {
		slices.Sort(c[0])
		slices.Sort(c[1])
		with, without := c[0][ringTurns/2], c[1][ringTurns/2]
		line += fmt.Sprintf(" %.0f / %.0f = **%.2f** |", with, without, with/without)
	}
	return line, nil
}

// measure runs the job once. fio draws the same offsets each time, so a cold job warms the cache for the others.
func (j ringJob) measure(ctx context.Context, c *cluster) (readCost, error) {
	if j.cold {
		if err := c.evictSegments(); err != nil {
			return readCost{}, err
		}
	}
	j.rw, j.blockBytes = "randread", 4096
	nodesBefore, allBefore, err1 := c.cpuMicros()
	res, err2 := runFio(ctx, c.gateway.uri, j.job, 0)
	nodes, all, err3 := c.cpuMicros()
	ops := float64(res.ops)
	return readCost{(nodes - nodesBefore) / ops, (all - allBefore) / ops, res.iops, float64(res.p99.Microseconds())},
		errors.Join(err1, err2, err3)
}

func (c *cluster) cpuMicros() (nodes, all float64, err error) {
	for _, p := range c.parts {
		cpu, err := process.CPUTime(p.PID())
		if err != nil {
			return 0, 0, err
		}
		if all += float64(cpu.Microseconds()); slices.Contains(c.nodes[:], p) {
			nodes += float64(cpu.Microseconds())
		}
	}
	return nodes, all, nil
}

// evictSegments drops the cluster's data from the page cache.
func (c *cluster) evictSegments() error {
	names, err := filepath.Glob(filepath.Join(c.dir, "node*/log/*.seg"))
	if len(names) == 0 {
		return errors.Join(fmt.Errorf("no segments in %s", c.dir), err)
	}
	for _, name := range names {
		f, err := os.Open(name)
		if err == nil {
			err = errors.Join(unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED), f.Close())
		}
		if err != nil && !errors.Is(err, os.ErrNotExist) {
			return err
		}
	}
	return nil
}
