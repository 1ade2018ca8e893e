//go:build system || long

package e2e

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

func (m *labMachine) awaitInHealth(text string) {
	m.t.Helper()
	process.UntilSeen(m.t, text, func() (any, bool) {
		r := m.try("health")
		return r, strings.Contains(r.Stdout, text)
	})
}

// An old copy and a server that is behind have both started before they meet.
func TestOldCopyStartsFirst(t *testing.T) {
	t.Parallel()
	a, b, c := threeServers(t)
	b.server.Kill()
	b.run("cp", "-a", "--sparse=always", "firn-data", "old")
	b.up()
	c.server.Kill()
	c.up().awaitEtcd(3, 0) // at its start, it stores the clocks of the others
	c.server.Kill()
	a.io("db", "write -P 8 0 4M")
	a.server.Kill()
	b.server.Kill()
	b.remove("")
	b.run("mv", "old", "firn-data")
	b.cutOff()
	b.launch()
	c.launch().eventually("server", "ls")
	b.eventually("server", "ls")
	b.reconnect()
	b.stopsForGood("old copy of server-")
	c.awaitInHealth("old copy")
	a.up()
	c.ready().io("db", "read -P 8 0 4M")
}

// The server that is behind cannot tell, and runs with the copy. It must not lead the one with the only good data.
func TestOldCopyIsFoundLate(t *testing.T) {
	t.Parallel()
	a, b, c := threeServers(t)
	c.server.Kill()
	b.server.Kill()
	b.run("cp", "-a", "--sparse=always", "firn-data", "old")
	stored := func(m *labMachine, field string) (n uint64) {
		text, _ := os.ReadFile(m.data() + "/member/server.json")
		_, rest, _ := strings.Cut(string(text), `"`+field+`":`)
		_, _ = fmt.Sscan(rest, &n)
		return n
	}
	copied := stored(b, "clock")
	noted := func(m *labMachine) {
		process.Until(t, "it has stored a later clock", func() bool { return stored(m, "own") > copied })
	}
	b.up()
	noted(a)
	a.io("db", "write -P 8 0 4k")
	a.server.Kill()
	b.server.Kill()
	b.remove("")
	b.run("mv", "old", "firn-data")
	b.launch()
	noted(c.up())
	b.server.Kill()
	a.launch().awaitInHealth("refuse each other")
	c.awaitInHealth("refuse each other")
	c.server.Kill()
	a.eventually("rescue", "-y")
	a.ready().io("db", "read -P 8 0 4k")
}

// Two servers swap their addresses, and the third gets a new one. Then all move, and only one is told.
func TestAllAddressesChange(t *testing.T) {
	t.Parallel()
	a, b, c := threeServers(t)
	for _, to := range [][]int{{2, 1, 13}, {21, 22, 23}} {
		for i, m := range []*labMachine{a, b, c} {
			m.server.Kill()
			m.setAddress(to[i])
		}
		b.launch()
		c.launch()
		a.up("--peers", b.ip+","+c.ip).awaitEtcd(3, 0)
		c.ready().io("db", "read -P 7 0 4M")
		b.ready().eventually("health")
	}
	a.server.Kill()
	b.eventually("volume", "resize", "db", "64M")
}

func TestAddressesThatDoNotLast(t *testing.T) {
	t.Parallel()
	a := newServerLab(t).machine()
	a.run("ip", "address", "change", a.ip+"/24", "dev", "eth0", "valid_lft", "3600", "preferred_lft", "3600")
	a.run("ip", "address", "add", "10.77.0.100/32", "dev", "eth0")
	a.run("ip", "address", "add", "10.77.0.101/24", "dev", "eth0")
	if r := a.up("--address", "10.77.0.0/24").try("invite"); !strings.Contains(r.Stderr, a.ip+" is leased") {
		t.Fatal(r)
	}
	a.server.Kill()
	a.run("ip", "address", "add", "10.77.0.200/25", "dev", "eth0")
	b := a.up("--address", "10.77.0.0/24").grow(1)[0]
	lost := b.ip
	b.setAddress(12)
	a.awaitInHealth("no longer has " + lost)
	b.awaitInHealth("no longer has " + lost)
	b.server.Kill()
	b.up().awaitEtcd(1, 1)
}
