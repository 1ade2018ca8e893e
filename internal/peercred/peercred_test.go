package peercred

import (
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/internal/authz"
)

// pair returns both ends of a connection. With a host, the client dials that instead of the listener's own.
func pair(t *testing.T, network, addr, host string) (client, server net.Conn) {
	t.Helper()
	l, err := net.Listen(network, addr)
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	if addr = l.Addr().String(); host != "" {
		_, port, _ := net.SplitHostPort(addr)
		addr = net.JoinHostPort(host, port)
	}
	if client, err = net.Dial(network, addr); err != nil {
		t.Fatal(err)
	}
	if server, err = l.Accept(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close(); server.Close() })
	return client, server
}

func TestOwnerOfTCP(t *testing.T) {
	listeners := map[string]string{"127.0.0.1": "127.0.0.1:0", "127.0.0.2": ":0"}
	if l, err := net.Listen("tcp", "[::1]:0"); err == nil {
		l.Close()
		listeners["::1"] = ":0"
	}
	users := Users{listed: []string{"user:root"}}
	for host, addr := range listeners {
		client, server := pair(t, "tcp", addr, host)
		here, there, _ := ends(server)
		if p := users.Of(server); p.Builtin != authz.Admin || p.Strict || p.From != there.String() {
			t.Errorf("%s: %#v", host, p)
		}
		if s := searchProc(there, here); !s.owned() || int(s.uid) != os.Geteuid() {
			t.Errorf("%s, in /proc: %+v", host, s)
		}
		client.Close()
		if p := users.Of(server); p.Builtin != "" || !p.Strict || p.Names != nil || searchProc(there, here).owned() {
			t.Errorf("%s, closed: %#v", host, p)
		}
		if (Users{}).Of(server).Strict {
			t.Errorf("%s: all restricts somebody", host)
		}
	}
}

func TestOwnerOfUnix(t *testing.T) {
	_, server := pair(t, "unix", filepath.Join(t.TempDir(), "s"), "")
	if uid, ok := owner(server); !ok || int(uid) != os.Geteuid() {
		t.Errorf("%d, %v", uid, ok)
	}
}

// addressed is a connection that has only addresses.
type addressed struct {
	net.Conn
	here, there net.Addr
}

func (c addressed) LocalAddr() net.Addr  { return c.here }
func (c addressed) RemoteAddr() net.Addr { return c.there }

func TestPeersWithoutSocket(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	far := func(last byte) net.Addr { return &net.TCPAddr{IP: net.IPv4(198, 51, 100, last), Port: 1} }
	strict := map[net.Addr]bool{l.Addr(): true, far(2): false} // a listener on the peer's port is not the peer
	own, _ := net.InterfaceAddrs()
	for _, a := range own {
		strict[&net.TCPAddr{IP: a.(*net.IPNet).IP, Port: 1}] = true
	}
	for there, want := range strict {
		p := Users{listed: []string{"user:root"}}.Of(addressed{here: far(1), there: there})
		if p.Strict != want || p.Builtin != "" || p.Names != nil {
			t.Errorf("%v: %#v", there, p)
		}
	}
}

func TestUsers(t *testing.T) {
	const daemon, nameless = 1, 3999999
	for _, c := range []struct {
		list          string
		uid           uint32
		admin, strict bool
	}{{"all", 0, true, false}, {"all", nameless, false, false}, {"x", 0, true, false}, {"x,@x", daemon, false, true},
		{"x, 3999999", nameless, true, false}, {"@3999999", nameless, false, true}, {"daemon", daemon, true, false},
		{"@daemon", daemon, true, false}} {
		u, err := Parse(strings.Split(c.list, ","))
		if p := u.ofUser(c.uid); err != nil || (p.Builtin == authz.Admin) != c.admin || p.Strict != c.strict {
			t.Errorf("%+v: %#v, %v", c, p, err)
		}
	}
	for _, list := range []string{"", "all,root", "@", "a b", "user:a", "*"} {
		if _, err := Parse(strings.Split(list, ",")); err == nil {
			t.Errorf("%q is accepted", list)
		}
	}
	u, _ := Parse([]string{"root", "@root", "77", "no-such", "@no-such"})
	if got := strings.Join(u.Unknown(), " "); got != "user:no-such group:no-such" {
		t.Errorf("unknown: %s", got)
	}
}

func FuzzParsers(f *testing.F) {
	f.Add("root,@firn")
	f.Add("1: A B 01 0:0 0:0 0 1000 0 15683 2")
	f.Fuzz(func(t *testing.T, text string) {
		if u, err := Parse(strings.Split(text, ",")); err == nil && u.Restricted() == (text == All) {
			t.Errorf("%q: %v", text, u)
		}
		if s, found := searchList(strings.NewReader(text), "A", "B"); s.owned() && !found {
			t.Errorf("%q: %v", text, s)
		}
	})
}
