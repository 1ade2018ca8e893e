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
)

// fillCapacity is the size of the disk that is filled to varying degrees: 64 segments. For fill levels of
// highFill and above, the disk is twice as large. The small disk would run out of space, because it
// reserves 8 % and also needs room for the log.
const (
	fillCapacity = 4 << 30
	highFill     = 80 // percent
)

// measureFills measures how performance depends on how full a disk is. It returns lines of
// Markdown.
func measureFills(ctx context.Context, firn, dir string, o options) ([]string, error) {
	lines := []string{"", "### Write amplification by fill", "",
		fmt.Sprintf("One node, a disk of %d GiB, twice that at %d %%. The volume is written once, then overwritten once in 4 KiB blocks at queue depth 32 before and once while counting. "+
			"Fill is the volume's share of the disk.", int64(fillCapacity)>>30, highFill), "",
		"| fill | pattern | op/s | median | p99 | device bytes/user byte | of it survivors | index |",
		"|---|---|---|---|---|---|---|---|"}
	for _, pattern := range []struct{ name, distribution string }{{"uniform", ""}, {"skewed (zipf 1.1)", "zipf:1.1"}} {
		for _, percent := range []int64{25, 50, 60, 70, 80} {
			if !strings.Contains(fmt.Sprintf("%d %%, %s", percent, pattern.name), o.only) {
				continue
			}
			line, err := measureFill(ctx, firn, filepath.Join(dir, "fill"), percent, pattern.name, pattern.distribution)
			if err != nil {
				return nil, fmt.Errorf("fill of %d %%, %s: %w", percent, pattern.name, err)
			}
			fmt.Fprintln(os.Stderr, line)
			lines = append(lines, line)
		}
	}
	return lines, nil
}

func measureFill(ctx context.Context, firn, dir string, percent int64, pattern, distribution string) (string, error) {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return "", err
	}
	defer os.RemoveAll(dir)
	capacity := int64(fillCapacity)
	if percent >= highFill {
		capacity *= 2
	}
	volume := capacity * percent / 100 &^ (1<<20 - 1)
	run, err := startFirn(ctx, firn, dir, "--nodes", "1", "--capacity", strconv.FormatInt(capacity, 10),
		"--volume", "fill="+strconv.FormatInt(volume, 10))
	if err != nil {
		return "", err
	}
	defer run.stop()
	if err := run.waitReady(ctx); err != nil {
		return "", err
	}
	uri := "nbd://" + run.addr + "/fill"
	fmt.Fprintf(os.Stderr, "fill of %d %%, %s\n", percent, pattern)
	fill := job{name: "fill", rw: "write", blockBytes: 1 << 20, depth: 4, sizeBytes: volume}
	over := job{name: "overwrite", rw: "randwrite", blockBytes: 4096, depth: 32, sizeBytes: volume, ioBytes: volume,
		distribution: distribution}
	for _, j := range []job{fill, over} {
		if _, err := runFio(ctx, uri, j, 0); err != nil {
			return "", errors.Join(err, run.died())
		}
	}
	before, err := run.settled(ctx)
	if err != nil {
		return "", errors.Join(err, run.died())
	}
	res, err := runFio(ctx, uri, over, 0)
	if err != nil {
		return "", errors.Join(err, run.died())
	}
	after, err := run.settled(ctx)
	if err != nil {
		return "", errors.Join(err, run.died())
	}
	d := after.minus(before)
	user := float64(res.bytes)
	return fmt.Sprintf("| %d %% | %s | %.0f | %v | %v | %.2f | %.2f | %.2f |", percent, pattern, res.iops,
		res.median.Round(time.Microsecond), res.p99.Round(time.Microsecond), (d.batches+d.moved+d.zeroed+d.index)/user,
		d.moved/user, d.index/user), nil
}
