package main

import (
	"context"
	"fmt"
	"math"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strings"
	"time"
	"unicode/utf8"
)

// microPackages have benchmarks of single components that are worth a line on the page.
var microPackages = []string{"./internal/loop", "./internal/payload", "./nbd/...", "./iscsi/...", "./cluster/..."}

func microBenchmarks(ctx context.Context, _, _ string, _ options) ([]string, error) {
	cmd := exec.CommandContext(ctx, "go",
		append([]string{"test", "-run", "^$", "-bench", ".", "-benchtime", "200ms", "-benchmem", "-timeout", "20m"},
			microPackages...)...)
	out, err := cmd.CombinedOutput()
	if err != nil {
		return nil, fmt.Errorf("micro-benchmarks: %w\n%s", err, out)
	}
	lines := []string{"", "### Single parts (`go test -bench`)", "", "```"}
	for line := range strings.Lines(string(out)) {
		if strings.HasPrefix(line, "Benchmark") || strings.HasPrefix(line, "pkg:") {
			lines = append(lines, strings.TrimRight(line, "\n"))
		}
	}
	return append(lines, "```"), nil
}

// measuredOn describes the machine and the duration of each job.
func measuredOn(o options) string {
	return fmt.Sprintf("Measured on %d processors (%s), %v a job.", runtime.NumCPU(), cpuModel(), o.each)
}

// wrap wraps prose at 100 columns, like the rest of the page.
func wrap(text string) string {
	var out strings.Builder
	code := false
	for line := range strings.Lines(text) {
		code = code != strings.HasPrefix(line, "```")
		if code || strings.HasPrefix(line, "|") || utf8.RuneCountInString(line) <= 101 {
			out.WriteString(line)
			continue
		}
		column := 0
		for _, word := range strings.Fields(line) {
			n := utf8.RuneCountInString(word)
			switch {
			case column == 0:
			case column+1+n > 100:
				out.WriteByte('\n')
				column = 0
			default:
				out.WriteByte(' ')
				column++
			}
			out.WriteString(word)
			column += n
		}
		out.WriteByte('\n')
	}
	return out.String()
}

// report compares the rows with the aims, and formats them as tables.
func report(rows []row) []string {
	var lines []string
	p := func(format string, args ...any) { lines = append(lines, fmt.Sprintf(format, args...)) }
	p("A volume of %d MiB, written once before. Client: fio with its nbd engine, one connection.", volumeBytes>>20)
	p("Log bytes are batches: entries and headers. Survivors that collection moved and spare segments zeroed ahead are apart; after the random writes with 32 in flight, index bytes also include their checkpoint, and the gathering that follows.")
	compare(rows, p)
	tables(rows, p)
	return lines
}

// tables adds a table for each job.
func tables(rows []row, p func(string, ...any)) {
	for _, j := range jobs {
		if !slices.ContainsFunc(rows, func(r row) bool { return r.job == j }) {
			continue
		}
		p("\n### %s in flight\n", j.name)
		p("| server | op/s | MiB/s | median | p99 | server CPU/op | with the client's | allocations/op | log bytes/user byte | moved | zeroed | index bytes/user byte | syncs/op |")
		p("|---|---|---|---|---|---|---|---|---|---|---|---|---|")
		for _, r := range rows { // in the order of the servers
			if r.job == j {
				p("%s", r.cells())
			}
		}
	}
}

func (r row) cells() string {
	ratio := func(part float64) string {
		if !r.job.writes() || !r.device.measured || r.fio.bytes == 0 || math.IsNaN(part) {
			return "-"
		}
		return fmt.Sprintf("%.2f", part/float64(r.fio.bytes))
	}
	perOp := func(n float64) string {
		if !r.device.measured || r.fio.ops == 0 {
			return "-"
		}
		return fmt.Sprintf("%.2f", n/float64(r.fio.ops))
	}
	cost := func(d time.Duration) string {
		if r.fio.ops == 0 {
			return "-"
		}
		return micros(d)
	}
	return fmt.Sprintf("| %s | %.0f | %.0f | %s | %s | %s | %s | %s | %s | %s | %s | %s | %s |", r.server, r.fio.iops,
		r.fio.bytesPerSec/(1<<20), cost(r.fio.median), cost(r.fio.p99), cost(r.serverCPU), cost(r.totalCPU),
		perOp(r.device.mallocs), ratio(r.device.batches), ratio(r.device.moved), ratio(r.device.zeroed),
		ratio(r.device.index), perOp(r.device.syncs))
}

