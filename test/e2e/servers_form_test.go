//go:build e2e || system || long

package e2e

import (
	"crypto/rand"
	"os"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"firn.io/firn/test/process"
)

const threePeers = "--peers=10.77.0.1,10.77.0.2,10.77.0.3"

func joinSecrets(t *testing.T) string {
	dir := t.TempDir()
	for _, name := range []string{"server", "controller", "node"} {
		if err := os.WriteFile(dir+"/"+name, []byte(rand.Text()+rand.Text()), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return dir
}

func startTogether(all []*labMachine, args ...string) {
	for _, m := range all {
		m.launch(args...)
	}
	for _, m := range all {
		m.ready()
	}
}

func (m *labMachine) waitsFor(text string) {
	m.t.Helper()
	process.UntilSeen(m.t, text, func() (any, bool) {
		r := m.try("health")
		return r, strings.Contains(r.Stdout+r.Stderr, text)
	})
}

func (m *labMachine) hasEnded() bool {
	select {
	case <-m.server.Ended():
		return true
	default:
		return false
	}
}

func stopTogether(all ...*labMachine) {
	for _, m := range all {
		m.server.Signal(syscall.SIGTERM)
	}
	for _, m := range all {
		m.awaitEnd()
		if err := m.server.Stop(); err != nil {
			m.t.Fatal(err)
		}
	}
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

func TestFormingIsRefused(t *testing.T) {
	t.Parallel()
	lab, dir := newServerLab(t), joinSecrets(t)
	secrets := "--join-secrets=" + dir
	a, b, used := lab.machine(), lab.machine(), newRawDisk(t, 512)
	process.Run(t, "mkswap", used.name)
	before := used.ends()
	a.run("sh", "-c", "mkdir full && touch full/mine")
	for want, args := range map[string][]string{
		"given together": {threePeers},
		"give addresses": {secrets, "--peers=http://a"},
		"use 1 to 32":    {threePeers, secrets, "--initial-servers=0"},
		"one replica":    {threePeers, secrets, "--volume=a=1G"},
		"--stop-wait":    {"--stop-wait=-1s"},
		"swap":           {threePeers, secrets, "--disk", used.name},
		"mine":           {threePeers, secrets, "--disk=full"},
	} {
		a.refuses(want, append([]string{"up", "--log-level=error"}, args...)...)
	}
	if used.ends() != before {
		t.Error("the device was changed")
	}
	a.launch("--peers", a.ip, secrets).waitsFor("needs 3 servers, and --peers leads to 1")
	b.launch(threePeers, "--join-secrets", joinSecrets(t)).waitsFor("does not know this join secret")
	b.server.Kill()
	b.up().server.Kill()
	b.refuses("belongs to a single server", "up", "--log-level=error", threePeers, secrets)

	a.server.Kill()
	used.wipe()
	alone := []string{"--peers=localhost", "--address=127.0.0.1", "--initial-servers=1", secrets}
	onDevice := append([]string{"--disk", used.name}, alone...)
	join := []string{"join", "--peers=localhost", "--secret-file", dir + "/node", "--profile=node", "--name=worker"}
	a.up(onDevice...).firn(join...)
	stopTogether(a)
	a.remove("")
	a.refuses("disk of another server", append([]string{"up", "--log-level=error"}, onDevice...)...)
	a.up(alone...).refuses("empty the profile's folder", join...)
}
