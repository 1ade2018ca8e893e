// Command bench compares Firn with similar servers: with the same client, on the same machine, in
// one run. It prints the results and writes them to bench/results.md. It does not fail on slow
// results.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"
)

func main() {
	var o options
	flag.DurationVar(&o.each, "each", 8*time.Second, "how long each job runs")
	flag.StringVar(&o.out, "out", "bench/results.md", "the page whose measured parts are replaced; - prints only")
	flag.StringVar(&o.parts, "parts", strings.Join(usualParts(), ","),
		"what to measure, separated by commas; ceph, too, which needs Debian's package ceph")
	flag.StringVar(&o.only, "only", "", "measure only the servers, fills or steps of recovery whose names contain this")
	flag.StringVar(&o.profiles, "profiles", "", "also take a CPU profile of Firn in each job, into this folder")
	flag.StringVar(&o.device, "device", "", "blank raw device for the part devices (default: a loop device)")
	flag.StringVar(&o.indexGiB, "index-gib", "10,100,1000", "amounts of data of the part index, separated by commas")
	flag.IntVar(&o.indexCheckpoints, "index-checkpoints", 64, "how many checkpoints the part index measures")
	flag.Int64Var(&o.agedMiB, "aged-mib", 512, "size of the two volumes of the part aged")
	flag.StringVar(&o.dir, "dir", "", "folder for the servers' data (default: a temporary one)")
	flag.StringVar(&o.firn, "firn", "", "measure this program, such as an older release (default: build one)")
	flag.StringVar(&o.baseline, "baseline", "", "also measure this program, such as an older release, in the headline")
	flag.Int64Var(&o.steadyGiB, "steady-gib", 8, "size of the disk of the part steady")
	flag.IntVar(&o.consoleVolumes, "console-volumes", 10000, "number of volumes of the part console")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, o); err != nil {
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(1)
	}
}

type options struct {
	each  time.Duration
	out   string
	parts string
	only  string
	dir   string
	// device is a blank raw device, or empty.
	device string
	// baseline is another build of Firn to compare with, or empty.
	baseline string
	// indexGiB is a list of sizes, separated by commas.
	indexGiB         string
	indexCheckpoints int
	// agedMiB is the size of an aged volume.
	agedMiB int64
	// profiles is the folder for CPU profiles; if empty, none are taken.
	profiles string
	// firn is the program to measure; if empty, it is built.
	firn      string
	steadyGiB int64

	consoleVolumes int
}

// tools lists the programs that the comparison needs, each with its Debian package.
var tools = [][2]string{{"fio", "fio"}, {"nbdkit", "nbdkit"}, {"qemu-nbd", "qemu-utils"},
	{"iscsi-perf", "libiscsi-bin"}, {"tgtd", "tgt"}, {"etcd", "etcd-server"}}

// part is a group of measurements with its own section on the page.
type part struct {
	name string
	// measure returns lines of Markdown. It may use the folder dir.
	measure func(ctx context.Context, firn, dir string, o options) ([]string, error)
}

var parts = []part{
	{"headline", measureHeadline}, {"devices", measureDevices},
	{"index", measureIndex}, {"ring", measureRing}, {"slowdisk", measureSlowDisk}, {"rdma", measureRDMA},
	{"volumes", measureVolumes}, {"ceph", measureCeph}, {"cache", measureCache}, {"tier", measureTier},
	{"nbd", measureNBD}, {"iscsi", measureISCSI}, {"fill", measureFills}, {"idle", measureIdle},
	{"aged", measureAgedReads}, {"console", measureConsole},
	{"catchup", measureCatchUp}, {"drain", measureDrain}, {"sim", measureSim}, {"micro", microBenchmarks},
	{"snapshots", measureSnapshots}, {"backup", measureBackup}, {"clones", measureClones}, {"steady", measureSteady},
	{"neighbours", measureNeighbours}, {"storekey", measureStoreKey}, {"recovery", measureRecovery},
}

func partNames() (names []string) {
	for _, p := range parts {
		names = append(names, p.name)
	}
	return names
}

// usualParts returns the names of all parts except Ceph, which few machines have installed.
func usualParts() []string {
	return slices.DeleteFunc(partNames(), func(name string) bool { return name == "ceph" })
}

