//go:build e2e || system || long

package e2e

import (
	"fmt"
	"net"
	"strings"
	"syscall"
	"testing"
	"time"

	"firn.io/firn/test/faultproxy"
	"firn.io/firn/test/process"
	"firn.io/firn/test/stamp"
)

// field is a cluster of three nodes, etcd and two gateways. There is a proxy in front of each node,
// for the messages of all others, and one in front of each gateway, for its clients. A stamped load
// runs on one volume, through whichever gateway accepts it.
type field struct {
	*cluster
	proxies  [3]*faultproxy.Proxy
	gateways [2]*process.Role
	// ways are the proxies through which clients reach the gateways' NBD servers.
	ways [2]*faultproxy.Proxy
	load *stamp.Load
	dev  *roamingDevice
	goOn func(n uint64)
	stop func() error
}

func startField(t testing.TB) *field {
	t.Helper()
	f := &field{}
	t.Setenv("GOMAXPROCS", "4") // so that each disk has a loop of its own
	dir := t.TempDir()
	f.cluster = startClusterOf(t, dir, func(i int) []string {
		listen := process.Addr(t)
		f.proxies[i] = startProxy(t, listen)
		return []string{"--disk", fmt.Sprintf("%s/node%d=20G", dir, i+1),
			"--disk", fmt.Sprintf("%s/node%d-second=20G", dir, i+1), "--zone", fmt.Sprintf("z%d", i+1),
			"--listen", listen, "--advertise", f.proxies[i].Addr()}
	})
	f.gateways = [2]*process.Role{f.gateway, process.Gateway(t, f.etcdURL, dir, "gw2")}
	for i, g := range f.gateways {
		f.ways[i] = startProxy(t, g.NBD)
	}
	f.gateways[0].Command("volume", "create", "v", "64M")
	f.dev = roam(t, "v", f.ways[0].Addr(), f.ways[1].Addr())
	f.load = stamp.NewLoad(stamp.Options{Seed: 7, Sectors: 48 << 20 / stamp.SectorBytes, Workers: 12, MaxSectors: 64,
		ReadPercent: 40, TrimPercent: 5, ErrorsEnd: true})
	f.goOn, f.stop = background(t, f.load, f.dev)
	f.goOn(200)
	return f
}

func startProxy(t testing.TB, target string) *faultproxy.Proxy {
	t.Helper()
	p, err := faultproxy.New(target)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(p.Close)
	return p
}

// settle waits until the cluster is healthy again, so that faults do not overlap.
func (f *field) settle() {
	f.t.Helper()
	for i := range f.nodes {
		f.awaitCaughtUp(i)
	}
	for _, g := range f.gateways {
		process.Until(f.t, "the gateway", func() bool { return httpStatus("http://"+g.HTTP+"/readyz") == 200 })
	}
	f.goOn(50)
}

// finish ends the load and verifies every sector.
func (f *field) finish() {
	f.t.Helper()
	if err := f.stop(); err != nil {
		f.t.Fatalf("the load: %v", err)
	}
	if err := f.load.Verify(f.t.Context(), f.dev); err != nil {
		f.t.Fatal(err)
	}
	acked, unknown, checked := f.load.History().Counts()
	f.t.Logf("%d writes acknowledged, %d of unknown outcome, %d sectors judged, %d times dialed", acked, unknown,
		checked, f.dev.moves)
}

// fault is something that happens to the field. It is over when do returns.
type fault struct {
	name string
	do   func(f *field, i int)
	of   int // the number of processes it can happen to
}

