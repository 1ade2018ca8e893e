package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"time"
)

const (
	// reservedBytes is the part of a disk that does not count as its room: four segments.
	reservedBytes = 256 << 20
	// spreadVolumes volumes are created on nodes with spreadDisks disks each.
	spreadVolumes, spreadDisks = 10, 8
	// rushClients clients create rushVolumes volumes in all.
	rushClients, rushVolumes = 16, 880
)

// measureSteady measures what a short run on an empty cluster does not show.
func measureSteady(ctx context.Context, firn, dir string, o options) ([]string, error) {
	lines := []string{"", "### The steady state", "",
		fmt.Sprintf("One node, a disk of %d GiB, random overwrites of 4 KiB at queue depth 32. Counting begins after "+
			"twice the disk's size. Fill is the volume's share of the disk's room.", o.steadyGiB), "",
		"| fill | pattern | device bytes/user byte | of it headers | survivors | index " +
			"| server CPU/op | op/s | p99 | longest |",
		"|---|---|---|---|---|---|---|---|---|---|"}
	for _, c := range []struct {
		percent      int64
		distribution string
	}{{60, "random"}, {75, "random"}, {85, "random"}, {60, "zipf:1.1"}, {75, "zipf:1.1"}} {
		name := fmt.Sprintf("%d %%, %s", c.percent, c.distribution)
		if !strings.Contains(name, o.only) {
			continue
		}
		line, err := measureAged(ctx, firn, filepath.Join(dir, "aged"), o.steadyGiB<<30, c.percent, c.distribution)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
		fmt.Fprintln(os.Stderr, line)
		lines = append(lines, line)
	}
	if !strings.Contains("new volumes", o.only) {
		return lines, nil
	}
	line, err := measureNewVolumes(ctx, firn, dir)
	return append(lines, "", line), err
}

func measureAged(ctx context.Context, firn, dir string, capacity, percent int64, distribution string) (string, error) {
	defer os.RemoveAll(dir)
	volume := (capacity - reservedBytes) * percent / 100 &^ (1<<20 - 1)
	run, err := startFirn(ctx, firn, dir, "--memory", "0", "--capacity", strconv.FormatInt(capacity, 10),
		"--volume", "aged="+strconv.FormatInt(volume, 10))
	if err != nil {
		return "", err
	}
	defer run.stop()
	if err := run.waitReady(ctx); err != nil {
		return "", err
	}
	overwrite := func(bytes int64) job {
		return job{rw: "randwrite", blockBytes: 4096, depth: 32, sizeBytes: volume, ioBytes: bytes,
			distribution: distribution}
	}
	var res fioResult
	var before, after usage // of the last job
	for _, j := range []job{{rw: "write", blockBytes: 1 << 20, depth: 4, sizeBytes: volume},
		overwrite(2 * capacity), overwrite(capacity / 2)} {
		before = after
		if res, err = runFio(ctx, "nbd://"+run.addr+"/aged", j, 0); err == nil {
			after, err = run.usage(ctx)
		}
		if err != nil {
			return "", errors.Join(err, run.died())
		}
	}
	d, user := after.minus(before.counters), float64(res.bytes)
	return fmt.Sprintf("| %d %% | %s | %.2f | %.2f | %.2f | %.2f | %v | %.0f | %v | %v |", percent, distribution,
		(d.batches+d.moved+d.zeroed+d.index)/user, d.batches/user-1, d.moved/user, d.index/user,
		(after.cpu-before.cpu)/time.Duration(res.ops), res.iops,
		res.p99.Round(time.Microsecond), res.longest.Round(time.Millisecond)), nil
}

// measureNewVolumes counts the disks that a few volumes use, and then creates many volumes at once.
func measureNewVolumes(ctx context.Context, firn, dir string) (string, error) {
	c, err := startCluster(ctx, firn, dir, spreadDisks, 8<<40)
	if err != nil {
		return "", err
	}
	defer c.stop()
	g := c.gateway
	for i := range spreadVolumes {
		name := fmt.Sprint("spread", i)
		if _, err := g.command(ctx, "volume", "create", name, "100G"); err != nil {
			return "", err
		}
		some := job{rw: "randwrite", blockBytes: 4096, depth: 32, sizeBytes: 100 << 30, ioBytes: 1 << 20}
		if _, err := runFio(ctx, "nbd://"+g.addr+"/"+name, some, 0); err != nil {
			return "", err
		}
	}
	used, err := g.usedDisks(ctx)
	if err != nil {
		return "", err
	}
	var mu sync.Mutex
	var failed int
	var longest time.Duration
	var clients sync.WaitGroup
	for first := range rushClients {
		clients.Go(func() {
			for i := first; i < rushVolumes; i += rushClients {
				began := time.Now()
				_, err := g.command(ctx, "volume", "create", fmt.Sprint("rush", i), "1G")
				mu.Lock()
				longest = max(longest, time.Since(began))
				if err != nil {
					fmt.Fprintln(os.Stderr, err)
					failed++
				}
				mu.Unlock()
			}
		})
	}
	clients.Wait()
	return fmt.Sprintf("On three nodes, %d volumes of 100 GiB use **%d of %d disks**. Of %d more, created %d at a "+
		"time, **%d fail**; the slowest takes %v.", spreadVolumes, used, len(c.nodes)*spreadDisks, rushVolumes,
		rushClients, failed, longest.Round(time.Millisecond)), errors.Join(ctx.Err(), g.died())
}

// usedDisks returns the number of disks that hold data.
func (r *running) usedDisks(ctx context.Context) (n int64, err error) {
	s, err := r.status(ctx)
	for _, node := range s.Nodes {
		for _, d := range node.Disks {
			n += min(1, d.LiveBytes+d.LogBytes)
		}
	}
	return n, err
}
