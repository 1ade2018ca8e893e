//go:build system || long

package e2e

import (
	"strings"
	"testing"
	"time"

	"firn.io/firn/test/process"
	"firn.io/firn/test/stamp"
)

func TestHalfBrokenServerLosesLargePackets(t *testing.T) {
	halfBreak(t, func(m *labMachine) { m.setPortMTU("8000") })
}

func TestHalfBrokenServerSendsSlowly(t *testing.T) {
	halfBreak(t, func(m *labMachine) {
		m.run(strings.Fields("tc qdisc add dev eth0 root tbf rate 2mbit burst 32k latency 50ms")...)
	})
}

func TestHalfBrokenServerLosesPackets(t *testing.T) {
	halfBreak(t, func(m *labMachine) {
		m.run("nft", "table ip t { chain c { type filter hook input priority 0; iif eth0 numgen random mod 5 0 drop; }; }")
	})
}

// halfBreak spoils the link of the first of three servers, which leads etcd and coordinates. Each has a client, and
// some data is cold. The clients of the good ones, over NBD and iSCSI, must go on without an error.
func halfBreak(t *testing.T, fault func(*labMachine)) {
	const portal, export = "127.0.0.1:3260", "127.0.0.1:10809"
	lab := newServerLab(t)
	bad, b, c := lab.machine(), lab.machine(), lab.machine()
	args := []string{"--iscsi", portal, "--tier", "file://" + t.TempDir()}
	for _, m := range []*labMachine{bad, b, c} {
		m.run("ip", "link", "set", "eth0", "mtu", "9000", "gso_max_segs", "1")
		if m.setPortMTU("9000"); m == bad {
			m.up(args...)
		} else {
			m.up(append(args, "--join", bad.firn("invite"))...)
		}
	}
	b.awaitEtcd(3, 0)
	for _, name := range []string{"v", "nbd", "own", "cold"} {
		b.firn("volume", "create", name, "24M")
	}
	b.io("cold", "write -P 7 0 24M")
	b.firn("tier", "now", "cold")
	b.eventually("health")

	target := &process.Role{ISCSI: c.relayTo(portal)}
	lun := &multipath{t: t, both: [2]*process.Role{target, target}, now: mustEnter(t, target)}
	type client struct {
		*stamp.Load
		dev  stamp.Device
		goOn func(uint64)
		stop func() error
	}
	start := func(dev stamp.Device) client {
		load := stamp.NewLoad(stamp.Options{Seed: 5, Sectors: 24 << 20 / stamp.SectorBytes, Workers: 32, AlignSectors: 8,
			ReadPercent: 30, ErrorsEnd: true})
		goOn, stop := background(t, load, dev)
		return client{load, dev, goOn, stop}
	}
	good := []client{start(dialVolume(t, b.relayTo(export), "nbd", 1)), start(lun)}
	own := start(dialVolume(t, bad.relayTo(export), "own", 1))
	// measure returns the operations a second, and the longest one since the last call.
	measure := func(n uint64) (rate, longest float64) {
		began, before := time.Now(), good[0].Operations()+good[1].Operations()
		for _, k := range good {
			k.goOn(n)
			longest = max(longest, k.LongestStall().Seconds())
			k.ResetStall()
		}
		return float64(good[0].Operations()+good[1].Operations()-before) / time.Since(began).Seconds(), longest
	}
	measure(3000)

	fault(bad)
	began := time.Now()
	for _, m := range []*labMachine{b, c} {
		process.UntilSeen(t, "health to name the server", func() (any, bool) {
			r := m.try("health")
			return r, strings.Contains(r.Stdout, "the network of server-1") || strings.Contains(r.Stdout, "node 1 has a bad")
		})
	}
	named := time.Since(began).Seconds()
	if r := b.try("server", "can-stop"); r.Exit == 0 {
		t.Errorf("a good server may stop: %+v", r)
	}
	b.io("cold", "read -P 7 0 24M")
	_, first := measure(3000)
	during, later := measure(5000)
	bad.server.Kill()
	_ = own.stop() // its gateway is gone
	measure(1000)
	off, _ := measure(5000)
	process.Measured(t, "named after %.0f s (aim: 60); longest wait %.1f s (aim: 10), then %.1f s; "+
		"%.2f of the %.0f requests a second without the server (aim: 0.7)", named, first, later, during/off, off)

	for _, k := range good {
		if err := k.stop(); err != nil {
			t.Error(err)
		}
		verify(t, k.Load, k.dev)
	}
	if _, failures := lun.current(); failures > 0 {
		t.Errorf("the iSCSI path has failed %d times", failures)
	}
	b.io("own", "read 0 4k")
	verify(t, own.Load, dialVolume(t, b.relayTo(export), "own", 1))
}
