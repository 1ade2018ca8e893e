//go:build e2e || system || long

package e2e

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"firn.io/firn/test/process"
)

// TestOneServerBecomesThree grows a server under load, with certificates that expire meanwhile. Then each server dies
// in turn, and one is reinstalled.
func TestOneServerBecomesThree(t *testing.T) {
	t.Parallel()
	lab, fast := newServerLab(t), "--cert-lifetime=20s"
	a := lab.machine().up("--volume", "db=64M", "--volume", "old=16M", fast)
	a.io("old", "write -P 7 0 16M")
	load := a.load("db")
	b := lab.machine().up("--disk", "d1", "--disk", "d2", fast)
	token, begun := a.firn("invite"), time.Now()
	first := a.run("cat", "firn-data/member/cert.pem")
	b.firn("join", token)
	process.Measured(t, "firn join takes %.1f s", time.Since(begun).Seconds())
	b.firn("join", token)
	a.awaitEtcd(1, 1)
	a.refuses("only vote", "server", "can-stop")
	c := b.grow(1, fast)[0]
	a.awaitEtcd(3, 0)
	a.refuses("old", "server", "can-stop")
	c.firn("volume", "set", "*", "replicas=3", "--wait", "-y")
	process.Measured(t, "the longest request while one server becomes three takes %s", load.goesOn())
	c.firn("snapshot", "create", "db@grown") // at the owner, over TLS
	process.Settled(t, a.try)
	a.eventually("health")
	process.Until(t, "the join in the audit log", func() bool {
		return strings.Contains(a.try("audit", "--json", "-n", "0").Stdout, `"door": "join"`)
	})
	process.Until(t, "a new certificate", func() bool { return a.run("cat", "firn-data/member/cert.pem") != first })

	b.eventually("server", "can-stop")
	b.cutOff()
	load.goesOn()
	a.awaitEtcd(2, 0)
	c.refuses("no majority", "server", "can-stop")
	if r := a.try("health"); r.Exit == 0 || !strings.Contains(r.Stdout, "server-2") {
		t.Errorf("health: %+v", r)
	}
	b.reconnect()
	c.eventually("server", "can-stop")

	c.server.Kill()
	load.goesOn()
	b.eventually("volume", "create", "late", "16M", "--if-missing")
	b.io("late", "write -P 8 0 1M")
	b.firn("server", "rm", c.ip)
	a.awaitEtcd(1, 1)
	c.launch().stopsForGood("was removed")
	c.remove("")
	c.up("--join", b.firn("invite"), fast)
	a.awaitEtcd(3, 0)
	a.eventually("server", "can-stop")
	if err := load.Stop(); err != nil {
		t.Fatal(err)
	}

	a.server.Kill()
	c.io("old", "read -P 7 0 16M")
	b.server.Kill()
	c.server.Kill()
	b.launch()
	c.server = c.server.Again() // with its used invitation
	b.ready().io("late", "read -P 8 0 1M")
	a.up().eventually("health")
}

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

// TestServersMoveAndAreCopied: addresses change, etcd's files are damaged, and copies of a data folder start.
func TestServersMoveAndAreCopied(t *testing.T) {
	t.Parallel()
	a := newServerLab(t).machine().up()
	others := a.grow(2)
	b, c, twin := others[0], others[1], a.machine()
	a.awaitEtcd(3, 0)
	a.firn("volume", "create", "db", "16M")
	a.io("db", "write -P 7 0 4M")

	b.server.Kill()
	c.server.Kill()
	process.Run(t, "cp", "-a", "--sparse=always", b.data(), twin.data())
	b.setAddress(102)
	c.setAddress(103)
	b.launch()
	c.up().awaitEtcd(3, 0)
	b.ready().eventually("health")
	twin.launch().stopsForGood("copy of server-")

	a.eventually("server", "can-stop")
	a.server.Kill()
	b.io("db", "read -P 7 0 4M")
	a.run("sh", "-c", "for f in firn-data/etcd/member/wal/*.wal; do yes | head -c 99 | dd of=$f conv=notrunc; done")
	a.up().awaitEtcd(3, 0)
	a.eventually("health")
}
