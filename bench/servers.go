package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"firn.io/firn/internal/accept/accepttest"
	"firn.io/firn/test/process"
)

// server is a server to measure.
type server struct {
	name     string
	replicas int // number of replicas, for Firn
	start    func(ctx context.Context, dir string) (*running, error)
}

// running is a started server.
type running struct {
	*process.Group
	uri     string
	addr    string // host:port or unix:path, which accepts connections when the server is ready
	metrics string // URL, or empty
	pprof   string // URL of the CPU profile, or empty
	// others are further processes of the same server. They are measured and stopped together with it.
	others []*running
	ready  string // URL that returns 200 when the volume can be used, or empty
	firn   string // the program, if the server is Firn
	api    string // host:port of the API, if the server is Firn
	log    *process.Output
}

// The servers that have performance targets.
const (
	inProcess = "firn 3 replicas, one process"
	separate  = "firn 3 replicas, 3 nodes"
)

// durablePeer names the only server besides Firn whose acknowledged writes are durable.
const durablePeer = "qemu-nbd file, durable"

func servers(firn string) []server {
	up := func(args ...string) func(context.Context, string) (*running, error) {
		return func(ctx context.Context, dir string) (*running, error) { return startFirn(ctx, firn, dir, args...) }
	}
	return []server{
		{"nbdkit memory", 0, startNbdkit},
		{"qemu-nbd file, cached", 0, startQemu("writeback")},
		{durablePeer, 0, startQemu("directsync")},
		// These run without a cache, because the cluster is what is measured.
		{"firn 1 replica", 1, up("--nodes", "1", "--memory", "0")},
		{inProcess, 3, up("--nodes", "3", "--memory", "0")},
		threeNodes(separate, firn, 8*volumeBytes, volumeBytes),
	}
}

func freePorts(n int) ([]int, error) {
	var ports []int
	for range n {
		port, err := accepttest.FreePort()
		if err != nil {
			return nil, err
		}
		ports = append(ports, port)
	}
	return ports, nil
}

func startNbdkit(ctx context.Context, dir string) (*running, error) {
	p, err := freePorts(1)
	if err != nil {
		return nil, err
	}
	return launch(ctx, at(p[0]), "nbdkit", "--foreground", "--port", strconv.Itoa(p[0]), "--ipaddr", "127.0.0.1",
		"memory", "size="+strconv.Itoa(volumeBytes))
}

func startQemu(cache string) func(context.Context, string) (*running, error) {
	return func(ctx context.Context, dir string) (*running, error) {
		p, err := freePorts(1)
		if err != nil {
			return nil, err
		}
		image := filepath.Join(dir, "disk.raw")
		f, err := os.Create(image)
		if err != nil {
			return nil, err
		}
		if err := f.Truncate(volumeBytes); err != nil {
			return nil, err
		}
		if err := f.Close(); err != nil {
			return nil, err
		}
		return launch(ctx, at(p[0]), "qemu-nbd", "--persistent", "--shared=8", "--format=raw", "--cache="+cache,
			"--bind=127.0.0.1", "--port="+strconv.Itoa(p[0]), image)
	}
}

func startFirn(ctx context.Context, firn, dir string, args ...string) (*running, error) {
	p, err := freePorts(3)
	if err != nil {
		return nil, err
	}
	api, web := at(p[1]), "http://"+at(p[2])
	r, err := launch(ctx, at(p[0]), firn,
		append([]string{"up", "--data", dir, "--nbd", at(p[0]), "--api", api, "--http", at(p[2]), "--pprof",
			"--volume", fmt.Sprintf("bench=%dM", volumeBytes>>20)}, args...)...)
	if err != nil {
		return nil, err
	}
	r.uri += "bench"
	r.firn, r.api = firn, api
	r.metrics, r.ready, r.pprof = web+"/metrics", web+"/readyz", web+"/debug/pprof/profile"
	return r, nil
}

func at(port int) string { return "127.0.0.1:" + strconv.Itoa(port) }

// launch starts a program that serves at addr until ctx ends.
func launch(ctx context.Context, addr, program string, args ...string) (*running, error) {
	r := &running{uri: "nbd://" + addr + "/", addr: addr, log: &process.Output{}}
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Stdout, cmd.Stderr = r.log, r.log
	var err error
	if r.Group, err = process.Start(cmd); err != nil {
		return nil, err
	}
	return r, nil
}

// waitReady polls until the server answers.
func (r *running) waitReady(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, process.Patience)
	defer cancel()
	tick := time.NewTicker(50 * time.Millisecond)
	defer tick.Stop()
	for {
		if r.answers(ctx) {
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("not ready: %w\n%s", ctx.Err(), r.log)
		case <-r.Ended():
			return r.died()
		case <-tick.C:
		}
	}
}

func (r *running) answers(ctx context.Context) bool {
	var d net.Dialer
	network, addr := "tcp", r.addr
	if path, ok := strings.CutPrefix(addr, "unix:"); ok {
		network, addr = "unix", path
	}
	c, err := d.DialContext(ctx, network, addr)
	if err != nil {
		return false
	}
	c.Close()
	if r.ready == "" {
		return true
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, r.ready, nil)
	if err != nil {
		return false
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return false
	}
	resp.Body.Close()
	return resp.StatusCode == http.StatusOK
}

