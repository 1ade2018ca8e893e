//go:build e2e || system || long

package e2e

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestJoinIsRefused: each refusal is one sentence, and leaves the invitation and both servers as they were.
func TestJoinIsRefused(t *testing.T) {
	t.Parallel()
	lab := newServerLab(t)
	a, b, c := lab.machine().up(), lab.machine().up("--volume", "mine=16M"), lab.machine()
	if open := a.run("ss", "-Hltn"); strings.Contains(open, a.ip) {
		t.Errorf("a single server listens at\n%s", open)
	}
	token := a.firn("invite", "--address", "10.77.0.0/24")
	b.io("mine", "write -P 3 0 1M")
	b.refuses("cut off", "join", token[:len(token)-9])
	b.refuses("data of its own", "join", token)
	b.io("mine", "read -P 3 0 1M")
	b.eventually("volume", "rm", "mine", "-y")
	b.refuses("data of its own", "join", token)
	b.firn("trash", "empty", "-y")

	for m, want := range map[*labMachine]string{
		a: "server-1 (10.77.0.1) cannot reach 10.77.0.2:7444", b: "(10.77.0.2) cannot reach 10.77.0.1:7444"} {
		m.run("ip", "rule", "add", "ipproto", "tcp", "dport", "7444", "prohibit")
		b.refuses(want, "join", token)
		m.run("ip", "rule", "delete", "ipproto", "tcp", "dport", "7444", "prohibit")
	}
	if all := a.servers(); len(all) != 1 {
		t.Fatal(all)
	}
	b.server.Kill()
	b.up("--join", token)
	c.up("--disk", "d1", "--disk", "d2").server.Kill()
	c.run("sh", "-c", "rm -r d1/index && touch d1/index")
	c.up().refuses("cannot read all of its disks", "join", token)
	c.server.Kill()
	c.remove("")
	c.refuses("used already", "up", "--log-level", "error", "--join", token)
	b.refuses("another cluster", "join", c.up().firn("invite"))
	a.awaitEtcd(1, 1)
}

// TestJoinIsInterrupted kills the new server after each step that leaves a file, and once the one that invited it.
func TestJoinIsInterrupted(t *testing.T) {
	t.Parallel()
	lab := newServerLab(t)
	a, b := lab.machine().up("--volume", "db=16M"), lab.machine().up()
	a.io("db", "write -P 7 0 1M")
	token := a.firn("invite")
	b.server.Kill()
	for i, step := range [][2]string{{"member/server.json", ""}, {"member/server.json", "servers_ca"},
		{"member/cert.pem", ""}, {"up.json", "member"}, {"member/etcd-copy.json.gz", ""}} {
		b.launch("--join", token)
		process.Until(t, fmt.Sprint(step), func() bool {
			text, err := os.ReadFile(b.data() + "/" + step[0])
			return err == nil && strings.Contains(string(text), step[1])
		})
		if b.server.Kill(); i == 0 {
			a.server.Kill()
			a.up()
		}
	}
	b.up("--join", token).awaitEtcd(1, 1)
	b.io("db", "read -P 7 0 1M")
	b.eventually("health")
}
