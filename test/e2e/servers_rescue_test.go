//go:build e2e || system || long

package e2e

import (
	"strings"
	"testing"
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
