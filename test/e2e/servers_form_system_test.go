//go:build system || long

package e2e

import (
	"fmt"
	"os"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"firn.io/firn/test/process"
)

// TestServersNeverFormTwoClusters: a partition, kills at each step, and a founder that loses its disk.
func TestServersNeverFormTwoClusters(t *testing.T) {
	t.Parallel()
	lab := newServerLab(t)
	a, b, c := lab.machine(), lab.machine(), lab.machine()
	args := []string{threePeers, "--join-secrets", joinSecrets(t), "--initial-servers=1", "--stop-wait=1h"}
	c.cutOff()
	b.launch(args...)
	c.launch(args...).waitsFor("no answer from " + a.ip)
	a.launch(args...).waitsFor("no answer from " + c.ip)
	stopTogether(a)
	c.reconnect()
	killAt := func(m *labMachine, file, pattern string) {
		m.launch(args...)
		process.Until(t, fmt.Sprint(m.ip, " ", file, " ", pattern), func() bool {
			text, err := os.ReadFile(m.data() + "/" + file)
			return err == nil && regexp.MustCompile(pattern).Match(text)
		})
		m.server.Kill()
	}
	const state = "member/server.json"
	killAt(a, state, "founder|servers_ca")
	killAt(a, state, "elected|servers_ca")
	b.server.Kill()
	killAt(a, "up.json", "")
	killAt(a, state, "servers_ca")
	killAt(a, state, c.ip)
	a.launch(args...)
	killAt(b, state, "claim|servers_ca")
	killAt(b, state, "servers_ca")
	b.up(args...).awaitEtcd(3, 0)
	b.firn("volume", "create", "db", "16M")
	b.io("db", "write -P 7 0 1M")

	b.eventually("server", "can-stop", a.ip)
	a.server.Kill()
	a.remove("")
	a.cutOff()
	a.launch(args...).waitsFor("no answer from")
	a.reconnect()
	a.server.Await(a.server.Stderr, "firn server rm server-1")
	a.awaitEnd()
	b.eventually("server", "rm", "server-1")
	a.up(args...).awaitEtcd(3, 0)
	d := lab.machine().up(args...)
	d.awaitEtcd(3, 1)
	d.eventually("health")

	all := []*labMachine{a, b, c, d}
	for _, m := range all {
		m.server.Kill()
	}
	startTogether(all, args...)
	d.io("db", "read -P 7 0 1M")
	d.server.Kill()
	stopTogether(a, b, c)
}

// TestStopWaitEnds: a server waits neither for what waiting cannot mend, nor for longer than it was told.
func TestStopWaitEnds(t *testing.T) {
	t.Parallel()
	a := newServerLab(t).machine().up("--stop-wait=1h", "--volume", "single=16M")
	stopTogether(a)
	b := a.up("--stop-wait=1h").grow(1, "--stop-wait=2s")[0]
	stopTogether(a)
	a.up("--stop-wait=1h").grow(1)
	a.awaitEtcd(3, 0)
	stopTogether(a)
	stopTogether(b)
	b.server.Await(b.server.Stderr, "although it is needed")
}

// TestServersFormACluster does what the chart does: install, update, uninstall, and install with new secrets.
func TestServersFormACluster(t *testing.T) {
	t.Parallel()
	lab, secrets := newServerLab(t), joinSecrets(t)
	a, b, c, worker := lab.machine(), lab.machine(), lab.machine(), lab.machine()
	start := func() {
		startTogether([]*labMachine{a, b, c}, threePeers, "--join-secrets", secrets, "--stop-wait=1h", "--http=0.0.0.0:7480")
	}
	join := func(kind string) []string {
		return []string{"join", threePeers, "--secret-file", secrets + "/" + kind, "--profile", kind, "--name=worker"}
	}
	early := process.Launch(t, "ip", worker.line("sh", "-c", `"$0" `+strings.Join(join("controller"), " ")+
		` --timeout 10m && "$0" volume create pvc-1 16M --profile controller --json`, process.Firn)...)
	begun := time.Now()
	start()
	process.Measured(t, "three servers form a cluster in %.1f s", time.Since(begun).Seconds())
	early.Await(early.Stdout, `"replicas": 3`)
	a.awaitEtcd(3, 0)
	if mode, link := c.firn("access", "mode"), c.firn("console"); !strings.Contains(mode, "enforce") ||
		!strings.HasPrefix(link, "https://"+c.ip+":7480/") {
		t.Errorf("mode %s, link %s", mode, link)
	}

	worker.firn(join("node")...)
	worker.refuses("secret of the servers", join("server")...)
	worker.refuses("grant", "volume", "create", "other", "16M", "--profile=controller")
	worker.refuses("grant", "volume", "create", "pvc-2", "16M", "--profile=node")
	twin := lab.machine()
	advice := regexp.MustCompile(`access revoke client-\w+`).FindString(twin.try(join("node")...).Stderr)
	if advice == "" {
		t.Fatal("a second node with the same name is not refused")
	}
	a.firn(strings.Fields(advice)...)
	process.Until(t, "the refusal of the revoked node", func() bool {
		return strings.Contains(worker.try(join("node")...).Stderr, "was revoked")
	})
	twin.firn(join("node")...)
	twin.setAddress(99)
	twin.firn(join("node")...)

	a.firn("volume", "create", "kept", "16M")
	a.io("kept", "write -P 7 0 1M")
	load := c.load("pvc-1")
	a.server.Signal(syscall.SIGTERM)
	b.server.Signal(syscall.SIGTERM)
	process.Until(t, "the first stop", func() bool { return a.hasEnded() || b.hasEnded() })
	if b.hasEnded() {
		a, b = b, a
	}
	b.server.Await(b.server.Stderr, "etcd has no majority")
	if load.goesOn(); b.hasEnded() {
		t.Fatal("two servers have stopped")
	}
	a.server = a.server.Again()
	b.awaitEnd()
	process.Measured(t, "the longest request while servers take turns takes %s", load.goesOn())
	if err := load.Stop(); err != nil {
		t.Fatal(err)
	}

	stopTogether(a.ready(), c)
	secrets = joinSecrets(t)
	twin.firn(append(join("node"), "--timeout=100ms")...)
	start()
	b.io("kept", "read -P 7 0 1M")
	worker.run("rm", "-r", "controller")
	worker.firn(join("controller")...)
	worker.eventually("volume", "show", "pvc-1", "--profile=controller")
}
