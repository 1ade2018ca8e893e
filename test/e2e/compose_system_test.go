//go:build system || long

package e2e

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/test/process"
	"firn.io/firn/test/stamp"
)

// TestComposition follows docs/guide/howto/demo.md with docker-compose.yml, started on the data of the released
// version. It writes over NBD and reads over iSCSI, runs the queries of alerts and dashboards, loses
// a node and a gateway, and moves data to S3 and back.
func TestComposition(t *testing.T) {
	c := newComposition(t, "docker-compose", releasedFile)
	c.compose("up", "--detach")
	c.threeNodes()
	if r := c.firn("volume", "create", "v", "256M"); r.Exit != 0 {
		t.Fatalf("create: exit %d, %s", r.Exit, r.Stderr)
	}
	uri := "nbd://" + c.nbd[0] + "/v"
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 0xab 200M 1M", "-c", "write -P 0xcd 512 512", uri)

	c.files = []string{today, c.certified()}
	c.compose("up", "--detach")
	c.awaitHealthy()
	link := strings.TrimSpace(c.compose("exec", "-T", "gateway", "/firn", "console"))
	signedIn(t, link, nil).gets("GET /v1/volumes/demo", "", 200, `"demo"`)
	process.Until(t, "Prometheus to reach two gateways and three nodes",
		func() bool { return strings.Contains(c.query("sum(up)"), "=> 5 ") })
	if out := c.firn("volume", "show", "demo").Stdout; !strings.Contains(out, "replicas      3") {
		t.Errorf("show:\n%s", out)
	}
	process.Run(t, "qemu-io", "-f", "raw", "-c", "read -P 0xab 200M 1M", "-c", "read -P 0xcd 512 512", uri)
	dir := t.TempDir()
	image(t, dir+"/in.img", 64<<20, 9)
	demo := "nbd://" + c.nbd[0] + "/demo"
	process.Run(t, "nbdcopy", dir+"/in.img", demo)
	identical := func(from string) {
		t.Helper()
		process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", dir+"/in.img", from)
	}
	identical("iscsi://" + c.iscsi[0] + "/iqn.2026-11.io.firn:demo/0")

	const sectors = 32 << 20 / stamp.SectorBytes
	load := stamp.NewLoad(stamp.Options{Seed: 11, Sectors: sectors, Workers: 8, MaxSectors: 64, ReadPercent: 40,
		TrimPercent: 5, ErrorsEnd: true})
	if r := c.firn("volume", "create", "load", "64M"); r.Exit != 0 {
		t.Fatalf("create: exit %d, %s", r.Exit, r.Stderr)
	}
	dev := dialVolume(t, c.nbd[0], "load", 2)
	goOn, stop := background(t, load, dev)
	goOn(200)
	queriesAnswer(t, c.prometheus)
	// Debian's Prometheus has the page of alerts at this path.
	if code, body := httpGet("http://" + c.prometheus + "/classic/alerts"); !strings.Contains(body, "FirnDown") {
		t.Errorf("the page of alerts: %d\n%s", code, body)
	}
	load.ResetStall()
	c.compose("kill", "node2")
	goOn(500)
	identical(demo)
	process.Measured(t, "a node's container killed: longest operation %.2f s (aim: at most 3 s)",
		load.LongestStall().Seconds())
	process.Until(t, "an alert for the node",
		func() bool { return strings.Contains(c.query(`ALERTS{alertname="FirnDown"}`), `instance="node2:7490"`) })
	// It fires after two minutes. Until then, it is pending.
	if !returnsNumber(t, c.prometheus, strings.Replace(firing, "firing", "pending", 1)) {
		t.Error("the panel of alerts stays empty")
	}
	c.compose("start", "node2")
	if err := stop(); err != nil {
		t.Fatalf("the load: %v", err)
	}
	verify(t, load, dev)
	dev.abort()
	c.threeNodes()

	// A gateway's container dies, and the other gateway takes over its volumes. Then the container
	// restarts with the same folder.
	begin := time.Now()
	c.compose("kill", "gateway")
	process.Until(t, "the other gateway",
		func() bool { return process.Try(t, "nbdinfo", "--size", "nbd://"+c.nbd[1]+"/demo").Exit == 0 })
	process.Measured(t, "the gateway's container killed: %.1f s until the other one serves its volume",
		time.Since(begin).Seconds())
	identical("nbd://" + c.nbd[1] + "/demo")
	identical("iscsi://" + c.iscsi[1] + "/iqn.2026-11.io.firn:demo/0")
	c.compose("start", "gateway")
	c.awaitHealthy()

	// The volume moves to S3 and is read from there. This gateway has just restarted, so its memory
	// holds none of the data.
	if r := c.firn("tier", "now", "demo"); r.Exit != 0 {
		t.Fatalf("tier now: exit %d, %s", r.Exit, r.Stderr)
	}
	type volume struct {
		Name string
		Hot  int64 `json:"hot_bytes"`
		Cold int64 `json:"cold_bytes"`
	}
	var tier struct {
		Volumes []volume
		Nodes   []struct {
			Read int64 `json:"fetched_bytes"`
		}
	}
	ask := func() {
		t.Helper()
		if err := json.Unmarshal([]byte(c.firn("tier", "status", "--json").Stdout), &tier); err != nil {
			t.Fatal(err)
		}
	}
	process.Until(t, "demo to leave the disks", func() bool {
		ask()
		return slices.ContainsFunc(tier.Volumes,
			func(v volume) bool { return v.Name == "demo" && v.Hot == 0 && v.Cold >= 32<<20 })
	})
	identical(demo)
	ask()
	if len(tier.Nodes) != 3 || tier.Nodes[0].Read+tier.Nodes[1].Read+tier.Nodes[2].Read < 32<<20 {
		t.Errorf("read back from S3: %+v", tier.Nodes)
	}
	process.Run(t, "qemu-io", "-f", "raw", "-c", "read -P 0xab 200M 1M", uri)
	verify(t, load, dialVolume(t, c.nbd[0], "load", 1))

	// A node starts without etcd, then without the S3 server, and then with a typing error in its
	// settings. Each time its log says what is wrong, and it goes on once that is corrected.
	c.compose("stop", "node1", "etcd", "s3")
	log := func() string { return c.compose("logs", "--no-color", "node1") }
	before := len(log())
	said := func(text string) {
		t.Helper()
		process.Until(t, "node1 to say: "+text, func() bool { return strings.Contains(log()[before:], text) })
	}
	c.compose("start", "node1")
	said("waiting for etcd: start it, or correct --etcd")
	c.compose("start", "etcd")
	said("the object store cannot be used")
	c.compose("start", "s3")
	c.awaitHealthy()

	before = 0 // a container with other settings is a new one
	t.Setenv("FIRN_CAPACITY", "4X")
	c.compose("up", "--detach", "--no-deps", "node1")
	said(`"4X" is not a size`)
	t.Setenv("FIRN_CAPACITY", "4G")
	c.compose("up", "--detach", "--no-deps", "node1")
	c.awaitHealthy()
	process.Until(t, "firn health", func() bool { return c.firn("health").Exit == 0 })
}

// TestComposeV2 starts the services from nothing with Compose v2. `up --wait` fails if one of them
// is unhealthy, or has exited although no other one waits for its end.
func TestComposeV2(t *testing.T) {
	program, err := process.InstallCompose()
	if err != nil {
		t.Fatal(err)
	}
	c := newComposition(t, program, today)
	c.compose("up", "--detach", "--wait")
	if r := c.firn("volume", "show", "demo"); r.Exit != 0 {
		t.Errorf("show: %s", r.Stderr)
	}
}