var faults = []fault{
	{"kill -9 of a node", func(f *field, i int) {
		f.nodes[i].Kill()
		f.goOn(200)
		f.startNode(i)
	}, 3},
	{"a node stopped for 5 s", func(f *field, i int) {
		f.nodes[i].Signal(syscall.SIGSTOP)
		lasting(5 * time.Second)
		f.nodes[i].Signal(syscall.SIGCONT)
	}, 3},
	{"kill -9 of the gateway in use", func(f *field, _ int) {
		i := f.dev.Gateway()
		f.gateways[i].Kill()
		f.goOn(100)
		f.gateways[i] = f.gateways[i].Again()
	}, 1},
	{"the gateway in use stopped until the other has the volume", func(f *field, _ int) {
		i := f.dev.Gateway()
		f.gateways[i].Signal(syscall.SIGSTOP)
		process.Until(f.t, "the other gateway to take over", func() bool { return f.dev.Gateway() != i })
		f.goOn(100)
		// The old owner continues with the operations that it had in flight.
		f.gateways[i].Signal(syscall.SIGCONT)
		f.goOn(100)
	}, 1},
	{"the way to the gateway in use dead until the other has the volume", func(f *field, _ int) {
		i := f.dev.Gateway()
		f.ways[i].Set(faultproxy.Blackhole, 0)
		process.Until(f.t, "the other gateway to take over", func() bool { return f.dev.Gateway() != i })
		f.goOn(100)
		// Data that was held up in the proxy now arrives late (F7).
		f.ways[i].Set(faultproxy.Pass, 0)
		f.goOn(100)
	}, 1},
	{"the gateway in use stopped for 4 s", func(f *field, _ int) {
		g := f.gateways[f.dev.Gateway()]
		g.Signal(syscall.SIGSTOP)
		lasting(4 * time.Second)
		g.Signal(syscall.SIGCONT)
	}, 1},
	{"kill -9 of etcd, away for 6 s", func(f *field, _ int) {
		f.etcd.Kill()
		lasting(6 * time.Second)
		f.etcd = f.etcd.Again()
	}, 1},
	{"etcd stopped for 6 s", func(f *field, _ int) {
		f.etcd.Signal(syscall.SIGSTOP)
		lasting(6 * time.Second)
		f.etcd.Signal(syscall.SIGCONT)
	}, 1},
	{"all that a node receives is late by 30 ms", func(f *field, i int) {
		f.proxies[i].Set(faultproxy.Pass, 30*time.Millisecond)
		lasting(2 * time.Second)
		f.proxies[i].Set(faultproxy.Pass, 0)
	}, 3},
	{"connections to a node cut three times", func(f *field, i int) {
		for range 3 {
			f.proxies[i].Cut()
			f.goOn(50)
		}
	}, 3},
	{"connections to a node refused and cut for 3 s", func(f *field, i int) {
		f.proxies[i].Set(faultproxy.Refuse, 0)
		f.proxies[i].Cut()
		lasting(3 * time.Second)
		f.proxies[i].Set(faultproxy.Pass, 0)
	}, 3},
	{"connections to a node dead without a word for 5 s", func(f *field, i int) {
		f.proxies[i].Set(faultproxy.Blackhole, 0)
		lasting(5 * time.Second)
		f.proxies[i].Set(faultproxy.Pass, 0)
	}, 3},
	{"connections to a node half open: it hears nothing for 5 s", func(f *field, i int) {
		f.proxies[i].Set(faultproxy.BlackholeToServer, 0)
		lasting(5 * time.Second)
		f.proxies[i].Set(faultproxy.Pass, 0)
	}, 3},
	{"connections to a node half open: its answers are lost for 5 s", func(f *field, i int) {
		f.proxies[i].Set(faultproxy.BlackholeToClient, 0)
		lasting(5 * time.Second)
		f.proxies[i].Cut()
		f.proxies[i].Set(faultproxy.Pass, 0)
	}, 3},
}

// TestDetach covers who may detach a volume, and how.
func TestDetach(t *testing.T) {
	t.Parallel()
	c := startCluster(t)
	first := c.gateway
	second := process.Gateway(t, c.etcdURL, c.dir, "gw2")
	first.Command("volume", "create", "v", "64M")
	if out := first.Command("detach", "v"); out != "v is not attached\n" {
		t.Errorf("detach of a free volume: %q", out)
	}
	dev := dialVolume(t, first.NBD, "v", 1)
	if err := dev.WriteAt(t.Context(), []byte(strings.Repeat("a", 4096)), 0); err != nil {
		t.Fatal(err)
	}
	// A volume is never taken from a live owner with clients (F6), whichever gateway is asked.
	for _, s := range []*process.Role{first, second} {
		if r := process.Try(t, process.Firn, "detach", "v", "--api", s.API); r.Exit != 5 ||
			!strings.Contains(r.Stderr, "1 client") || !strings.Contains(r.Stderr, "--force") {
			t.Errorf("detach by %s: exit %d, %s", s.API, r.Exit, r.Stderr)
		}
	}
	if r := process.Try(t, "qemu-io", "-f", "raw", "-c", "read 0 4096", second.URI("v")); r.Exit == 0 {
		t.Errorf("the other gateway let a client in beside the owner")
	}
	// With --force the volume moves in an orderly way, without waiting for a lease to end.
	begin := time.Now()
	if out := second.Command("detach", "v", "--force"); out != "v is detached from gateway gw1\n" {
		t.Errorf("detach --force: %q", out)
	}
	if err := dev.WriteAt(t.Context(), make([]byte, 4096), 0); err == nil {
		t.Errorf("the client that was cut off wrote on")
	}
	if r := process.Try(t, "qemu-io", "-f", "raw", "-c", "read 0 4096", first.URI("v")); r.Exit == 0 {
		if time.Since(begin) < yieldTime {
			t.Errorf("gateway 1 took the volume back at once")
		}
		onceIdle(t, first, "detach", "v") // it would keep the volume for some seconds
	}
	process.Run(t, "qemu-io", "-f", "raw", "-c", "read -P 97 0 4096", "-c", "write -P 98 0 4096", second.URI("v"))
	process.Measured(t, "detach --force and attach at the other gateway: %.2f s", time.Since(begin).Seconds())

	// If the owner does not answer, detach fails without --force and succeeds at once with it.
	dev = dialVolume(t, second.NBD, "v", 1)
	second.Signal(syscall.SIGSTOP)
	if r := process.Try(t, process.Firn, "detach", "v", "--api", first.API); r.Exit != 5 ||
		!strings.Contains(r.Stderr, "does not answer") {
		// The owner's lease may have ended during the request.
		if r.Exit != 5 || !strings.Contains(r.Stderr, "not given back") {
			t.Errorf("detach from a gateway that is stopped: exit %d, %s", r.Exit, r.Stderr)
		}
	}
	if out := first.Command("detach", "v", "--force"); !strings.Contains(out, "which does not answer") {
		t.Errorf("detach --force from a gateway that is stopped: %q", out)
	}
	process.Run(t, "qemu-io", "-f", "raw", "-c", "read -P 98 0 4096", "-c", "write -P 99 0 4096", first.URI("v"))
	second.Signal(syscall.SIGCONT)
	if err := dev.WriteAt(t.Context(), make([]byte, 4096), 0); err == nil {
		t.Errorf("the old owner's client wrote on")
	}
	process.Run(t, "qemu-io", "-f", "raw", "-c", "read -P 99 0 4096", first.URI("v"))
}

