package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"time"
)

// measureHeadline measures the few figures that the README quotes: random 4 KiB I/O on the servers whose
// writes are durable. It takes two minutes and returns lines of Markdown.
func measureHeadline(ctx context.Context, firn, dir string, o options) ([]string, error) {
	lines := []string{"", "### Headline", "",
		"4 KiB at random on a volume of 1024 MiB that was just written, without a cache in the gateway. CPU is that of all of a server's processes for each operation.",
		"",
		"| server | reads, 1 in flight | reads, 32 | write, 1: median | its CPU | writes, 32 | their p99 | their CPU |",
		"|---|---|---|---|---|---|---|---|"}
	for i, s := range servers(firn) {
		if s.replicas == 0 && s.name != durablePeer {
			continue
		}
		r, err := headlineOf(ctx, s, filepath.Join(dir, strconv.Itoa(i)), o)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", s.name, err)
		}
		lines = append(lines, fmt.Sprintf("| %s | %.0f/s | %.0f/s | %d us | %d us | %.0f/s | %d us | %d us |", s.name,
			r[0].fio.iops, r[1].fio.iops, r[2].fio.median.Microseconds(), r[2].serverCPU.Microseconds(),
			r[3].fio.iops, r[3].fio.p99.Microseconds(), r[3].serverCPU.Microseconds()))
	}
	return lines, nil
}

// headlineOf runs the first four jobs. Unlike measure, it waits for no checkpoint.
func headlineOf(ctx context.Context, s server, dir string, o options) (rows [4]row, err error) {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return rows, err
	}
	run, err := s.start(ctx, dir)
	if err != nil {
		return rows, err
	}
	defer run.stop()
	if err := run.waitReady(ctx); err != nil {
		return rows, err
	}
	_, err = runFio(ctx, run.uri, job{rw: "write", blockBytes: 1 << 20, depth: 4}, 0)
	for i := 0; i < len(rows) && err == nil; i++ {
		before, unknown := run.usage(ctx)
		res, failed := runFio(ctx, run.uri, jobs[i], o.each)
		after, lost := run.usage(ctx)
		rows[i] = row{fio: res, serverCPU: (after.cpu - before.cpu) / time.Duration(max(1, res.ops))}
		err = errors.Join(unknown, failed, lost)
	}
	if err != nil {
		err = errors.Join(err, run.died())
	}
	return rows, err
}