func run(ctx context.Context, o options) error {
	wanted := strings.Split(o.parts, ",")
	for _, name := range wanted {
		if !slices.Contains(partNames(), name) {
			return fmt.Errorf("there is no part %q; there are %s", name, strings.Join(partNames(), ", "))
		}
	}
	for _, t := range tools {
		if _, err := exec.LookPath(t[0]); err != nil {
			return fmt.Errorf("%s is missing: apt-get install -y %s", t[0], t[1])
		}
	}
	dir, err := os.MkdirTemp(o.dir, "firn-bench-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	firn := filepath.Join(dir, "firn")
	if o.firn != "" {
		firn = o.firn
	} else if out, err := exec.CommandContext(ctx, "go", "build", "-o", firn,
		"./cmd/firn").CombinedOutput(); err != nil {
		return fmt.Errorf("build of firn: %w\n%s", err, out)
	}
	for _, p := range parts {
		if !slices.Contains(wanted, p.name) {
			continue
		}
		if err := p.run(ctx, firn, filepath.Join(dir, p.name), o); err != nil {
			return fmt.Errorf("%s: %w", p.name, err)
		}
	}
	return nil
}

// run measures one part and writes it to the page at once, so that an interrupted run keeps its
// results.
func (p part) run(ctx context.Context, firn, dir string, o options) error {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	lines, err := p.measure(ctx, firn, dir, o)
	if err != nil {
		return err
	}
	text := "\n" + wrap(measuredOn(o)+"\n"+strings.Join(lines, "\n")+"\n")
	fmt.Print(text)
	if o.out == "-" {
		return nil
	}
	return splice(o.out, p.name, text)
}

// row is the result of one job on one server.
type row struct {
	server   string
	replicas int // 0 for servers other than Firn
	job      job
	fio      fioResult
	// serverCPU is the processor time of the server's processes per operation. totalCPU includes
	// the client's.
	serverCPU, totalCPU time.Duration
	// device counts what the server wrote to its disks. It includes what the index wrote up to the
	// next checkpoint.
	device counters
}

// measureVolumes compares Firn's volumes with the disks of other servers, using the same client.
func measureVolumes(ctx context.Context, firn, dir string, o options) ([]string, error) {
	rows, err := measureAll(ctx, servers(firn), dir, o)
	if err != nil {
		return nil, err
	}
	return report(rows), nil
}

func measureAll(ctx context.Context, all []server, dir string, o options) ([]row, error) {
	var rows []row
	for _, s := range all {
		if !strings.Contains(s.name, o.only) {
			continue
		}
		r, err := measure(ctx, s, filepath.Join(dir, strings.ReplaceAll(s.name, " ", "-")), o)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", s.name, err)
		}
		rows = append(rows, r...)
	}
	return rows, nil
}

// scatter overwrites the volume at random, and then gives the server time to gather the scattered blocks.
func (r *running) scatter(ctx context.Context) error {
	j := job{name: "scatter", rw: "randwrite", blockBytes: 4096, depth: 32}
	if _, err := runFio(ctx, r.uri, j, scatterTime); err != nil {
		return err
	}
	return pass(ctx, restTime)
}

func measure(ctx context.Context, s server, dir string, o options) ([]row, error) {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, err
	}
	run, err := s.start(ctx, dir)
	if err != nil {
		return nil, err
	}
	defer run.stop()
	if err := run.waitReady(ctx); err != nil {
		return nil, err
	}
	// Fill the volume first, so that reads find data and writes overwrite some.
	fmt.Fprintf(os.Stderr, "%-34s fill\n", s.name)
	if _, err := runFio(ctx, run.uri, job{name: "fill", rw: "write", blockBytes: 1 << 20, depth: 4}, 0); err != nil {
		return nil, err
	}
	if _, err := run.settled(ctx); err != nil {
		return nil, errors.Join(err, run.died())
	}
	var rows []row
	for _, j := range jobs {
		if j.scattered {
			if s.replicas == 0 {
				continue
			}
			if err := run.scatter(ctx); err != nil {
				return nil, errors.Join(err, run.died())
			}
		}
		before, err := run.usage(ctx)
		if err != nil {
			return nil, errors.Join(err, run.died())
		}
		profiled := run.profile(ctx, o, s.name+" "+j.name)
		res, err := runFio(ctx, run.uri, j, o.each)
		if err := errors.Join(err, <-profiled); err != nil {
			return nil, errors.Join(fmt.Errorf("job %q: %w", j.name, err), run.died())
		}
		r := row{server: s.name, replicas: s.replicas, job: j, fio: res}
		after, err := run.usage(ctx)
		if err != nil {
			return nil, errors.Join(err, run.died())
		}
		if res.ops > 0 {
			r.serverCPU = (after.cpu - before.cpu) / time.Duration(res.ops)
			r.totalCPU = r.serverCPU + res.clientCPU/time.Duration(res.ops)
		}
		r.device = after.minus(before.counters)
		if !j.settles {
			r.device.index = math.NaN()
		} else {
			settled, err := run.settled(ctx)
			if err != nil {
				return nil, errors.Join(err, run.died())
			}
			r.device.index = settled.index - before.index
		}
		fmt.Fprintf(os.Stderr, "%-34s %-22s %9.0f op/s  median %v  server CPU %v/op\n",
			s.name, j.name, res.iops, res.median, r.serverCPU)
		rows = append(rows, r)
	}
	return rows, nil
}
