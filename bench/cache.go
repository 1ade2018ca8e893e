package main

import (
	"context"
	"fmt"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"

	"firn.io/firn/test/process"
)

// hotBytes is the size of the hot set that the cache jobs read. It fits into a gateway's memory
// cache of 256 MiB.
const hotBytes = 128 << 20

var cacheJobs = []loadJob{
	{"4 KiB random read, 1 in flight", []string{"-depth", "1", "-span", strconv.Itoa(hotBytes)}},
	{"4 KiB random read, 32 in flight", []string{"-depth", "32", "-span", strconv.Itoa(hotBytes)}},
}

// cacheResult holds one server's results for all cacheJobs.
type cacheResult struct {
	name     string
	loads    []loadResult
	mallocs  []float64 // allocations per read; NaN for servers that do not count them
	resident int64     // the server's resident memory at the end, in bytes
}

// measureCache compares reads of a hot set with and without a gateway's cache, and measures the cache's
// overhead on writes.
func measureCache(ctx context.Context, firn, dir string, o options) ([]string, error) {
	nbdload, err := buildLoad(ctx, dir)
	if err != nil {
		return nil, err
	}
	up := func(flags ...string) func(context.Context, string) (*running, error) {
		return func(ctx context.Context, dir string) (*running, error) {
			return startFirn(ctx, firn, dir, append([]string{"--nodes", "3"}, flags...)...)
		}
	}
	var results []cacheResult
	for i, s := range []server{
		{"nbdkit memory", 0, startNbdkit}, {"qemu-nbd file, cached", 0, startQemu("writeback")},
		{"firn, from memory", 3, up("--memory", "256M")}, {"firn, from its SSD", 3, up("--memory", "16M")},
		{"firn, fits neither", 3, up("--memory", "16M", "--ssd-size", "64M")},
		{"firn, no cache", 3, up("--memory", "0")},
	} {
		if !strings.Contains(s.name, o.only) {
			continue
		}
		r, err := readHot(ctx, s, nbdload, filepath.Join(dir, strconv.Itoa(i)), o)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", s.name, err)
		}
		results = append(results, r)
	}
	lines := []string{
		fmt.Sprintf("Reads of %d MiB that were read before, by test/nbdload on one connection over TCP. firn is `firn up --nodes 3`: with 256 MiB of memory, with 16 MiB and an SSD cache of 1 GiB, with 16 MiB and 64 MiB, and without any. Resident memory is that of the whole server, at the end.",
			hotBytes>>20)}
	for i, j := range cacheJobs {
		lines = append(lines, "", "### Hot set: "+j.name, "",
			"| server | op/s | median | p99 | server CPU/op | allocations/op | resident |",
			"|---|---|---|---|---|---|---|")
		for _, r := range results {
			l := r.loads[i]
			lines = append(lines, fmt.Sprintf("| %s | %.0f | %.0f us | %.0f us | %.1f us | %s | %d MiB |", r.name,
				l.PerSecond, l.MedianMicros, l.P99Micros, l.ServerMicros,
				strings.Replace(fmt.Sprintf("%.1f", r.mallocs[i]), "NaN", "-", 1), r.resident>>20))
		}
	}
	if o.only != "" {
		return lines, nil
	}
	ratios, err := hitRatios(ctx)
	if err != nil {
		return nil, err
	}
	writes, err := writesWithCache(ctx, nbdload, dir, up, o)
	return slices.Concat(lines, ratios, writes), err
}

// readHot fills the hot set of a server, reads all of it once, and then runs the jobs.
func readHot(ctx context.Context, s server, nbdload, dir string, o options) (c cacheResult, err error) {
	c.name = s.name
	r, export, err := startFilled(ctx, s.start, nbdload, dir)
	if err != nil {
		return c, err
	}
	defer r.stop()
	// One round with 64 requests in flight reads the hot set twice.
	if _, err := r.load(ctx, nbdload, export, "-time", "100ms", "-sequential", "-depth", "64",
		"-span", strconv.Itoa(hotBytes)); err != nil {
		return c, fmt.Errorf("first read: %w", err)
	}
	for _, j := range cacheJobs {
		before, err := r.counters(ctx)
		if err != nil {
			return c, err
		}
		l, err := r.loads(ctx, nbdload, export, s.name, []loadJob{j}, o.each)
		if err != nil {
			return c, err
		}
		after, err := r.counters(ctx)
		if err != nil {
			return c, err
		}
		each := math.NaN()
		if after.measured {
			each = after.minus(before).mallocs / float64(l[0].Operations)
		}
		c.loads, c.mallocs = append(c.loads, l[0]), append(c.mallocs, each)
	}
	c.resident, err = process.Resident(r.PID())
	return c, err
}

