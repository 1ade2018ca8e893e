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
	"time"

	"firn.io/firn/test/process"
)

// cluster is an etcd, three nodes and a gateway, each in its own process.
type cluster struct {
	firn, dir, etcd string
	disks           int   // per node
	diskBytes       int64 // space that Firn may fill on each disk
	listen          []int // ports of the three nodes, and of a fourth that may join
	parts           []*running
	nodes           [3]*running
	gateway         *running
}

func (c *cluster) stop() {
	for i := len(c.parts) - 1; i >= 0; i-- {
		c.parts[i].stop()
	}
}

// run starts a process of the cluster. The process is ready when url returns 200.
func (c *cluster) run(ctx context.Context, port int, url, program string, args ...string) (*running, error) {
	r, err := launch(ctx, at(port), program, args...)
	if err != nil {
		return nil, err
	}
	c.parts = append(c.parts, r)
	r.uri += "bench"
	r.firn, r.ready = c.firn, url
	return r, r.waitReady(ctx)
}

// diskDir returns the folder of disk d of node n. Both are counted from 1.
func (c *cluster) diskDir(n, d int) string {
	return filepath.Join(c.dir, fmt.Sprintf("node%d-disk%d", n, d))
}

// node starts node n, counted from 1. The node is ready when its HTTP pages answer, even if its
// replicas are still being created.
func (c *cluster) node(ctx context.Context, n int) (*running, error) {
	p, err := freePorts(1)
	if err != nil {
		return nil, err
	}
	args := []string{"node", "--id", strconv.Itoa(n), "--etcd", c.etcd, "--listen", at(c.listen[n-1]),
		"--http", at(p[0]), "--pprof", "--balance=false"} // no rebalancing during measurements
	for d := 1; d <= c.disks; d++ {
		if err := os.MkdirAll(c.diskDir(n, d), 0o755); err != nil {
			return nil, err
		}
		args = append(args, "--disk", fmt.Sprintf("%s=%d", c.diskDir(n, d), c.diskBytes))
	}
	r, err := c.run(ctx, p[0], "http://"+at(p[0])+"/healthz", c.firn, args...)
	if err == nil {
		r.metrics, r.pprof = "http://"+at(p[0])+"/metrics", "http://"+at(p[0])+"/debug/pprof/profile"
	}
	return r, err
}

// startCluster starts the cluster and returns once the gateway knows all three nodes. more holds extra
// flags for the gateway.
func startCluster(ctx context.Context, firn, dir string, disks int, diskBytes int64,
	more ...string) (c *cluster, err error) {
	p, err := freePorts(9)
	if err != nil {
		return nil, err
	}
	c = &cluster{firn: firn, dir: dir, disks: disks, diskBytes: diskBytes, etcd: "http://" + at(p[0]),
		listen: []int{p[1], p[2], p[3], p[8]}}
	defer func() {
		if err != nil {
			c.stop()
		}
	}()
	if _, err = c.run(ctx, p[0], c.etcd+"/health",
		"etcd", process.EtcdArgs(filepath.Join(dir, "etcd"), at(p[0]), at(p[4]))...); err != nil {
		return nil, err
	}
	for n := 1; n <= 3; n++ {
		if c.nodes[n-1], err = c.node(ctx, n); err != nil {
			return nil, err
		}
	}
	web := "http://" + at(p[7])
	c.gateway, err = c.run(ctx, p[5], web+"/readyz", firn, append([]string{"gateway", "--id", "bench",
		"--data", filepath.Join(dir, "gateway"), "--etcd", c.etcd, "--nbd", at(p[5]), "--api", at(p[6]),
		"--http", at(p[7]), "--pprof"}, more...)...)
	if err != nil {
		return nil, err
	}
	c.gateway.api, c.gateway.metrics, c.gateway.pprof = at(p[6]), web+"/metrics", web+"/debug/pprof/profile"
	return c, c.gateway.await(ctx, func(s clusterStatus) bool { return len(s.Nodes) == len(c.nodes) })
}

// threeNodes returns a cluster that is measured as a single server. It has a volume with three replicas, and no cache.
func threeNodes(name, firn string, diskBytes, sizeBytes int64) server {
	return server{name, 3, func(ctx context.Context, dir string) (*running, error) {
		c, err := startCluster(ctx, firn, dir, 1, diskBytes, "--memory", "0")
		if err != nil {
			return nil, err
		}
		if _, err := c.gateway.command(ctx, "volume", "create", "bench", strconv.FormatInt(sizeBytes, 10),
			"--replicas", "3"); err != nil {
			c.stop()
			return nil, err
		}
		c.gateway.others = c.parts[:len(c.parts)-1]
		return c.gateway, nil
	}}
}

// command runs a firn command against the server.
func (r *running) command(ctx context.Context, args ...string) ([]byte, error) {
	out, err := exec.CommandContext(ctx, r.firn, append(args, "--api", r.api)...).Output()
	if err != nil {
		var exit *exec.ExitError
		if errors.As(err, &exit) {
			err = fmt.Errorf("%w: %s", err, exit.Stderr)
		}
		return nil, fmt.Errorf("firn %s: %w", args[0], err)
	}
	return out, nil
}

// clusterStatus holds the fields of `firn status --json` that the benchmarks need.
type clusterStatus struct {
	Nodes []struct {
		Replicas int `json:"replicas"`
		Disks    []struct {
			LiveBytes int64 `json:"live_bytes"`
			LogBytes  int64 `json:"log_bytes"`
		} `json:"disks"`
	} `json:"nodes"`
	DegradedGroups int `json:"degraded_groups"`
	Repairs        []struct {
		Bytes int64 `json:"bytes"`
	} `json:"repairs"`
}

func (r *running) status(ctx context.Context) (s clusterStatus, err error) {
	out, err := r.command(ctx, "status", "--json")
	if err == nil {
		err = json.Unmarshal(out, &s)
	}
	return s, err
}

func (s clusterStatus) copied() (n int64) {
	for _, r := range s.Repairs {
		n += r.Bytes
	}
	return n
}

// await polls the status twice a second until wanted returns true.
func (r *running) await(ctx context.Context, wanted func(clusterStatus) bool) error {
	ctx, cancel := context.WithTimeout(ctx, catchUpTime)
	defer cancel()
	tick := time.NewTicker(500 * time.Millisecond)
	defer tick.Stop()
	for {
		s, err := r.status(ctx)
		if err != nil {
			return errors.Join(err, r.died())
		}
		if wanted(s) {
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("not after %v: %+v", catchUpTime, s)
		case <-tick.C:
		}
	}
}
