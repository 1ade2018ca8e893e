package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"
)

// agedPercent is how full the disks of the aged cluster are.
const agedPercent = 60

// headlineJobs are the random jobs of 4 KiB, and then sectors in order.
var headlineJobs = append(jobs[:4:4], job{name: "512 B write, 32", rw: "write", blockBytes: 512, depth: 32})

// contender is a row of the headline.
type contender struct {
	server
	sizeBytes int64 // of its volume; 0 means volumeBytes
	ageBytes  int64 // overwritten at random before the measurement
}

// contenders returns the servers whose writes are durable.
func contenders(firn string, o options) (all []contender) {
	for _, s := range servers(firn) {
		if s.replicas > 0 || s.name == durablePeer {
			all = append(all, contender{server: s})
		}
	}
	if o.baseline != "" {
		all = append(all, contender{server: threeNodes(separate+", "+filepath.Base(o.baseline), o.baseline,
			8*volumeBytes, volumeBytes)})
	}
	if _, err := exec.LookPath("ceph-osd"); err == nil {
		all = append(all, contender{server: cephServer})
	} else {
		fmt.Fprintln(os.Stderr, "Ceph is left out: apt-get install -y ceph")
	}
	disk := o.steadyGiB << 30
	size := (disk - reservedBytes) * agedPercent / 100 &^ (1<<20 - 1)
	return append(all, contender{threeNodes("firn, 3 nodes, aged", firn, disk, size), size, 2 * disk})
}

// measureHeadline measures the few figures that the README quotes.
func measureHeadline(ctx context.Context, firn, dir string, o options) ([]string, error) {
	lines := []string{"", "### Headline", "",
		fmt.Sprintf("4 KiB at random on a volume of %d MiB that was just written, without a cache in the gateway. "+
			"*Aged* nodes have disks of %d GiB that are %d %% full, after overwrites of twice their size. "+
			"CPU is that of all of a server's processes for each operation.",
			volumeBytes>>20, o.steadyGiB, agedPercent),
		"",
		"| server | reads, 1 in flight | reads, 32 | their p99 | their CPU | write, 1: median | its p99 | its CPU " +
			"| writes, 32 | their p99 | their CPU | 512 bytes in order, 32 |",
		strings.Repeat("|---", 12) + "|"}
	for i, c := range contenders(firn, o) {
		if !strings.Contains(c.name, o.only) {
			continue
		}
		r, err := c.measure(ctx, filepath.Join(dir, strconv.Itoa(i)), o)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", c.name, err)
		}
		cost := func(r row) string { return micros(r.fio.p99) + " | " + micros(r.serverCPU) }
		line := fmt.Sprintf("| %s | %.0f/s | %.0f/s | %s | %s | %s | %.0f/s | %s | %.0f/s |", c.name, r[0].fio.iops,
			r[1].fio.iops, cost(r[1]), micros(r[2].fio.median), cost(r[2]), r[3].fio.iops, cost(r[3]), r[4].fio.iops)
		fmt.Fprintln(os.Stderr, line)
		lines = append(lines, line)
	}
	return lines, nil
}

// measure returns a row for each of headlineJobs. It waits for no checkpoint.
func (c contender) measure(ctx context.Context, dir string, o options) ([]row, error) {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)
	run, err := c.start(ctx, dir)
	if err != nil {
		return nil, err
	}
	defer run.stop()
	if err := run.waitReady(ctx); err != nil {
		return nil, err
	}
	_, err = runFio(ctx, run.uri, job{rw: "write", blockBytes: 1 << 20, depth: 4, sizeBytes: c.sizeBytes}, 0)
	order := []int{0, 1, 2, 3}
	if c.ageBytes > 0 && err == nil {
		_, err = runFio(ctx, run.uri,
			job{rw: "randwrite", blockBytes: 4096, depth: 32, sizeBytes: c.sizeBytes, ioBytes: c.ageBytes}, 0)
		slices.Reverse(order) // writes first, before the collector can get ahead
	}
	rows := make([]row, len(headlineJobs))
	for _, i := range append(order, 4) {
		if err != nil {
			break
		}
		j, each := headlineJobs[i], o.each
		j.sizeBytes = c.sizeBytes
		if c.ageBytes > 0 && i == order[0] {
			each *= 4 // to span several runs of the collector
		}
		before, unknown := run.usage(ctx)
		profiled := run.profile(ctx, o, c.name+" "+j.name)
		res, failed := runFio(ctx, run.uri, j, each)
		after, lost := run.usage(ctx)
		rows[i] = row{fio: res, serverCPU: (after.cpu - before.cpu) / time.Duration(max(1, res.ops))}
		err = errors.Join(unknown, failed, lost, <-profiled)
	}
	if err != nil {
		err = errors.Join(err, run.died())
	}
	return rows, err
}
