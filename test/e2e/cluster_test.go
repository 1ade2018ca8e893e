//go:build e2e || system || long

package e2e

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"firn.io/firn/test/process"
	"firn.io/firn/test/stamp"
)

// lasting waits for d, the duration of a fault.
func lasting(d time.Duration) { <-time.After(d) }

// cluster is an etcd, three nodes and a gateway, each in its own process.
type cluster struct {
	t       testing.TB
	dir     string
	etcd    *process.Process
	etcdURL string
	nodes   [3]*process.Role
	gateway *process.Role
}

func startCluster(t testing.TB) *cluster {
	t.Helper()
	dir := t.TempDir()
	return startClusterOf(t, dir, func(i int) []string {
		return []string{"--disk", fmt.Sprintf("%s/node%d=20G", dir, i+1), "--zone", fmt.Sprintf("z%d", i+1)}
	})
}

// startClusterOf starts a cluster in dir. node returns the flags of node i, counted from 0.
func startClusterOf(t testing.TB, dir string, node func(i int) []string) *cluster {
	t.Helper()
	c := &cluster{t: t, dir: dir}
	c.etcd, c.etcdURL = process.Etcd(t, filepath.Join(dir, "etcd"))
	for i := range c.nodes {
		c.nodes[i] = process.Node(t, c.etcdURL, i+1, node(i)...)
	}
	c.gateway = process.Gateway(t, c.etcdURL, dir, "gw1")
	return c
}

// startNode starts a stopped node again.
func (c *cluster) startNode(i int) {
	c.t.Helper()
	c.nodes[i] = c.nodes[i].Again()
}

func TestThreeNodesOneKilledUnderLoad(t *testing.T) {
	c := startCluster(t)
	c.gateway.Command("volume", "create", "v", "256M")
	if out := c.gateway.Command("node", "ls"); strings.Count(out, " up ") != 3 {
		t.Fatalf("not three nodes:\n%s", out)
	}
	const sectors = 128 << 20 / stamp.SectorBytes
	load := stamp.NewLoad(stamp.Options{Seed: 3, Sectors: sectors, Workers: 16, MaxSectors: 128, ReadPercent: 40,
		TrimPercent: 5, ErrorsEnd: true})
	dev := dialVolume(t, c.gateway.NBD, "v", 4)
	goOn, stop := background(t, load, dev)
	goOn(500)
	for i := range c.nodes {
		load.ResetStall()
		c.nodes[i].Kill()
		goOn(1500)
		process.Measured(t, "node %d killed: longest operation %.2f s (aim: at most 3 s)", i+1,
			load.LongestStall().Seconds())
		c.startNode(i)
		goOn(500)
		// The next node can be killed without an outage once this one votes again. Everything
		// written so far must then be readable without the next node.
		c.awaitCaughtUp(i)
	}
	if err := stop(); err != nil {
		t.Fatalf("the load: %v", err)
	}
	verify(t, load, dev)
	acked, unknown, checked := load.History().Counts()
	t.Logf("%d writes acknowledged, %d of unknown outcome, %d sectors judged", acked, unknown, checked)

	// Each of the other two nodes was restarted. Without the third one, they must still hold the
	// whole volume.
	c.nodes[2].Kill()
	verify(t, load, dev)
}

// awaitCaughtUp waits until node i reports that it is ready: its replicas have then applied
// everything that their leaders had committed.
func (c *cluster) awaitCaughtUp(i int) {
	c.t.Helper()
	process.Until(c.t, fmt.Sprintf("node %d to catch up", i+1),
		func() bool { return httpStatus("http://"+c.nodes[i].HTTP+"/readyz") == 200 })
}

func TestEtcdAwayAttachedGoesOn(t *testing.T) {
	c := startCluster(t)
	c.gateway.Command("volume", "create", "v", "64M")
	const sectors = 64 << 20 / stamp.SectorBytes
	load := stamp.NewLoad(stamp.Options{Seed: 4, Sectors: sectors, Workers: 8, ReadPercent: 40, ErrorsEnd: true})
	dev := dialVolume(t, c.gateway.NBD, "v", 2)
	goOn, stop := background(t, load, dev)
	goOn(300)
	c.etcd.Kill()
	// Wait longer than the lease. From then on, reads are checked with the leaders.
	lasting(4 * time.Second)
	goOn(300)
	if err := stop(); err != nil {
		t.Fatalf("the load without etcd: %v", err)
	}
	r := process.Try(t, process.Firn, "volume", "create", "w", "1G", "--api", c.gateway.API, "--timeout", "5s")
	if r.Exit != 6 || !strings.Contains(r.Stderr, "firn: ") {
		t.Errorf("create without etcd: exit %d, %s", r.Exit, r.Stderr)
	}
	if text := page(t, c.gateway, "/"); !strings.Contains(text, "not healthy") ||
		!strings.Contains(text, `<a href="?volume=v">v</a>`) {
		t.Errorf("the status page without etcd: %s", text)
	}
	verify(t, load, dev)
}

func TestRestartFindsEverything(t *testing.T) {
	t.Parallel()
	for _, nodes := range []string{"1", "3"} {
		dir := t.TempDir()
		s := process.Up(t, dir, "--nodes", nodes, "--volume", "v=128M")
		const sectors = 32 << 20 / stamp.SectorBytes
		load := stamp.NewLoad(stamp.Options{Seed: 5, Sectors: sectors, Workers: 16, MaxSectors: 256, ReadPercent: 30,
			TrimPercent: 5})
		for round := range 4 {
			dev := dialVolume(t, s.NBD, "v", 3)
			goOn, stop := background(t, load, dev)
			goOn(600)
			begin := time.Now()
			if round%2 == 0 {
				s.Kill() // under load
				dev.abort()
				if err := stop(); err != nil {
					t.Fatal(err)
				}
			} else {
				if err := stop(); err != nil {
					t.Fatal(err)
				}
				if err := s.Stop(); err != nil {
					t.Fatalf("stop: %v\n%s", err, s.Stderr)
				}
			}
			s = s.Again()
			verify(t, load, dialVolume(t, s.NBD, "v", 1))
			process.Measured(t, "%s nodes, restart %d and read back: %.1f s", nodes, round+1,
				time.Since(begin).Seconds())
		}
		if err := s.Stop(); err != nil {
			t.Errorf("stop: %v", err)
		}
	}
}
