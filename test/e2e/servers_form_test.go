//go:build e2e || system || long

package e2e

import (
	"crypto/rand"
	"os"
	"strings"
	"syscall"
	"testing"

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