// TestRolesWaitForEtcd checks that a machine that starts before etcd becomes ready without help,
// and reports until then what it is waiting for.
func TestRolesWaitForEtcd(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	clients := process.Addr(t)
	url := "http://" + clients
	web, gatewayWeb, nbd, api := process.Addr(t), process.Addr(t), process.Addr(t), process.Addr(t)
	node := process.Launch(t, process.Firn, "node", "--json", "--id", "1", "--disk", dir+"/node=10G", "--etcd", url,
		"--listen", process.Addr(t), "--http", web)
	gateway := process.Launch(t, process.Firn, "gateway", "--json", "--id", "g", "--data", dir+"/gw", "--etcd", url,
		"--nbd", nbd, "--api", api, "--http", gatewayWeb)
	for _, p := range []*process.Process{node, gateway} {
		p.Await(p.Stderr, "waiting for etcd")
	}
	for _, addr := range []string{web, gatewayWeb} {
		awaitPage(t, "http://"+addr+"/readyz", 503, clients)
		if code := httpStatus("http://" + addr + "/healthz"); code != 200 {
			t.Errorf("healthz without etcd: %d", code)
		}
	}
	etcd := process.Launch(t, "etcd", process.EtcdArgs(dir+"/etcd", clients, process.Addr(t))...)
	for _, p := range []*process.Process{node, gateway} {
		p.Await(p.Stdout, "\n}\n")
	}
	process.Until(t, "the gateway", func() bool { return httpStatus("http://"+gatewayWeb+"/readyz") == 200 })
	s := &process.Role{Process: gateway, NBD: nbd, API: api, HTTP: gatewayWeb}
	s.Command("volume", "create", "v", "64M")
	libnbd(t, s.URI("v"), "h.pwrite(b'x'*4096, 0)")

	// Without a node the gateway is not ready.
	if err := node.Stop(); err != nil {
		t.Errorf("stop of the node: %v", err)
	}
	awaitPage(t, "http://"+gatewayWeb+"/readyz", 503, "no storage node")

	// Without etcd, the page and the status report that it is missing, errors are still JSON, and a
	// stop neither waits nor fails.
	etcd.Kill()
	process.Until(t, "the page to tell", func() bool {
		code, body := httpGet("http://" + gatewayWeb + "/")
		return code == 200 && strings.Contains(body, "does not answer")
	})
	if r := process.Try(t, process.Firn, "status", "--api", api); r.Exit != 0 ||
		!strings.Contains(r.Stdout, "does not answer") {
		t.Errorf("status without etcd: exit %d, %s%s", r.Exit, r.Stdout, r.Stderr)
	}
	if r := process.Try(t, process.Firn, "volume", "show", "v", "--json", "--timeout", "2s",
		"--api", api); r.Exit != 6 || !strings.Contains(r.Stderr, `"kind": "unavailable"`) {
		t.Errorf("show --json without etcd: exit %d, %s", r.Exit, r.Stderr)
	}
	begin := time.Now()
	if err := gateway.Stop(); err != nil {
		t.Errorf("stop of the gateway: %v\n%s", err, gateway.Stderr)
	}
	process.Measured(t, "the gateway stopped in %.2f s without etcd", time.Since(begin).Seconds())
	if c, err := net.Dial("tcp", nbd); err == nil {
		c.Close()
		t.Errorf("somebody still listens at %s", nbd)
	}
}