func micros(d time.Duration) string { return fmt.Sprintf("%.0f us", float64(d)/1e3) }

// aim is a performance target for Firn with three replicas. targets holds one value for a single process,
// and one for three separate nodes.
type aim struct {
	what, job string // job is the name of the job that is measured
	value     func(row) float64
	format    string
	targets   [2]float64
	less      bool // smaller values are better
}

var aims = []aim{
	{"4 KiB random reads, 1 in flight", "4 KiB random read, 1", perSecond, "%.0f/s", [2]float64{10_000, 5_000}, false},
	{"4 KiB random reads, 32 in flight", "4 KiB random read, 32", perSecond, "%.0f/s", [2]float64{30_000, 20_000},
		false},
	{"4 KiB random writes, 1 in flight", "4 KiB random write, 1", perSecond, "%.0f/s", [2]float64{2_300, 1_400}, false},
	{"4 KiB random writes, 32 in flight", "4 KiB random write, 32", perSecond, "%.0f/s", [2]float64{13_000, 8_000},
		false},
	{"1 MiB reads, 4 in flight", "1 MiB read, 4", perSecond, "%.0f MiB/s", [2]float64{1_500, 1_000}, false},
	{"1 MiB writes, 4 in flight", "1 MiB write, 4", perSecond, "%.0f MiB/s", [2]float64{250, 230}, false},
	{"CPU of all processes for a 4 KiB write, 32 in flight", "4 KiB random write, 32",
		func(r row) float64 { return float64(r.totalCPU) / 1e3 }, "%.0f us", [2]float64{60, 90}, true},
	{"log and index bytes per user byte and replica, 32 in flight", "4 KiB random write, 32",
		func(r row) float64 {
			return (r.device.batches + r.device.index) / float64(r.fio.bytes) / float64(r.replicas)
		}, "%.2f", [2]float64{1.15, 1.15}, true},
}

func perSecond(r row) float64 { return r.fio.iops }

// compare compares the measurements with their targets. It leaves out what was not measured.
func compare(rows []row, p func(string, ...any)) {
	p("\n### Aims for volumes\n\n| what | %s | aim | %s | aim |\n|---|---|---|---|---|", inProcess, separate)
	for _, a := range aims {
		cells := [4]string{"-", "-", "-", "-"}
		for _, r := range rows {
			for i, server := range []string{inProcess, separate} {
				if r.server == server && r.job.name == a.job && r.fio.ops > 0 {
					sign := ">= "
					if a.less {
						sign = "<= "
					}
					cells[2*i] = fmt.Sprintf(a.format, a.value(r))
					cells[2*i+1] = sign + fmt.Sprintf(a.format, a.targets[i])
				}
			}
		}
		p("| %s | %s | %s | %s | %s |", a.what, cells[0], cells[1], cells[2], cells[3])
	}
}

func cpuModel() string {
	info, err := os.ReadFile("/proc/cpuinfo")
	if err != nil {
		return "unknown"
	}
	for line := range strings.Lines(string(info)) {
		if k, v, ok := strings.Cut(line, ":"); ok && strings.TrimSpace(k) == "model name" {
			return strings.TrimSpace(v)
		}
	}
	return "unknown"
}

// splice replaces a measured part of the page at path, which is the text between the part's two
// marks.
func splice(path, part, measured string) error {
	page, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	begin, end := "<!-- measured: "+part+" (written by make bench) -->\n", "<!-- end: "+part+" -->\n"
	before, rest, ok1 := strings.Cut(string(page), begin)
	_, after, ok2 := strings.Cut(rest, end)
	if !ok1 || !ok2 {
		return fmt.Errorf("%s has no lines %q and %q to put the measurements between", path, begin, end)
	}
	return os.WriteFile(path, []byte(before+begin+measured+end+after), 0o644)
}
