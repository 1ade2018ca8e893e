package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

const (
	// agedWait is the time that a node gets for defragmentation.
	agedWait = 2 * time.Minute
	// lightOps is how many reads, and as many writes, a neighbour sends each second.
	lightOps       = 40
	neighbourBytes = 16 << 20
)

// measureAgedReads counts the read calls for a volume that random writes have scattered, on a disk in light use.
func measureAgedReads(ctx context.Context, firn, dir string, o options) ([]string, error) {
	bytes := o.agedMiB << 20
	run, err := startFirn(ctx, firn, filepath.Join(dir, "firn"), "--memory", "0",
		"--capacity", strconv.FormatInt(max(2<<30, 6*bytes), 10), "--volume", fmt.Sprint("read=", bytes),
		"--volume", fmt.Sprint("unread=", bytes), "--volume", fmt.Sprint("neighbour=", neighbourBytes))
	if err != nil {
		return nil, err
	}
	defer run.stop()
	if err := run.waitReady(ctx); err != nil {
		return nil, err
	}
	using, stop := context.WithCancel(ctx)
	used := make(chan error, 1)
	go func() { used <- useLightly(using, run.addr) }()
	rows, err := run.ageAndRead(ctx, bytes)
	stop()
	return append([]string{"", "### Reading aged volumes", "",
			fmt.Sprintf("One node, no cache. Two volumes of %d MiB get twice their size in random writes of 4 KiB. All the "+
				"while, a third has %d reads and %[2]d writes a second. Read calls are all of the node's log and index, "+
				"also for background work.", o.agedMiB, lightOps), "",
			"| reads of 1 MiB, in order | read calls/MiB | MiB/s |", "|---|---|---|"}, rows...),
		errors.Join(err, <-used, run.died())
}

func (r *running) ageAndRead(ctx context.Context, bytes int64) (rows []string, err error) {
	write := func(j job) {
		for _, name := range []string{"read", "unread"} {
			if err == nil {
				_, err = runFio(ctx, "nbd://"+r.addr+"/"+name, j, 0)
			}
		}
	}
	read := func(name, when string) {
		if err != nil {
			return
		}
		before, errBefore := r.readCalls(ctx)
		res, errRead := runFio(ctx, "nbd://"+r.addr+"/"+name,
			job{rw: "read", blockBytes: 1 << 20, depth: 4, sizeBytes: bytes}, 0)
		after, errAfter := r.readCalls(ctx)
		err = errors.Join(errBefore, errRead, errAfter)
		rows = append(rows, fmt.Sprintf("| %s | %.1f | %.0f |", when, (after-before)/float64(bytes>>20),
			res.bytesPerSec/(1<<20)))
		fmt.Fprintln(os.Stderr, rows[len(rows)-1])
	}
	write(job{rw: "write", blockBytes: 1 << 20, depth: 4, sizeBytes: bytes})
	read("read", "fresh")
	write(job{rw: "randwrite", blockBytes: 4096, depth: 32, sizeBytes: bytes, ioBytes: 2 * bytes})
	aged := time.Now()
	if read("read", "right after the writes"); err == nil {
		err = pass(ctx, agedWait-time.Since(aged))
	}
	read("read", fmt.Sprintf("%v after the writes", agedWait))
	read("unread", "then the other volume, for the first time")
	return rows, err
}

// readCalls returns how often the node has read its files.
func (r *running) readCalls(ctx context.Context) (calls float64, err error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, r.metrics, nil)
	if err != nil {
		return 0, err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return 0, err
	}
	defer resp.Body.Close()
	page, err := io.ReadAll(io.LimitReader(resp.Body, 16<<20))
	for line := range strings.Lines(string(page)) {
		if f := strings.Fields(line); strings.HasPrefix(line, "firn_disk_reads_total{") {
			n, _ := strconv.ParseFloat(f[len(f)-1], 64)
			calls += n
		}
	}
	if err == nil && calls == 0 { // a node reads when it starts
		err = errors.New("there is no counter firn_disk_reads_total")
	}
	return calls, err
}

// useLightly reads and writes the neighbour until ctx ends.
func useLightly(ctx context.Context, addr string) error {
	out, err := exec.CommandContext(ctx, "fio", "--name=light", "--thread", "--ioengine=nbd",
		"--uri=nbd://"+addr+"/neighbour", "--rw=randrw", "--bs=4k", fmt.Sprint("--size=", neighbourBytes),
		fmt.Sprint("--rate_iops=", lightOps), "--time_based", "--runtime=1d").CombinedOutput()
	if ctx.Err() != nil {
		return nil
	}
	return fmt.Errorf("the neighbour's load has ended: %v: %s", err, out)
}
