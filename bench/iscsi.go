package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"time"

	"firn.io/firn/test/process"
)

// perfJobs are the loads for iscsi-perf, which reads at random. Blocks are 512 bytes.
var perfJobs = []struct {
	name          string
	blocks, depth int
}{
	{"4 KiB random read, 1 in flight", 8, 1},
	{"4 KiB random read, 32 in flight", 8, 32},
	{"256 KiB random read, 8 in flight", 512, 8},
}

// iscsiServer is a target to measure. url names its logical unit.
type iscsiServer struct {
	name  string
	start func(ctx context.Context) (run *running, url string, err error)
}

// perfResult is a result of iscsi-perf, with the server's processor time.
type perfResult struct {
	perSecond float64
	cpu       time.Duration
}

// measureISCSI compares iSCSI targets and returns lines of Markdown.
func measureISCSI(ctx context.Context, firn, dir string, o options) ([]string, error) {
	memory, image := filepath.Join(dir, "iscsimem"), filepath.Join(dir, "tgt.raw")
	if out, err := exec.CommandContext(ctx, "go", "build", "-o", memory,
		"./test/iscsimem").CombinedOutput(); err != nil {
		return nil, fmt.Errorf("build of iscsimem: %w\n%s", err, out)
	}
	if err := os.WriteFile(image, nil, 0o600); err != nil {
		return nil, err
	}
	if err := os.Truncate(image, volumeBytes); err != nil {
		return nil, err
	}
	const memoryName, tgtNull = "firn memory device", "tgt null"
	servers := []iscsiServer{
		{memoryName, startMemoryTarget(memory)},
		{tgtNull, startTgt("null", "/dev/null", 1)},
		{"tgt file, cached", startTgt("rdwr", image, 2)},
		{"firn volume, 3 replicas", startISCSIVolume(firn, filepath.Join(dir, "iscsi"))},
	}
	results := map[string][]perfResult{}
	for _, s := range servers {
		if !strings.Contains(s.name, o.only) {
			continue
		}
		r, err := s.measure(ctx, o.each)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", s.name, err)
		}
		results[s.name] = r
	}
	lines := []string{"", "### iSCSI targets, side by side", "",
		"Client: iscsi-perf, one session. tgt's null store answers with what its buffers hold."}
	if memory, null := results[memoryName], results[tgtNull]; memory != nil && null != nil {
		lines = append(lines,
			fmt.Sprintf("Aims: 1.5x tgt null at 32 in flight, measured **%.2fx**; at most 4 us of CPU for 4 KiB from memory, measured **%.2f us**.",
				memory[1].perSecond/null[1].perSecond, memory[1].micros()))
	}
	for i, j := range perfJobs {
		lines = append(lines, "", "| "+j.name+" | op/s | MiB/s | server CPU/op |", "|---|---|---|---|")
		for _, s := range servers {
			if r := results[s.name]; r != nil {
				lines = append(lines, fmt.Sprintf("| %s | %.0f | %.0f | %.2f us |", s.name, r[i].perSecond,
					r[i].perSecond*float64(j.blocks)/2048, r[i].micros()))
			}
		}
	}
	return lines, nil
}

func (r perfResult) micros() float64 { return float64(r.cpu) / 1e3 }

func (s iscsiServer) measure(ctx context.Context, each time.Duration) (results []perfResult, err error) {
	run, url, err := s.start(ctx)
	if run != nil {
		defer run.stop()
	}
	if err != nil {
		return nil, err
	}
	for _, j := range perfJobs {
		before, err := process.CPUTime(run.PID())
		if err != nil {
			return nil, errors.Join(err, run.died())
		}
		perSecond, err := iscsiPerf(ctx, url, j.blocks, j.depth, each)
		if err != nil {
			return nil, errors.Join(err, run.died())
		}
		after, err := process.CPUTime(run.PID())
		if err != nil {
			return nil, err
		}
		r := perfResult{perSecond: perSecond, cpu: time.Duration(float64(after-before) / (perSecond * each.Seconds()))}
		fmt.Fprintf(os.Stderr, "%-34s %-38s %9.0f op/s  server %.2f us/op\n", s.name, j.name, r.perSecond, r.micros())
		results = append(results, r)
	}
	return results, nil
}

