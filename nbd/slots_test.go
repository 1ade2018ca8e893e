package nbd_test

import (
	"net"
	"strings"
	"testing"

	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/nbd"
	"firn.io/firn/nbd/wire"
)

// serveHosts serves a volume. It returns a function, from, that makes a connection that seems to come from another
// host.
func serveHosts(t *testing.T, opt nbd.Options) (from func(host string) *raw) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	_, exports := newVolume(blocktest.Options{})
	serveOn(t, l, exports, opt)
	return func(host string) *raw {
		t.Helper()
		d := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(host)}}
		nc, err := d.DialContext(t.Context(), "tcp", l.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { nc.Close() })
		return rawOn(t, nc, rawFlags)
	}
}

// TestOneHostLeavesPlaces checks that a host that takes as many connections as it can leaves some
// for others. Without a connection their devices would stop.
func TestOneHostLeavesPlaces(t *testing.T) {
	from := serveHosts(t, nbd.Options{MaxConnections: 16})
	ask := wire.AppendInfoRequest(nil, "vol")
	for _, host := range []struct {
		addr string
		gets int
	}{{"127.0.0.1", 16}, {"127.0.0.2", 2}} {
		for range host.gets {
			from(host.addr).wantAck(wire.OptGo, ask)
		}
		text := from(host.addr).wantRefusal(wire.OptGo, ask, wire.RepErrPolicy)
		if full := host.addr == "127.0.0.2"; strings.Contains(text, "all 18") != full {
			t.Errorf("%s was told %q", host.addr, text)
		}
	}
}

// TestCrowdOfOneHost checks that a host that keeps connecting does not drop the connections of
// others that are about to enter an export.
func TestCrowdOfOneHost(t *testing.T) {
	from := serveHosts(t, nbd.Options{})
	slow := from("127.0.0.2")
	for range 100 {
		from("127.0.0.1")
	}
	slow.enter("vol", false)
	slow.alive()
}
