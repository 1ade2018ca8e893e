//go:build system || long

package e2e

import (
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// threeServers returns a cluster with the volume db, which every server has completely.
func threeServers(t *testing.T) (a, b, c *labMachine) {
	a = newServerLab(t).machine().up()
	others := a.grow(2)
	a.awaitEtcd(3, 0)
	a.firn("volume", "create", "db", "32M")
	a.io("db", "write -P 7 0 32M")
	a.firn("snapshot", "create", "db@before")
	a.eventually("server", "can-stop")
	others[0].eventually("server", "can-stop")
	return a, others[0], others[1]
}

// TestRescueOfTheLastServer loses two of three servers, among them the first. They return, and meet only each other
// before they meet the survivor.
func TestRescueOfTheLastServer(t *testing.T) {
	t.Parallel()
	a, b, c := threeServers(t)
	c.refuses("all servers are alive", "rescue", "-y")
	a.server.Kill()
	b.server.Kill()
	if list := c.firn("rescue", "--dry-run"); !strings.Contains(list, "possibly behind") {
		t.Error(list)
	}
	c.firn("rescue", "-y")
	c.io("db", "read -P 7 0 32M")
	c.io("db", "write -P 8 0 1M")

	c.cutOff()
	a.launch()
	b.up().io("db", "write -P 9 0 2M")
	c.reconnect()
	for _, m := range []*labMachine{a, b} {
		m.stopsForGood("given up")
		m.launch().stopsForGood("To join anew")
		m.run("mv", "firn-data", "kept")
		m.launch("--disk", "kept/node-1").stopsForGood("a disk of a server in a cluster")
		m.up("--join", c.firn("invite"))
	}
	c.awaitEtcd(3, 0)
	c.eventually("health")
	c.eventually("server", "can-stop")
	c.server.Kill()
	a.io("db", "read -P 8 0 1M")
	a.io("db", "read -P 7 1M 31M")
}

// TestRescueFromTheCopyOfEtcd: the survivor has restarted, its etcd is gone too, and it is killed during the rescue.
func TestRescueFromTheCopyOfEtcd(t *testing.T) {
	t.Parallel()
	a, b, c := threeServers(t)
	// The copy has db in the trash, and open to all initiators.
	a.eventually("volume", "rm", "db", "-y")
	b.server.Kill()
	b.remove("/member/etcd-copy.json.gz")
	b.up()
	process.Until(t, "a copy of etcd",
		func() bool { return strings.Contains(b.run("ls", "firn-data/member"), ".gz\n") })
	if mode := a.firn("access", "mode"); !strings.HasPrefix(mode, "report") {
		t.Error("after the first invitation:", mode)
	}
	if r := a.try("access", "revoke", "server-2"); !strings.Contains(r.Stderr, "firn server rm") {
		t.Error(r)
	}
	b.eventually("access", "mode", "enforce")
	a.firn("trash", "restore", "db")
	a.firn("iscsi", "target", "create", "vms")
	a.firn("iscsi", "lun", "add", "vms", "db")
	a.io("db", "write -P 7 0 1M")
	a.eventually("server", "can-stop")
	for _, m := range []*labMachine{a, b, c} {
		m.server.Kill()
	}
	b.remove("/etcd")
	b.setAddress(102)
	b.launch().eventually("server", "ls")
	if list := b.firn("rescue", "--dry-run"); !strings.Contains(list, "from its copy") {
		t.Error(list)
	}
	process.Launch(t, "ip", b.line(process.Firn, "rescue", "-y")...)
	process.Until(t, "the new era",
		func() bool { return strings.Contains(b.run("cat", "firn-data/member/server.json"), `"era": 1`) })
	b.server.Kill()
	if b.up(); strings.Contains(b.try("health").Stdout, "rescue has not finished") {
		b.firn("rescue", "-y")
	}
	if mode := b.firn("access", "mode"); mode != "enforce" {
		t.Error("after the rescue:", mode)
	}
	if v := b.firn("volume", "show", "db", "--json"); !strings.Contains(v, `"closed": true`) {
		t.Error(v)
	}
	b.io("db", "read -P 7 0 32M")
	b.io("db", "write -P 8 0 1M")
}

// TestRescueOfEtcdAlone: of two servers, the only voter loses its etcd. The learner has all of it.
func TestRescueOfEtcdAlone(t *testing.T) {
	t.Parallel()
	a := newServerLab(t).machine().up("--volume", "db=16M")
	a.io("db", "write -P 7 0 1M")
	b := a.grow(1)[0]
	a.awaitEtcd(1, 1)
	b.run("ip", "rule", "add", "to", a.ip, "ipproto", "tcp", "dport", "7440-7445", "prohibit")
	b.refuses("server-1 is alive", "rescue", "-y")
	b.run("ip", "rule", "delete", "to", a.ip)
	a.server.Kill()
	b.server.Kill()
	a.remove("/etcd")
	a.remove("/member/etcd-copy.json.gz")
	a.launch()
	b.launch().eventually("server", "ls")
	a.eventually("server", "ls")
	a.refuses("run `firn rescue` there", "rescue", "-y")
	if list := b.firn("rescue", "-y"); !strings.Contains(list, "whole") || strings.Contains(list, "given up") {
		t.Error(list)
	}
	a.ready().awaitEtcd(1, 1)
	a.io("db", "read -P 7 0 1M")
	b.eventually("health")
}
