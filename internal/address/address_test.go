package address

import (
	"errors"
	"log/slog"
	"net"
	"os"
	"strings"
	"testing"

	"firn.io/firn/internal/block"
)

func interfaces(t *testing.T, texts ...string) func() ([]net.Addr, error) {
	t.Helper()
	var all []net.Addr
	for _, text := range texts {
		ip, network, err := net.ParseCIDR(text)
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, &net.IPNet{IP: ip, Mask: network.Mask})
	}
	return func() ([]net.Addr, error) { return all, nil }
}

// TestListenError checks that the error says what to do about an address that this machine cannot
// use.
func TestListenError(t *testing.T) {
	t.Parallel()
	_, elsewhere := Listen("--listen", "203.0.113.77:0")
	_, folder := net.Listen("unix", t.TempDir()+"/none/nbd.sock")
	file := t.TempDir() + "/file"
	if err := os.WriteFile(file, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	_, taken := net.Listen("unix", file)
	for want, err := range map[string]error{"this machine has no such address": elsewhere,
		"no such folder":                    ListenError("--nbd", "unix:none/nbd.sock", folder),
		"a file exists and is not a socket": ListenError("--nbd", "unix:"+file, taken)} {
		if err == nil || block.KindOf(err) != block.Invalid || !strings.Contains(err.Error(), want) {
			t.Errorf("%v; want %q", err, want)
		}
	}
}

// TestReaches checks that others never get an address that they cannot use.
func TestReaches(t *testing.T) {
	t.Parallel()
	every, one := &net.TCPAddr{IP: net.IPv6unspecified, Port: 7400}, &net.TCPAddr{IP: net.IPv4(10, 9, 9, 9), Port: 7400}
	every4 := &net.TCPAddr{IP: net.IPv4zero, Port: 7400}
	for name, c := range map[string]struct {
		bound     net.Addr
		advertise string
		toward    string
		own       []string
		want      string // or a part of the error
		refused   bool
	}{
		"one address":              {one, "", "", nil, "10.9.9.9:7400", false},
		"said":                     {every, "gw1:7400", "", nil, "gw1:7400", false},
		"said to be every address": {every, "0.0.0.0:7400", "", nil, "others cannot reach that", true},
		"said without a host":      {every, ":7400", "", nil, "others cannot reach that", true},
		"said without a port":      {every, "gw1", "", nil, "write it as HOST:PORT", true},
		"the only one": {every, "", "http://127.0.0.1:2379",
			[]string{"127.0.0.1/8", "::1/128", "fe80::1/64", "10.1.2.3/24"}, "10.1.2.3:7400", false},
		"none": {every, "", "", []string{"127.0.0.1/8"}, "127.0.0.1:7400", false},
		"several": {every, "", "http://localhost:2379", []string{"10.1.2.3/24", "192.168.7.1/24"},
			"--advertise HOST:7400; it has 10.1.2.3, 192.168.7.1", true},
		"several, of two families": {every, "", "", []string{"10.1.2.3/24", "2001:db8::7/64"},
			"it has 10.1.2.3, 2001:db8::7", true},
		"the only one of IPv4": {every4, "", "", []string{"10.1.2.3/24", "2001:db8::7/64"}, "10.1.2.3:7400",
			false},
		"none of IPv4":               {every4, "", "", []string{"2001:db8::7/64"}, "127.0.0.1:7400", false},
		"the only one, of the sixth": {every, "", "", []string{"2001:db8::7/64"}, "[2001:db8::7]:7400", false},
	} {
		m := Machine{c.toward, interfaces(t, c.own...), slog.New(slog.DiscardHandler)}
		got, err := m.Reaches(t.Context(), Listener{c.bound, "--api", c.advertise, "--advertise"})
		switch {
		case c.refused && (!errors.Is(err, block.Invalid) || !strings.Contains(err.Error(), c.want)):
			t.Errorf("%s: %q, %v; want a refusal that says %q", name, got, err, c.want)
		case !c.refused && (err != nil || got != c.want):
			t.Errorf("%s: %q, %v; want %q", name, got, err, c.want)
		}
	}
}

// TestReachesByTheWayToEtcd checks that, of several addresses, the one that leads to etcd is
// chosen. It needs a machine with a route to other machines.
func TestReachesByTheWayToEtcd(t *testing.T) {
	t.Parallel()
	const elsewhere = "192.0.2.7:2379" // reserved for documentation; nothing is sent there
	conn, err := net.Dial("udp", elsewhere)
	if err != nil {
		t.Logf("no way to another machine: %v", err)
		return
	}
	defer conn.Close()
	host, _, err := net.SplitHostPort(conn.LocalAddr().String())
	if err != nil {
		t.Fatal(err)
	}
	m := Machine{" http://" + elsewhere, interfaces(t, "10.1.2.3/24", "192.168.7.1/24"), slog.New(slog.DiscardHandler)}
	got, err := m.Reaches(t.Context(), Listener{&net.TCPAddr{IP: net.IPv4zero, Port: 7400}, "--api", "", "--advertise"})
	if want := net.JoinHostPort(host, "7400"); err != nil || got != want {
		t.Errorf("%q, %v; want %q", got, err, want)
	}
}

// TestNodeAddress checks that a node that cannot listen, or cannot be reached, is refused before it
// creates its folder.
func TestNodeAddress(t *testing.T) {
	t.Parallel()
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	m := Machine{"", interfaces(t, "10.1.2.3/24"), slog.New(slog.DiscardHandler)}
	if _, err := m.NodeAddress(t.Context(), taken.Addr().String(), ""); !errors.Is(err, block.Busy) ||
		!strings.Contains(err.Error(), "--listen") {
		t.Errorf("a taken port: %v", err)
	}
	if _, err := m.NodeAddress(t.Context(), "0.0.0.0:0", ""); !errors.Is(err, block.Invalid) ||
		!strings.Contains(err.Error(), "told the port") {
		t.Errorf("any port of every address: %v", err)
	}
	if got, err := m.NodeAddress(t.Context(), "127.0.0.1:0", ""); got != "" || err != nil {
		t.Errorf("%q, %v", got, err)
	}
	if got, err := m.NodeAddress(t.Context(), "0.0.0.0:0", "n1:7410"); got != "n1:7410" || err != nil {
		t.Errorf("%q, %v", got, err)
	}
}