// died returns an error with the server's output if the server has ended.
func (r *running) died() error {
	select {
	case <-r.Ended():
		return fmt.Errorf("the server ended: %s", r.log)
	default:
		return nil
	}
}

func (r *running) stop() {
	r.Stop(20 * time.Second)
	for i := len(r.others) - 1; i >= 0; i-- {
		r.others[i].stop()
	}
}

// all returns the processes of the server.
func (r *running) all() []*running { return append([]*running{r}, r.others...) }

// usage is what a server has consumed so far.
type usage struct {
	counters
	cpu time.Duration
}

func (r *running) usage(ctx context.Context) (u usage, err error) {
	if u.counters, err = r.counters(ctx); err != nil {
		return u, err
	}
	for _, p := range r.all() {
		cpu, err := process.CPUTime(p.PID())
		if err != nil {
			return u, err
		}
		u.cpu += cpu
	}
	return u, nil
}

// counters are values from /metrics, summed over the processes of a server and their disks.
type counters struct {
	// measured means that the server has counters and they were read.
	measured bool
	// batches, moved and zeroed count the bytes that logs wrote. batches is for entries with all their
	// headers, moved for survivors of collection, and zeroed for spare segments that are prepared before use.
	batches, moved, zeroed float64
	index, syncs, mallocs  float64
	// copied is the number of bytes that replicas received during catch-up.
	copied float64
	// pending is the number of updates that have not been checkpointed yet.
	pending float64
}

func (c counters) minus(o counters) counters {
	return counters{
		measured: c.measured && o.measured,
		batches:  c.batches - o.batches,
		moved:    c.moved - o.moved,
		zeroed:   c.zeroed - o.zeroed,
		index:    c.index - o.index,
		syncs:    c.syncs - o.syncs,
		mallocs:  c.mallocs - o.mallocs,
		copied:   c.copied - o.copied,
		pending:  c.pending,
	}
}

// settleTime bounds the wait for a checkpoint. After random writes, idle nodes gather the scattered blocks,
// which takes about a minute for each GiB. The last of those moves waits another minute for its checkpoint.
const settleTime = 10 * time.Minute

// settled waits until checkpoints hold everything that was written, and returns the counters. So
// the index's writes for a job are counted with that job. For servers other than Firn the counters
// are empty.
func (r *running) settled(ctx context.Context) (counters, error) {
	ctx, cancel := context.WithTimeout(ctx, settleTime)
	defer cancel()
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for {
		c, err := r.counters(ctx)
		if err != nil || c.pending == 0 {
			return c, err
		}
		select {
		case <-ctx.Done():
			return c, fmt.Errorf("%.0f updates are in no checkpoint after %v: %w", c.pending, settleTime, ctx.Err())
		case <-tick.C:
		}
	}
}

// counters reads a server's counters. For a server without any, measured is false. An answer that
// lacks a counter is an error, because a zero would look like a result.
func (r *running) counters(ctx context.Context) (counters, error) {
	var pages []io.Reader
	for _, p := range r.all() {
		if p.metrics == "" {
			continue
		}
		req, err := http.NewRequestWithContext(ctx, http.MethodGet, p.metrics, nil)
		if err != nil {
			return counters{}, err
		}
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			return counters{}, fmt.Errorf("read the server's counters: %w", err)
		}
		defer resp.Body.Close()
		if resp.StatusCode != http.StatusOK {
			return counters{}, fmt.Errorf("read the server's counters: %s says %s", p.metrics, resp.Status)
		}
		pages = append(pages, io.LimitReader(resp.Body, 16<<20))
	}
	if pages == nil {
		return counters{}, nil
	}
	return parseCounters(io.MultiReader(pages...))
}

func parseCounters(text io.Reader) (counters, error) {
	c := counters{measured: true}
	wanted := []struct {
		name, label string
		sum         *float64
		found       bool
	}{
		{"firn_disk_log_written_bytes_total", `what="batch"`, &c.batches, false},
		{"firn_disk_log_written_bytes_total", `what="moved"`, &c.moved, false},
		{"firn_disk_log_written_bytes_total", `what="zeroed"`, &c.zeroed, false},
		{"firn_disk_pending_updates", "", &c.pending, false},
		{"firn_disk_written_bytes_total", `class="index"`, &c.index, false},
		{"go_memstats_mallocs_total", "", &c.mallocs, false},
		{"firn_disk_syncs_total", "", &c.syncs, false},
		{"firn_catchup_bytes_total", `direction="in"`, &c.copied, false},
	}
	lines := bufio.NewScanner(text)
	for lines.Scan() {
		series, value, ok := strings.Cut(lines.Text(), " ")
		v, err := strconv.ParseFloat(value, 64)
		if !ok || err != nil {
			continue
		}
		name, labels, _ := strings.Cut(series, "{")
		for i := range wanted {
			if w := &wanted[i]; name == w.name && strings.Contains(labels, w.label) {
				*w.sum, w.found = *w.sum+v, true
			}
		}
	}
	if err := lines.Err(); err != nil {
		return counters{}, fmt.Errorf("read the counters: %w", err)
	}
	for _, w := range wanted {
		if !w.found {
			return counters{}, fmt.Errorf("there is no counter %s{%s}", w.name, w.label)
		}
	}
	return c, nil
}
