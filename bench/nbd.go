package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

// loadJob is one load for test/nbdload.
type loadJob struct {
	name  string
	flags []string
}

var loadJobs = []loadJob{
	{"4 KiB random read, 1 in flight", []string{"-depth", "1"}},
	{"4 KiB random read, 32 in flight", []string{"-depth", "32"}},
	{"4 KiB random read, 4 connections of 32", []string{"-depth", "32", "-connections", "4"}},
	{"4 KiB random write, 32 in flight", []string{"-depth", "32", "-write"}},
	{"1 MiB sequential read, 4 in flight", []string{"-depth", "4", "-bytes", "1048576", "-sequential"}},
	{"1 MiB sequential write, 4 in flight", []string{"-depth", "4", "-bytes", "1048576", "-sequential", "-write"}},
}

// loadResult is the output of nbdload.
type loadResult struct {
	Operations   int64   `json:"operations"`
	PerSecond    float64 `json:"per_second"`
	MiBPerSecond float64 `json:"mib_per_second"`
	MedianMicros float64 `json:"median_us"`
	P99Micros    float64 `json:"p99_us"`
	ServerMicros float64 `json:"server_us"`
	ClientMicros float64 `json:"client_us"`
}

// nbdServers returns servers that serve data from memory, or a null device, over a Unix socket. They measure
// the protocol and not the storage.
func nbdServers(nbdload, image string) []struct {
	name string
	args func(socket string) []string
} {
	return []struct {
		name string
		args func(socket string) []string
	}{
		{"firn memory device", func(s string) []string { return []string{nbdload, "-serve", "unix:" + s} }},
		{"firn memory device, by workers", func(s string) []string {
			return []string{nbdload, "-no-lending", "-serve", "unix:" + s}
		}},
		{"nbdkit memory", func(s string) []string {
			return []string{"nbdkit", "--foreground", "--unix", s, "memory", "1G"}
		}},
		{"qemu-nbd null-co", func(s string) []string {
			return []string{"qemu-nbd", "--persistent", "--shared=8", "--socket=" + s,
				"--image-opts", "driver=null-co,size=1G,read-zeroes=on"}
		}},
		{"qemu-nbd file", func(s string) []string {
			return []string{"qemu-nbd", "--persistent", "--shared=8", "--socket=" + s, "--format=raw",
				"--cache=writeback", image}
		}},
	}
}

// measureNBD compares NBD servers, with a client that is fast enough not to be the bottleneck. It
// returns lines of Markdown.
func measureNBD(ctx context.Context, _, dir string, o options) (lines []string, err error) {
	image := filepath.Join(dir, "nbd.raw")
	nbdload, err := buildLoad(ctx, dir)
	if err != nil {
		return nil, err
	}
	if err := os.WriteFile(image, nil, 0o600); err != nil {
		return nil, err
	}
	if err := os.Truncate(image, volumeBytes); err != nil {
		return nil, err
	}
	results := map[string][]loadResult{}
	servers := nbdServers(nbdload, image)
	for i, s := range servers {
		if !strings.Contains(s.name, o.only) {
			continue
		}
		socket := filepath.Join(dir, "nbd"+strconv.Itoa(i))
		if results[s.name], err = loadServer(ctx, nbdload, socket, s.args(socket), o.each); err != nil {
			return nil, fmt.Errorf("%s: %w", s.name, err)
		}
	}
	if ours, nbdkit := results["firn memory device"], results["nbdkit memory"]; ours != nil && nbdkit != nil {
		lines = append(lines, "", "### NBD servers of memory: aims", "", "| what | aim | measured |", "|---|---|---|",
			fmt.Sprintf("| server CPU of a 4 KiB read, 32 in flight | <= 2.5 us | %.2f us |", ours[1].ServerMicros),
			fmt.Sprintf("| 4 KiB reads, 32 in flight, of nbdkit memory's | >= 1.5 | %.2f |",
				ours[1].PerSecond/nbdkit[1].PerSecond),
			fmt.Sprintf("| 1 MiB sequential reads, of nbdkit memory's | >= 1 | %.2f |",
				ours[4].PerSecond/nbdkit[4].PerSecond))
	}
	for i, j := range loadJobs {
		lines = append(lines, "", "### NBD servers of memory: "+j.name, "",
			"| server | op/s | MiB/s | median | p99 | server CPU/op | client CPU/op |", "|---|---|---|---|---|---|---|")
		for _, s := range servers {
			if r := results[s.name]; r != nil {
				lines = append(lines, fmt.Sprintf("| %s | %.0f | %.0f | %.0f us | %.0f us | %.2f us | %.2f us |",
					s.name, r[i].PerSecond, r[i].MiBPerSecond, r[i].MedianMicros, r[i].P99Micros, r[i].ServerMicros,
					r[i].ClientMicros))
			}
		}
	}
	return lines, nil
}

// loadServer starts a server and runs all jobs on it.
func loadServer(ctx context.Context, nbdload, socket string, args []string, each time.Duration) ([]loadResult, error) {
	server, err := launch(ctx, "unix:"+socket, args[0], args[1:]...)
	if err != nil {
		return nil, err
	}
	defer server.stop()
	if err := server.waitReady(ctx); err != nil {
		return nil, err
	}
	if _, err := server.load(ctx, nbdload, "", "-fill", "-time", "100ms"); err != nil {
		return nil, fmt.Errorf("fill: %w", err)
	}
	return server.loads(ctx, nbdload, "", filepath.Base(args[0]), loadJobs, each)
}

// loads runs several jobs on an export.
func (r *running) loads(ctx context.Context, nbdload, export, name string, jobs []loadJob,
	each time.Duration) (results []loadResult, err error) {
	for _, j := range jobs {
		l, err := r.load(ctx, nbdload, export, append([]string{"-time", each.String()}, j.flags...)...)
		if err != nil {
			return nil, fmt.Errorf("job %q: %w", j.name, err)
		}
		fmt.Fprintf(os.Stderr, "%-34s %-38s %9.0f op/s  server %.2f us/op, client %.2f us/op\n", name, j.name,
			l.PerSecond, l.ServerMicros, l.ClientMicros)
		results = append(results, l)
	}
	return results, nil
}

// load runs nbdload on an export.
func (r *running) load(ctx context.Context, nbdload, export string, flags ...string) (l loadResult, err error) {
	args := append([]string{"-json", "-pid", strconv.Itoa(r.PID())}, flags...)
	out, err := exec.CommandContext(ctx, nbdload, append(args, r.addr, export)...).Output()
	if err == nil {
		err = json.Unmarshal(out, &l)
	}
	return l, errors.Join(err, r.died())
}

// buildLoad builds nbdload in a folder.
func buildLoad(ctx context.Context, dir string) (string, error) {
	path := filepath.Join(dir, "nbdload")
	if out, err := exec.CommandContext(ctx, "go", "build", "-o", path, "./test/nbdload").CombinedOutput(); err != nil {
		return "", fmt.Errorf("build of nbdload: %w\n%s", err, out)
	}
	return path, nil
}
