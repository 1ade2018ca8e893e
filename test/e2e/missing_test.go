//go:build system || long

package e2e

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"firn.io/firn/nbd/client"
	"firn.io/firn/test/process"
)

// TestMissingReplicas starts a node with an empty disk. The node must not report ready, and the
// cluster must not be healthy. If another node is lost, there is no majority, and clients must get
// an error instead of hanging.
func TestMissingReplicas(t *testing.T) {
	t.Parallel()
	c := startCluster(t)
	c.gateway.Command("volume", "create", "v", "64M")
	for i := range c.nodes {
		c.awaitCaughtUp(i)
	}
	health := func() process.Result { return process.Try(t, process.Firn, "health", "--api", c.gateway.API) }
	process.Until(t, "a healthy cluster", func() bool { return health().Exit == 0 })
	c.refuseTwins()

	if err := c.nodes[1].Stop(); err != nil {
		t.Fatal(err)
	}
	dir := filepath.Join(c.dir, "node2")
	if err := errors.Join(os.Rename(dir, dir+".unmounted"), os.Mkdir(dir, 0o755)); err != nil {
		t.Fatal(err)
	}
	c.startNode(1)
	process.Until(t, "the node to tell what it lacks", func() bool {
		code, body := httpGet("http://" + c.nodes[1].HTTP + "/readyz")
		return code == 503 && strings.Contains(body, "replicas that belong on this node are not on its disks")
	})
	c.nodes[1].Await(c.nodes[1].Stderr, "check --disk")
	if metric(t, c.nodes[1], `firn_node_missing_replicas{node="2"}`) == 0 {
		t.Error("the metric of missing replicas is 0")
	}
	c.awaitGroups("degraded")
	awaitOutput(t, c.gateway, "health", 1, "groups are degraded, 0 have no majority", "not healthy: ")
	awaitOutput(t, c.gateway, "status", 0, "are missing", "not healthy: ")

	c.nodes[2].Kill()
	process.Until(t, "health to see that the majority is lost",
		func() bool { return strings.Contains(health().Stdout, "I/O to their chunks waits") })
	c.awaitGroups("stuck")
	process.Until(t, "the gateway not to be ready", func() bool {
		code, body := httpGet("http://" + c.gateway.HTTP + "/readyz")
		return code == 503 && strings.Contains(body, "no majority")
	})
	ctx, cancel := context.WithTimeout(t.Context(), process.Patience)
	defer cancel()
	begin := time.Now()
	_, err := client.Dial(ctx, c.gateway.NBD, client.Options{Export: "v"})
	if err == nil || !strings.Contains(err.Error(), "no majority") {
		t.Errorf("a client without a majority is told %v", err)
	}
	process.Measured(t, "a client without a majority was told after %.1f s", time.Since(begin).Seconds())
	c.gateway.Await(c.gateway.Stderr, "volume cannot be attached")
}

// awaitGroups waits until the first or second node, as the coordinator, counts groups in the state.
// Alerts use this metric.
func (c *cluster) awaitGroups(state string) {
	c.t.Helper()
	counted := regexp.MustCompile(`firn_coordinator_groups\{node="\d",state="` + state + `"\} [1-9]`)
	process.Until(c.t, "the coordinator to count "+state+" groups", func() bool {
		return counted.MatchString(page(c.t, c.nodes[0], "/metrics") + page(c.t, c.nodes[1], "/metrics"))
	})
}

// TestNodeOutOfReach runs a node that holds its lease, but that neither the gateway nor the other
// nodes can reach. Its replicas must not count.
func TestNodeOutOfReach(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	c := startClusterOf(t, dir, func(i int) []string {
		args := []string{"--disk", fmt.Sprintf("%s/node%d=20G", dir, i+1)}
		if i == 2 {
			args = append(args, "--advertise", process.Addr(t)) // nobody listens at this address
		}
		return args
	})
	c.gateway.Command("volume", "create", "v", "64M")
	process.Until(t, "health to name the node", func() bool {
		r := process.Try(t, process.Firn, "health", "--api", c.gateway.API)
		return r.Exit == 1 && strings.Contains(r.Stdout, "degraded, 0 have no majority") &&
			strings.Contains(r.Stdout, "cannot be reached from here") &&
			strings.Contains(r.Stdout, "connection refused")
	})
	c.nodes[0].Await(c.nodes[0].Stderr, "cannot be reached from here")
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write 0 4096", c.gateway.URI("v"))
	c.nodes[1].Kill()
	process.Until(t, "the gateway not to be ready", func() bool {
		code, body := httpGet("http://" + c.gateway.HTTP + "/readyz")
		return code == 503 && strings.Contains(body, "no majority")
	})
	r := process.Try(t, process.Firn, "volume", "create", "w", "64M", "--api", c.gateway.API)
	if r.Exit != 0 || !strings.Contains(r.Stderr, "volume w is there, but reads and writes wait") ||
		!strings.Contains(r.Stderr, "no majority") {
		t.Errorf("a volume that no majority serves: exit %d, %s", r.Exit, r.Stderr)
	}
}

// refuseTwins starts processes with the ids of live ones. They must end soon with a clear message,
// without a flood of log lines, and leave no files behind.
func (c *cluster) refuseTwins() {
	t := c.t
	t.Helper()
	disk := filepath.Join(c.dir, "twin")
	var wait sync.WaitGroup
	for _, args := range [][]string{
		{"node", "--id", "1", "--disk", disk + "=20G", "--etcd", c.etcdURL, "--listen", process.Addr(t), "--http", ""},
		{"gateway", "--id", "gw1", "--data", disk + "-gw", "--etcd", c.etcdURL, "--nbd", process.Addr(t),
			"--api", process.Addr(t), "--http", ""},
	} {
		wait.Go(func() {
			begin := time.Now()
			r := process.Try(t, process.Firn, args...)
			if lines := strings.Count(r.Stderr, "\n"); r.Exit != 5 ||
				!strings.Contains(r.Stderr, "is running already") || lines > 10 || time.Since(begin) > time.Minute {
				t.Errorf("a second %s: exit %d after %v, %d lines:\n%s", args[0], r.Exit, time.Since(begin), lines,
					r.Stderr)
			}
		})
	}
	wait.Wait()
	for _, left := range []string{disk, disk + "-gw"} {
		if _, err := os.Stat(left); !os.IsNotExist(err) {
			t.Errorf("a start that was refused left %s: %v", left, err)
		}
	}
}
