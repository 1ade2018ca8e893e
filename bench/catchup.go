package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"time"
)

const (
	// catchUpBytes is how much data is copied to a node that lost its disk.
	catchUpBytes = 10 << 30
	// catchUpTime is the timeout for that copy. simSeeds is the number of simulation seeds that are timed.
	catchUpTime = 20 * time.Minute
	simSeeds    = 30
)

// measureCatchUp fills a volume of three replicas, removes the disk of one node and times the
// catch-up. For a part of that time, clients write as well. It returns lines of Markdown.
func measureCatchUp(ctx context.Context, firn, dir string, o options) ([]string, error) {
	c, err := startCluster(ctx, firn, dir, 1, 2*catchUpBytes)
	if err != nil {
		return nil, err
	}
	defer c.stop()
	g := c.gateway
	if _, err := g.command(ctx, "volume", "create", "bench", strconv.Itoa(catchUpBytes),
		"--replicas", "3"); err != nil {
		return nil, err
	}
	fmt.Fprintf(os.Stderr, "catch-up: fill of %d GiB, 3 replicas\n", catchUpBytes>>30)
	if _, err := runFio(ctx, g.uri, job{rw: "write", blockBytes: 1 << 20, depth: 4,
		sizeBytes: catchUpBytes}, 0); err != nil {
		return nil, errors.Join(err, g.died())
	}
	load := job{rw: "randwrite", blockBytes: 4096, depth: 32, sizeBytes: catchUpBytes}
	whole, err := runFio(ctx, g.uri, load, o.each)
	if err != nil {
		return nil, errors.Join(err, g.died())
	}
	c.nodes[2].Kill()
	if err := os.RemoveAll(c.diskDir(3, 1)); err != nil {
		return nil, err
	}
	start := time.Now()
	if _, err := c.node(ctx, 3); err != nil {
		return nil, err
	}
	if err := g.await(ctx, func(s clusterStatus) bool { return s.copied() > 0 }); err != nil {
		return nil, err
	}
	beside, err := runFio(ctx, g.uri, load, o.each)
	if err != nil {
		return nil, errors.Join(err, g.died())
	}
	if err := g.await(ctx, func(s clusterStatus) bool {
		return len(s.Repairs) == 0 && s.DegradedGroups == 0
	}); err != nil {
		return nil, err
	}
	took := time.Since(start)
	fmt.Fprintf(os.Stderr, "catch-up: %v\n", took.Round(time.Second))
	lines := []string{"", "### Catch-up", "",
		fmt.Sprintf("Three nodes, etcd and a gateway as processes of their own, a volume of %d GiB. One node is killed and comes back with an empty disk. "+
			"From its start until every group is whole: **%v**, %.0f MiB/s, %v of it beside the load.",
			catchUpBytes>>30, took.Round(time.Second), float64(catchUpBytes>>20)/took.Seconds(), o.each), "",
		"| 4 KiB random write, 32 in flight | op/s | median | p99 |", "|---|---|---|---|"}
	for _, r := range []struct {
		when string
		fioResult
	}{{"whole", whole}, {"beside the catch-up", beside}} {
		lines = append(lines, fmt.Sprintf("| %s | %.0f | %v | %v |",
			r.when, r.iops, r.median.Round(time.Microsecond), r.p99.Round(time.Microsecond)))
	}
	return lines, nil
}

// measureSim times several seeds of the whole-cluster simulation.
func measureSim(ctx context.Context, _, dir string, _ options) ([]string, error) {
	binary := filepath.Join(dir, "sim.test")
	if out, err := exec.CommandContext(ctx, "go", "test", "-c", "-o", binary,
		"./test/sim").CombinedOutput(); err != nil {
		return nil, fmt.Errorf("build of the simulation: %w\n%s", err, out)
	}
	cmd := exec.CommandContext(ctx, binary, "-test.run", "^TestSeeds$")
	cmd.Env = append(os.Environ(), "FIRN_SIM_SEEDS="+strconv.Itoa(simSeeds))
	cmd.Dir = "test/sim"
	start := time.Now()
	if out, err := cmd.CombinedOutput(); err != nil {
		return nil, fmt.Errorf("simulation: %w\n%s", err, bytes.TrimSpace(out))
	}
	perMinute := simSeeds / time.Since(start).Minutes()
	fmt.Fprintf(os.Stderr, "simulation: %.0f seeds a minute\n", perMinute)
	return []string{"", "### Simulation", "",
		fmt.Sprintf("`TestSeeds`, %d seeds, each a cluster of 3 to 5 nodes and 2 gateways under faults: **%.0f seeds a minute**.",
			simSeeds, perMinute)}, nil
}
