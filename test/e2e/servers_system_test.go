//go:build system || long

package e2e

import (
	"os"
	"strings"
	"testing"
	"time"

	"firn.io/firn/test/process"
	"firn.io/firn/test/released"
)

// TestAllServersAreExchanged makes one server five, and then three others. A spare one takes a dead one's vote.
func TestAllServersAreExchanged(t *testing.T) {
	t.Parallel()
	a := newServerLab(t).machine().up("--volume", "db=64M", "--volume", "old=16M")
	a.io("old", "write -P 7 0 16M")
	first := a.grow(2)
	a.awaitEtcd(3, 0)
	a.firn("volume", "set", "*", "replicas=3", "--wait", "-y")
	later := first[0].grow(2)
	d := later[0]
	d.awaitEtcd(3, 2)
	load := d.load("db")

	first[0].server.Kill()
	d.awaitEtcd(3, 1)
	first[0].up()
	d.awaitEtcd(3, 2)

	d.refuses("runs, and holds", "server", "rm", "server-1")
	a.firn("leave")
	a.awaitEnd()
	if err := a.server.Stop(); err != nil {
		t.Errorf("the server that left: %v", err)
	}
	if strings.Contains(a.run("sh", "-c", "cat firn-data/member/server*.json"), "PRIVATE KEY") {
		t.Error("the server that left has kept the authority's key")
	}
	a.launch().stopsForGood("was removed")
	f := d.grow(1)[0]
	d.firn("server", "drain", first[0].ip)
	d.firn("server", "rm", first[0].ip)
	first[0].awaitEnd()
	d.eventually("server", "can-stop", first[1].ip)
	first[1].cutOff()
	d.eventually("server", "rm", first[1].ip)
	first[1].reconnect()
	first[1].stopsForGood("was removed")
	d.awaitEtcd(3, 0)
	d.eventually("health")
	if err := load.Stop(); err != nil {
		t.Fatal(err)
	}
	d.server.Kill()
	f.io("old", "read -P 7 0 16M")
}

// TestReleasedServerGrows takes the data of the first release and of 0.3.0. Each has three nodes on its one server.
func TestReleasedServerGrows(t *testing.T) {
	t.Parallel()
	for _, commit := range []string{"e341eb7", "55e4ca8"} {
		t.Run(commit, func(t *testing.T) {
			a := newServerLab(t).machine()
			released.Unpack(t, "../released/testdata/"+commit+".tar.zst", a.data())
			var args []string
			if _, err := os.Stat(a.data() + "/cold"); err == nil {
				args = []string{"--tier", "file://" + a.data() + "/cold"}
			}
			b := a.up(args...).grow(2)[0]
			a.eventually("server", "can-stop")
			a.server.Kill()
			released.Image(t, b.dir+"/want", 16<<20, 1, [][2]int{{0, 64}, {1500, 1560}, {4095, 4096}})
			b.io("demo", "read 0 4k")
			b.run("nbdcopy", "nbd://127.0.0.1/demo", "got")
			b.run("cmp", "want", "got")
		})
	}
}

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