// startFilled starts a server and writes the hot set to its export. It also returns the export's name.
func startFilled(ctx context.Context, start func(context.Context, string) (*running, error),
	nbdload, dir string) (*running, string, error) {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, "", err
	}
	r, err := start(ctx, dir)
	if err != nil {
		return nil, "", err
	}
	export := r.uri[strings.LastIndex(r.uri, "/")+1:]
	if err = r.waitReady(ctx); err == nil {
		_, err = r.load(ctx, nbdload, export, "-fill", "-time", "100ms", "-span", strconv.Itoa(hotBytes))
	}
	if err != nil {
		r.stop()
		return nil, "", fmt.Errorf("fill: %w", err)
	}
	return r, export, nil
}

// hitRatios measures the cache's hit ratios by running the benchmark in package cache.
func hitRatios(ctx context.Context) ([]string, error) {
	out, err := exec.CommandContext(ctx, "go", "test", "./cache", "-run", "^$", "-bench", "HitRatio",
		"-benchtime", "1x").CombinedOutput()
	if err != nil {
		return nil, fmt.Errorf("hit ratios: %w\n%s", err, out)
	}
	lines := []string{"", "### Hit ratio of 256 MiB of memory", "",
		"Single reads of 4 KiB from a working set of ten times that.", "", "| reads | aim | measured |",
		"|---|---|---|"}
	for _, c := range []struct{ name, bench, aim string }{{"zipf 1.01", "zipf_1.01", ">= 0.78"},
		{"zipf 1.01 with 30 % of scans", "zipf_1.01_with_30_%_of_scans", ">= 0.53"}} {
		found := false
		for line := range strings.Lines(string(out)) {
			f := strings.Fields(line)
			if i := slices.Index(f, "hits/read"); i > 0 &&
				strings.TrimPrefix(f[0], "BenchmarkHitRatio/") == c.bench+"-"+strconv.Itoa(runtime.GOMAXPROCS(0)) {
				lines, found = append(lines, fmt.Sprintf("| %s | %s | %s |", c.name, c.aim, f[i-1])), true
			}
		}
		if !found {
			return nil, fmt.Errorf("the benchmark has no result for %s:\n%s", c.name, out)
		}
	}
	return lines, nil
}

// cacheRounds is how often writes are measured with a cache and without one, alternately.
const cacheRounds = 5

// writesWithCache compares what writes cost with a cache and without one.
func writesWithCache(ctx context.Context, nbdload, dir string,
	up func(...string) func(context.Context, string) (*running, error), o options) (lines []string, err error) {
	kinds := []struct{ name, memory string }{{"256 MiB of memory, and an SSD", "256M"}, {"no cache", "0"}}
	servers, exports, costs := make([]*running, len(kinds)), make([]string, len(kinds)), make([][]float64, len(kinds))
	for i, k := range kinds {
		if servers[i], exports[i], err = startFilled(ctx, up("--memory", k.memory), nbdload,
			filepath.Join(dir, "writes"+strconv.Itoa(i))); err != nil {
			return nil, err
		}
		defer servers[i].stop()
	}
	job := []loadJob{{"4 KiB random write, 32 in flight",
		[]string{"-write", "-depth", "32", "-span", strconv.Itoa(hotBytes)}}}
	for range cacheRounds {
		for i, k := range kinds {
			l, err := servers[i].loads(ctx, nbdload, exports[i], k.name, job, o.each)
			if err != nil {
				return nil, err
			}
			costs[i] = append(costs[i], l[0].ServerMicros)
		}
	}
	for _, c := range costs {
		slices.Sort(c)
	}
	with, without := costs[0][cacheRounds/2], costs[1][cacheRounds/2]
	return []string{"", "### What the cache adds to writes", "",
		fmt.Sprintf("%s: the median of %d runs each, by turns.", job[0].name, cacheRounds), "",
		"| | server CPU/op | | aim |", "|---|---|---|---|",
		fmt.Sprintf("| %s | %.1f us | %+.1f %% | <= 3 %% |", kinds[0].name, with, (with/without-1)*100),
		fmt.Sprintf("| %s | %.1f us | | |", kinds[1].name, without)}, nil
}
