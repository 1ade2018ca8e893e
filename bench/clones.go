package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
)

const (
	// cloneBytes is the size of the volume that is cloned. Two copies fit in the gateway's memory cache.
	cloneBytes = 256 << 20
	// clonesMade is how many clones are timed, and cloneTurns is how often each read job runs on each volume.
	clonesMade = 21
	cloneTurns = 3
)

// cloneBench is a cluster with a volume "bench", and clones of its snapshot.
type cloneBench struct{ g *running }

// measureClones times the creation of clones, compares reads from a clone with reads from the original
// volume, and times a flatten. It returns lines of Markdown.
func measureClones(ctx context.Context, firn, dir string, o options) ([]string, error) {
	c, err := startCluster(ctx, firn, dir, 1, 16*cloneBytes, "--memory", strconv.Itoa(4*cloneBytes))
	if err != nil {
		return nil, err
	}
	defer c.stop()
	lines, err := cloneBench{c.gateway}.measure(ctx, o)
	if err != nil {
		return nil, errors.Join(err, c.gateway.died())
	}
	return lines, nil
}

func (b cloneBench) measure(ctx context.Context, o options) ([]string, error) {
	if _, err := b.timed(ctx, "volume", "create", "bench", strconv.Itoa(cloneBytes), "--replicas", "3"); err != nil {
		return nil, err
	}
	written, err := runFio(ctx, b.g.uri, job{rw: "write", blockBytes: 1 << 20, depth: 4, sizeBytes: cloneBytes}, 0)
	if err != nil {
		return nil, err
	}
	if _, err := b.timed(ctx, "snapshot", "create", "bench@base"); err != nil {
		return nil, err
	}
	var took []time.Duration
	for i := range clonesMade {
		d, err := b.timed(ctx, "volume", "clone", "bench@base", fmt.Sprint("clone", i))
		if err != nil {
			return nil, err
		}
		took = append(took, d.Round(time.Millisecond))
	}
	slices.Sort(took)
	lines := []string{"", "### Clones", "",
		fmt.Sprintf("Three nodes, etcd and a gateway as processes of their own, and a volume of %d MiB that was written whole. "+
			"The command `firn volume clone` takes **%v** (median of %d; at most %v; aim: at most 100ms).",
			cloneBytes>>20, took[len(took)/2], len(took), took[len(took)-1]), "",
		fmt.Sprintf("The parent's volume and a clone are read by turns, %d times each; the table has the medians. "+
			"First reads follow `firn cache drop`. Repeated ones come from the gateway's memory.", cloneTurns), "",
		"| reads | parent, op/s | clone, op/s | ratio | aim |", "|---|---|---|---|---|"}
	for _, r := range []struct {
		job
		cached bool
		aim    float64
	}{
		{job{name: "first, 1 MiB in order, 4 in flight", rw: "read", blockBytes: 1 << 20, depth: 4}, false, 0.5},
		// This job reads only a twentieth of the blocks, so that few are read twice.
		{job{name: "first, 4 KiB at random, 32 in flight", rw: "randread", blockBytes: 4096, depth: 32,
			ioBytes: cloneBytes / 20}, false, 0.5},
		{job{name: "repeated, 4 KiB at random, 32 in flight", rw: "randread", blockBytes: 4096, depth: 32}, true, 0.9},
	} {
		parent, clone, err := b.compare(ctx, r.job, r.cached, max(time.Second, o.each/cloneTurns))
		if err != nil {
			return nil, err
		}
		lines = append(lines,
			fmt.Sprintf("| %s | %.0f | %.0f | **%.2f** | %.1f |", r.name, parent, clone, clone/parent, r.aim))
	}
	if _, err := b.timed(ctx, "cache", "drop"); err != nil {
		return nil, err
	}
	d, err := b.timed(ctx, "volume", "flatten", "clone1")
	rate := cloneBytes / d.Seconds()
	return append(lines, "",
		fmt.Sprintf("`firn volume flatten` copies %.0f MiB/s: **%.2f** times the rate at which fio wrote the parent.",
			rate/(1<<20), rate/written.bytesPerSec)), err
}

// timed runs a command and returns how long it took.
func (b cloneBench) timed(ctx context.Context, args ...string) (time.Duration, error) {
	begun := time.Now()
	_, err := b.g.command(ctx, args...)
	return time.Since(begun), err
}

// compare returns the median operations per second of a job on the parent's volume and on a clone. Cached
// jobs run for the given time, the others for one pass.
func (b cloneBench) compare(ctx context.Context, j job, cached bool, each time.Duration) (parent, clone float64,
	err error) {
	j.sizeBytes = cloneBytes
	var rates [2][]float64
	for turn := range 2 * cloneTurns {
		uri := []string{b.g.uri, strings.TrimSuffix(b.g.uri, "bench") + "clone0"}[turn%2]
		if cached {
			_, err = runFio(ctx, uri, job{rw: "read", blockBytes: 1 << 20, depth: 4, sizeBytes: cloneBytes}, 0)
			if err == nil { // long sequential reads may bypass the cache
				_, err = runFio(ctx, uri, j, each)
			}
		} else {
			each = 0
			_, err = b.timed(ctx, "cache", "drop")
		}
		if err != nil {
			return 0, 0, err
		}
		r, err := runFio(ctx, uri, j, each)
		if err != nil {
			return 0, 0, err
		}
		rates[turn%2] = append(rates[turn%2], r.iops)
	}
	slices.Sort(rates[0])
	slices.Sort(rates[1])
	return rates[0][cloneTurns/2], rates[1][cloneTurns/2], nil
}
