//go:build system || long

package e2e

import (
	"fmt"
	"os"
	"regexp"
	"testing"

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