var perfAverage = regexp.MustCompile(`(?m)^iops average (\d+) `)

func iscsiPerf(ctx context.Context, url string, blocks, depth int, each time.Duration) (float64, error) {
	out, err := exec.CommandContext(ctx, "iscsi-perf", "-r", "-m", strconv.Itoa(depth), "-b", strconv.Itoa(blocks),
		"-t", strconv.Itoa(max(1, int(each.Seconds()))), url).CombinedOutput()
	if err != nil {
		return 0, fmt.Errorf("iscsi-perf: %w\n%s", err, out)
	}
	m := perfAverage.FindSubmatch(bytes.ReplaceAll(out, []byte("\r"), []byte("\n")))
	if m == nil {
		return 0, fmt.Errorf("iscsi-perf tells no average: %s", out)
	}
	n, err := strconv.ParseFloat(string(m[1]), 64)
	if err == nil && n == 0 {
		err = errors.New("iscsi-perf did nothing")
	}
	return n, err
}

func startMemoryTarget(program string) func(context.Context) (*running, string, error) {
	return func(ctx context.Context) (*running, string, error) {
		p, err := freePorts(1)
		if err != nil {
			return nil, "", err
		}
		r, err := launch(ctx, at(p[0]), program, at(p[0]))
		if err != nil {
			return nil, "", err
		}
		return r, "iscsi://" + at(p[0]) + "/iqn.2026-11.io.firn:vol/0", r.waitReady(ctx)
	}
}

// startTgt starts tgt's daemon with one logical unit. tgt identifies control sockets by number, so each
// daemon needs a different value of control.
func startTgt(kind, path string, control int) func(context.Context) (*running, string, error) {
	return func(ctx context.Context) (*running, string, error) {
		p, err := freePorts(1)
		if err != nil {
			return nil, "", err
		}
		control := strconv.Itoa(os.Getpid()*2%30000 + control)
		r, err := launch(ctx, at(p[0]), "tgtd", "-f", "-C", control, "--iscsi", "portal="+at(p[0]))
		if err != nil {
			return nil, "", err
		}
		if err := r.waitReady(ctx); err != nil {
			return r, "", err
		}
		for _, args := range [][]string{
			{"--op", "new", "--mode", "target", "--tid", "1", "-T", "iqn.2026-11.bench:" + kind},
			{"--op", "new", "--mode", "logicalunit", "--tid", "1", "--lun", "1", "--bstype", kind,
				"--backing-store", path},
			{"--op", "bind", "--mode", "target", "--tid", "1", "-I", "ALL"},
		} {
			if out, err := exec.CommandContext(ctx,
				"tgtadm", append([]string{"-C", control, "--lld", "iscsi"}, args...)...).CombinedOutput(); err != nil {
				return r, "", fmt.Errorf("tgtadm: %w\n%s", err, out)
			}
		}
		return r, "iscsi://" + at(p[0]) + "/iqn.2026-11.bench:" + kind + "/1", nil
	}
}

// startISCSIVolume starts Firn with a volume whose blocks were all written once.
func startISCSIVolume(firn, dir string) func(context.Context) (*running, string, error) {
	return func(ctx context.Context) (*running, string, error) {
		p, err := freePorts(1)
		if err != nil {
			return nil, "", err
		}
		r, err := startFirn(ctx, firn, dir, "--nodes", "3", "--iscsi", at(p[0]))
		if err != nil {
			return nil, "", err
		}
		if err := r.waitReady(ctx); err != nil {
			return r, "", err
		}
		_, err = runFio(ctx, r.uri, job{rw: "write", blockBytes: 1 << 20, depth: 4}, 0)
		return r, "iscsi://" + at(p[0]) + "/iqn.2026-11.io.firn:bench/0", err
	}
}
