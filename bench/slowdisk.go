package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
)

const (
	slowVolumeBytes = 256 << 20
	slowDiskBytes   = 2 << 30
	// slowWrites is how many writes the slow disk does in a second.
	slowWrites = 20
	// Clients write in runs of slowStep. The last one ends slowLimit after the disk became slow.
	slowStep  = 5 * time.Second
	slowLimit = 30 * time.Second
)

// measureSlowDisk throttles the disk of the node that leads a volume, and follows the rate of writes and the health
// of the cluster. It returns lines of Markdown.
func measureSlowDisk(ctx context.Context, firn, dir string, _ options) (lines []string, err error) {
	var disks [3]*throttledDisk
	for i := range disks {
		if disks[i], err = newThrottledDisk(ctx, (&cluster{dir: dir}).diskDir(i+1, 1), 2*slowDiskBytes); err != nil {
			return nil, err
		}
		defer func() { err = errors.Join(err, disks[i].close()) }()
	}
	c, err := startCluster(ctx, firn, dir, 1, slowDiskBytes, "--memory", "0")
	if err != nil {
		return nil, err
	}
	defer c.stop()
	for i, d := range disks {
		if err := d.hold(c.nodes[i]); err != nil {
			return nil, err
		}
	}
	if _, err := c.gateway.command(ctx, "volume", "create", "bench", strconv.Itoa(slowVolumeBytes),
		"--replicas", "3"); err != nil {
		return nil, err
	}
	lines = []string{"", "### A slow disk", "",
		fmt.Sprintf("Three nodes, each on a loop device. A client writes 4 KiB at random. Then a cgroup holds the disk of the node that leads most groups to %d writes a second. "+
			"The aim: 0.8 of the usual rate within %v, and `firn health` names the disk. Both are looked at every %v.",
			slowWrites, slowLimit, slowStep), "",
		"| in flight | usual writes a second | part of that, step by step | leaders before | after | disk named after | well again after |",
		"|---|---|---|---|---|---|---|"}
	for _, depth := range []int{1, 32} {
		row, err := slowDiskRow(ctx, c.gateway, disks, depth)
		if err != nil {
			return nil, errors.Join(err, c.gateway.died())
		}
		lines = append(lines, row)
	}
	return lines, nil
}

func slowDiskRow(ctx context.Context, g *running, disks [3]*throttledDisk, depth int) (row string, err error) {
	var usual, now slowSample
	for range 2 { // leaders gather during the first run
		if usual, err = sampleSlow(ctx, g, depth); err != nil {
			return "", err
		}
	}
	sick := slices.Index(usual.leaders, slices.Max(usual.leaders))
	if err := disks[sick].limit(slowWrites, 0); err != nil {
		return "", err
	}
	var parts []string
	named, well, began := "", "never", time.Now()
	for i := 0; i < int(slowLimit/slowStep) && err == nil; i++ {
		now, err = sampleSlow(ctx, g, depth)
		parts = append(parts, fmt.Sprintf("%.2f", now.iops/usual.iops))
		if named == "" && slices.Equal(now.named, []int{sick}) {
			named = time.Since(began).Round(time.Second).String()
		}
	}
	if err := errors.Join(err, disks[sick].limit(0, 0)); err != nil {
		return "", err
	}
	for began = time.Now(); time.Since(began) < 2*slowLimit; {
		s, err := sampleSlow(ctx, g, depth)
		if err != nil {
			return "", err
		}
		if len(s.named) == 0 {
			well = time.Since(began).Round(time.Second).String()
			break
		}
	}
	return fmt.Sprintf("| %d | %.0f | %s | %v | %v | %s | %s |", depth, usual.iops, strings.Join(parts, ", "),
		usual.leaders, now.leaders, cmp.Or(named, "never"), well), nil
}

// slowSample is a run of writes, and the state of the cluster after it.
type slowSample struct {
	iops    float64
	leaders []int // by node
	named   []int // the indexes of the nodes whose disks are reported as slow
}

func sampleSlow(ctx context.Context, g *running, depth int) (s slowSample, err error) {
	res, err := runFio(ctx, g.uri, job{rw: "randwrite", blockBytes: 4096, depth: depth, sizeBytes: slowVolumeBytes},
		slowStep)
	if err != nil {
		return s, err
	}
	out, err := g.command(ctx, "status", "--json")
	if err != nil {
		return s, err
	}
	var status struct {
		Nodes []struct {
			Leaders int
			Disks   []struct{ ID string }
		}
		Problems []struct{ Code, What string }
	}
	if err := json.Unmarshal(out, &status); err != nil {
		return s, err
	}
	if len(status.Nodes) == 0 {
		return s, fmt.Errorf("the status has no nodes: %v", status.Problems)
	}
	s.iops = res.iops
	for i, n := range status.Nodes {
		s.leaders = append(s.leaders, n.Leaders)
		for _, p := range status.Problems {
			if p.Code == "disk_slow" && len(n.Disks) > 0 && strings.Contains(p.What, n.Disks[0].ID) {
				s.named = append(s.named, i)
			}
		}
	}
	return s, nil
}
