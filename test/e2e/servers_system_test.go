//go:build system || long

package e2e

import (
	"os"
	"strings"
	"testing"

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
	if strings.Contains(a.run("cat", "firn-data/member/server.json"), "PRIVATE KEY") {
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
