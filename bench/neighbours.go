package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"
)

const (
	// sharedRate is how many bytes a second the shared disks write.
	sharedRate = 10 << 20
	// sharedBytes is the size of these disks, and tenantBytes that of the volumes on them.
	sharedBytes = 2 << 30
	tenantBytes = 128 << 20
)

// measureNeighbours measures a small write beside a volume that keeps slow disks busy. It returns lines of Markdown.
func measureNeighbours(ctx context.Context, firn, dir string, o options) ([]string, error) {
	lines := []string{"", "### Neighbours", "",
		fmt.Sprintf("Nodes, etcd and a gateway as processes of their own. Each node has one disk, a loop device that a cgroup holds to %d MiB/s. "+
			"One volume has a random write of 4 KiB in flight, while another one writes at random for %v (aim: at most 300 ms).",
			sharedRate>>20, o.each), "",
		"| replicas | the neighbour has in flight | median, ms | p99, ms | longest, ms | the neighbour's MiB/s |",
		"|---|---|---|---|---|---|"}
	if os.Geteuid() != 0 {
		return append(lines[:3], "Not measured: throttled disks need root."), nil
	}
	for _, replicas := range []int{1, 3} {
		rows, err := shareDisks(ctx, firn, filepath.Join(dir, strconv.Itoa(replicas)), replicas, o.each)
		if err != nil {
			return nil, err
		}
		lines = append(lines, rows...)
	}
	return lines, nil
}

// shareDisks returns the rows for volumes that are on as many disks as they have replicas.
func shareDisks(ctx context.Context, firn, dir string, replicas int, each time.Duration) (rows []string, err error) {
	disks := make([]*throttledDisk, replicas)
	for i := range disks {
		if disks[i], err = newThrottledDisk(ctx, (&cluster{dir: dir}).diskDir(i+1, 1), 2*sharedBytes); err != nil {
			return nil, err
		}
		defer func() { err = errors.Join(err, disks[i].close()) }()
	}
	c, err := startCluster(ctx, firn, dir, 1, sharedBytes)
	if err != nil {
		return nil, err
	}
	defer c.stop()
	g := c.gateway
	for n := replicas + 1; n <= len(c.nodes); n++ {
		if _, err := g.command(ctx, "node", "drain", strconv.Itoa(n)); err != nil {
			return nil, err
		}
	}
	for _, name := range []string{"bench", "neighbour"} {
		if _, err := g.command(ctx, "volume", "create", name, strconv.Itoa(tenantBytes),
			"--replicas", strconv.Itoa(replicas)); err != nil {
			return nil, err
		}
	}
	if err := pass(ctx, each); err != nil { // new disks prepare their first segments
		return nil, err
	}
	for i, d := range disks {
		if err := errors.Join(d.hold(c.nodes[i]), d.limit(0, sharedRate)); err != nil {
			return nil, err
		}
	}
	for _, j := range []job{{name: "32 of 1 MiB", blockBytes: 1 << 20, depth: 32},
		{name: "128 of 4 KiB", blockBytes: 4096, depth: 128}} {
		j.rw, j.sizeBytes = "randwrite", tenantBytes
		var neighbour fioResult
		var beside errgroup.Group
		beside.Go(func() (err error) {
			neighbour, err = runFio(ctx, strings.TrimSuffix(g.uri, "bench")+"neighbour", j, each)
			return err
		})
		small, err := runFio(ctx, g.uri, job{rw: "randwrite", blockBytes: 4096, depth: 1, sizeBytes: tenantBytes}, each)
		if err := errors.Join(err, beside.Wait()); err != nil {
			return nil, errors.Join(err, g.died())
		}
		rows = append(rows, fmt.Sprintf("| %d | %s | %d | %d | **%d** | %.1f |", replicas, j.name,
			small.median.Milliseconds(), small.p99.Milliseconds(), small.longest.Milliseconds(),
			neighbour.bytesPerSec/(1<<20)))
	}
	return rows, nil
}
