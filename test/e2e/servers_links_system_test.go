//go:build system || long

package e2e

import (
	"slices"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// awaitProblem waits until health fails with all the texts. It must never advise a rescue.
func (m *labMachine) awaitProblem(texts ...string) {
	m.t.Helper()
	process.UntilSeen(m.t, "health to name "+texts[0], func() (any, bool) {
		r := m.try("health")
		if strings.Contains(r.Stdout, "firn rescue") {
			m.t.Fatal(r.Stdout)
		}
		return r, r.Exit != 0 && !slices.ContainsFunc(texts, func(s string) bool { return !strings.Contains(r.Stdout, s) })
	})
}

// awaitLeaderAmong waits until the only leader of etcd is one of the machines.
func (m *labMachine) awaitLeaderAmong(good ...*labMachine) {
	m.t.Helper()
	process.UntilSeen(m.t, "a good leader", func() (any, bool) {
		leaders := slices.DeleteFunc(m.servers(), func(s listedServer) bool { return s.Etcd != "leader" })
		return leaders, len(leaders) == 1 &&
			slices.ContainsFunc(good, func(o *labMachine) bool { return leaders[0].Address == o.ip+":7440" })
	})
}

// setPortMTU changes the machine's port of the switch, which then drops longer packets without a word.
func (m *labMachine) setPortMTU(mtu string) {
	process.Run(m.t, "ip", "-n", m.hub, "link", "set", m.link, "mtu", mtu)
}

func TestPortLosesLargePackets(t *testing.T) {
	t.Parallel()
	lab := newServerLab(t)
	a, b, c := lab.machine(), lab.machine(), lab.machine()
	for _, m := range []*labMachine{a, b, c} {
		m.run("ip", "link", "set", "eth0", "mtu", "9000", "gso_max_segs", "1")
		m.setPortMTU("9000")
	}
	b.up("--join", a.up("--volume", "db=16M").firn("invite"))
	token := a.firn("invite")
	c.setPortMTU("1500")
	c.up().refuses("large packets (9000 bytes) are lost", "join", token)
	c.setPortMTU("9000")
	c.firn("join", token)
	b.firn("volume", "set", "db", "replicas=3", "-y")
	b.awaitEtcd(3, 0)

	a.setPortMTU("8000")
	for _, m := range []*labMachine{b, c} {
		m.awaitProblem("the network of server-1", "large packets")
	}
	b.awaitLeaderAmong(b, c)
	b.refuses("faulty link", "server", "can-stop")
	if r := b.try("doctor"); r.Exit == 0 || !strings.Contains(r.Stdout, "to server-1 at "+a.ip+":7440, large packets") {
		t.Errorf("doctor: %+v", r)
	}
}

func TestTwoServersDoNotMeet(t *testing.T) {
	t.Parallel()
	a := newServerLab(t).machine().up()
	b, c := a.grow(1)[0], a.grow(1)[0]
	a.awaitEtcd(3, 0)
	a.run("ip", "route", "add", "blackhole", b.ip)
	for _, m := range []*labMachine{a, b, c} {
		m.awaitProblem("between servers that run", "no connection can be made")
	}
	c.awaitLeaderAmong(c)
	c.refuses("faulty link", "server", "can-stop")
	a.run("ip", "route", "del", "blackhole", b.ip)
	c.eventually("server", "can-stop")
}

func TestSystemDiskHangs(t *testing.T) {
	t.Parallel()
	a := newServerLab(t).machine()
	process.Run(t, "mkdir", a.data(), a.dir+"/disk")
	process.Run(t, "mkfs.ext4", "-q", a.dir+"/image", "1G")
	process.Run(t, "mount", "-o", "loop", a.dir+"/image", a.data())
	t.Cleanup(func() { process.Try(t, "umount", a.data()) })
	process.Run(t, "rmdir", a.data()+"/lost+found")
	good := a.up("--disk", "disk").grow(2)
	b := good[0]
	b.awaitEtcd(3, 0)
	b.eventually("server", "can-stop")

	process.Run(t, "fsfreeze", "-f", a.data())
	defer process.Try(t, "fsfreeze", "-u", a.data())
	b.firn("volume", "create", "during", "16M")
	b.refuses("no majority", "server", "can-stop")
	for _, m := range good {
		m.awaitProblem("the system disk of server-1")
	}
	b.awaitLeaderAmong(good...)
	process.Run(t, "fsfreeze", "-u", a.data())
	b.eventually("server", "can-stop")
}
