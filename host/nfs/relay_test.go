package nfs

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"firn.io/firn/host/remote"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/nbd/attach"
)

var quiet = slog.New(slog.DiscardHandler)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// listen runs serve on a free port until the test ends.
func listen(t *testing.T, serve func(context.Context, net.Listener)) string {
	l := must(net.Listen("tcp", "127.0.0.1:0"))
	var tasks sync.WaitGroup
	tasks.Go(func() { serve(t.Context(), l) })
	t.Cleanup(tasks.Wait)
	return l.Addr().String()
}

// testServer is a front. In place of NFS, it answers each empty record with its host's letter.
type testServer struct {
	*serverProxy
	addr string
	nfs  string
	// requested gets a value for each record that was answered.
	requested chan struct{}
}

func newTestServer(t *testing.T, name, letter string, certificates *certs.Certificates) *testServer {
	s := &testServer{serverProxy: newProxy(quiet, certificates.Listening(), name, letter),
		requested: make(chan struct{}, 100)}
	s.holdTime, s.gate.rulesTime = time.Hour, 0
	s.idle(standby, "")
	s.addr = listen(t, s.serve)
	s.nfs = listen(t, func(ctx context.Context, l net.Listener) {
		serveEach(ctx, l, quiet, 10, func(conn net.Conn) {
			for {
				if _, err := io.ReadFull(conn, make([]byte, markBytes)); err != nil {
					return
				}
				conn.Write([]byte(letter))
				s.requested <- struct{}{}
			}
		})
	})
	return s
}

func (s *testServer) take(t *testing.T, volume string, tenure uint64) *nfsdRun {
	ctx, end := context.WithCancelCause(t.Context())
	r := &nfsdRun{ctx: ctx, end: end, id: daemon.RandomNumber(), openFiles: func() int { return 3 },
		dial: func(bool) (net.Conn, error) { return net.Dial("tcp", s.nfs) }}
	s.changed(attach.Status{Backend: volume, Tenure: tenure, Live: 1})
	s.begin(r)
	return r
}

func startRelay(t *testing.T, s *serverSet) (r *relay, addr string) {
	r = &relay{log: quiet, servers: s, name: "home", host: "web1", trusts: func(net.Addr) bool { return true }}
	return r, listen(t, r.run)
}

// call connects like the kernel, and sends a request.
func call(t *testing.T, addr string) net.Conn {
	conn := must(net.Dial("tcp", addr))
	t.Cleanup(func() { conn.Close() })
	conn.SetDeadline(time.Now().Add(time.Minute))
	conn.Write(fragment(lastFragment, nil))
	return conn
}

// expect reads a reply. The empty one is the end of the connection.
func expect(t *testing.T, conn net.Conn, want string) {
	t.Helper()
	got := make([]byte, 1)
	if n, err := conn.Read(got); string(got[:n]) != want || errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatalf("got %q, %v; want %q", got[:n], err, want)
	}
}

// TestRelayLearnsOfOtherServers: a host that knows one server also finds those that come later.
func TestRelayLearnsOfOtherServers(t *testing.T) {
	a, b := newTestServer(t, "home", "a", nil), newTestServer(t, "home", "b", nil)
	all := &serverSet{addrs: []string{a.addr}, api: remote.Cluster{TLS: &certs.Mutual{}}}
	_, addr := startRelay(t, all)
	conn := call(t, addr)
	b.take(t, "v", 1)
	a.update(func(r *serverReport) {
		r.Advertised, r.Peers = "localhost:1", []string{"localhost:1", b.addr, "no port"}
	})
	expect(t, conn, "b")
	if v := all.survey(t.Context(), "home", controlRequest{}); v.Server != b.addr || len(v.Servers) != 2 {
		t.Errorf("status: %+v", v)
	}
	if got := all.peers("home", "fs1:7420",
		serverReport{Name: "home", Peers: []string{b.addr, "fs2:7420"}}); got != nil {
		t.Errorf("the loopback of another machine, and a machine without TLS: %q", got)
	}
}

func TestRelayFollowsTheVolume(t *testing.T) {
	a, b := newTestServer(t, "home", "a", nil), newTestServer(t, "home", "b", nil)
	silent := must(net.Listen("tcp", "127.0.0.1:0"))
	defer silent.Close()
	_, addr := startRelay(t, &serverSet{addrs: []string{silent.Addr().String(), a.addr, b.addr}})
	conn := call(t, addr) // waits for the first server
	a.take(t, "v", 1)
	expect(t, conn, "a")

	// a has not noticed that it was replaced.
	run := b.take(t, "v", 2)
	expect(t, conn, "")
	conn = call(t, addr)
	expect(t, conn, "b")

	run.end(nil)
	expect(t, conn, "")
	conn = call(t, addr)
	b.take(t, "v", 3)
	expect(t, conn, "b")
}

func TestRelayChoosesItsServer(t *testing.T) {
	r := &relay{name: "home"}
	for _, step := range []struct {
		addr string
		got  serverReport
		want string
	}{
		{"standby", serverReport{Name: "home", Role: standby}, ""},
		{"other file system", serverReport{Name: "www", Role: serving, ID: "w", AttachEpoch: 9, Run: 1}, ""},
		{"first", serverReport{Name: "Home", Role: serving, ID: "v", AttachEpoch: 5, Run: 2}, "first"},
		{"replaced", serverReport{Name: "home", Role: serving, ID: "v", AttachEpoch: 4, Run: 3}, "first"},
		{"new volume of that name", serverReport{Name: "home", Role: serving, ID: "x", AttachEpoch: 9, Run: 4}, "first"},
		{"renamed", serverReport{Name: "old", Role: serving, ID: "v", AttachEpoch: 6, Run: 5}, "renamed"},
	} {
		if r.learn(step.addr, step.got); r.addr != step.want {
			t.Errorf("after %q, the relay goes to %q", step.addr, r.addr)
		}
	}
}

func TestNoReplyWithoutTheVolume(t *testing.T) {
	for _, c := range []struct {
		name, want string
		then       func(*testServer, *nfsdRun)
	}{
		{"connected again", "a", func(s *testServer, _ *nfsdRun) {
			s.changed(attach.Status{Backend: "v", Tenure: 2, Live: 1})
		}},
		{"replaced", "", func(_ *testServer, r *nfsdRun) { r.end(attach.ErrReplaced) }},
		{"leases in doubt", "", func(s *testServer, _ *nfsdRun) {
			s.holdTime = 0
			s.changed(attach.Status{Backend: "v", Tenure: 2, Live: 1})
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newTestServer(t, "home", "a", nil)
			run := s.take(t, "v", 1)
			all := &serverSet{addrs: []string{s.addr}}
			_, addr := startRelay(t, all)
			conn := call(t, addr)
			expect(t, conn, "a")
			<-s.requested
			s.changed(attach.Status{Backend: "v", Tenure: 1})
			conn.Write(fragment(lastFragment, nil))
			<-s.requested
			if v := all.survey(t.Context(), "home", controlRequest{}); v.Servers[0].Role != waiting ||
				v.unserved() == nil {
				t.Errorf("a server without its volume: %+v", v)
			}
			c.then(s, run)
			expect(t, conn, c.want)
		})
	}
}

func TestRelayIsOnlyForTheKernel(t *testing.T) {
	s := newTestServer(t, "home", "a", nil)
	s.take(t, "v", 1)
	r := &relay{log: quiet, servers: &serverSet{addrs: []string{s.addr}}, name: "home", trusts: fromKernel}
	expect(t, call(t, listen(t, r.run)), "")
	if !fromKernel(&net.TCPAddr{IP: net.IP{127, 0, 0, 1}, Port: 1023}) {
		t.Error("a reserved port is refused")
	}
}

// newCertificates returns a certificate for 127.0.0.1 that is its own authority, and its file.
func newCertificates(t *testing.T) (*certs.Certificates, string) {
	key := ed25519.NewKeyFromSeed([]byte(rand.Text() + rand.Text())[:ed25519.SeedSize])
	template := &x509.Certificate{IPAddresses: []net.IP{{127, 0, 0, 1}}, IsCA: true, BasicConstraintsValid: true,
		NotAfter: time.Now().AddDate(1, 0, 0)}
	cert := must(x509.CreateCertificate(rand.Reader, template, template, key.Public(), key))
	path := filepath.Join(t.TempDir(), "all.pem")
	if err := os.WriteFile(path, append(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert}),
		pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: must(x509.MarshalPKCS8PrivateKey(key))})...),
		0o600); err != nil {
		t.Fatal(err)
	}
	return must((&certs.Mutual{Cert: path, Key: path, CA: path}).Open()), path
}

func TestServerNeedsACertificate(t *testing.T) {
	ours, authority := newCertificates(t)
	_, other := newCertificates(t)
	s := newTestServer(t, "home", "a", ours)
	s.take(t, "v", 1)
	_, addr := startRelay(t, &serverSet{addrs: []string{s.addr}, certificates: ours})
	expect(t, call(t, addr), "a")
	for name, certificates := range map[string]*certs.Certificates{
		"no TLS":            nil,
		"another authority": must((&certs.Mutual{Cert: other, Key: other, CA: authority}).Open()),
	} {
		if got, err := (&serverSet{certificates: certificates}).call(t.Context(), s.addr,
			controlRequest{}); err == nil {
			t.Errorf("%s: %+v", name, got)
		}
	}
}

func TestStatus(t *testing.T) {
	a, b := newTestServer(t, "home", "a", nil), newTestServer(t, "home", "b", nil)
	www := newTestServer(t, "www", "w", nil)
	a.take(t, "v", 1)
	www.take(t, "w", 7)
	a.update(func(r *serverReport) { r.SizeBytes, r.FreeBytes = 100<<20, 50<<20 })
	all := &serverSet{addrs: []string{a.addr, b.addr, www.addr}}
	_, addr := startRelay(t, all)
	expect(t, call(t, addr), "a")
	check := func(warnings int, wants ...string) {
		t.Helper()
		v := all.survey(t.Context(), "home", controlRequest{Details: true})
		text := string(must(json.Marshal(v)))
		for _, want := range wants {
			if !strings.Contains(text, want) || len(v.Warnings) != warnings {
				t.Errorf("want %q and %d warnings:\n%s", want, warnings, text)
			}
		}
	}
	check(0, `"host":"a","role":"serving"`, `"host":"b","role":"standby"`, "it is a server of www",
		`"hosts":["web1"]`, `"open_files":3`)
	a.update(func(r *serverReport) { r.FreeBytes = 1 << 20 })
	check(1, "firn fs resize home")
	b.take(t, "x", 1)
	check(3, "two different volumes", "no server stands by")
}

func FuzzReceive(f *testing.F) {
	var seed bytes.Buffer
	send(&seed, controlRequest{Run: 1, Host: "web1"})
	f.Add(seed.Bytes())
	f.Add([]byte(magic + "\xff\xff\xff\xff"))
	f.Fuzz(func(t *testing.T, data []byte) {
		var got, again controlRequest
		if receive(bytes.NewReader(data), maxRequestBytes, &got) != nil {
			return
		}
		var wire bytes.Buffer
		send(&wire, got)
		wire.WriteString("NFS")
		if err := receive(&wire, maxReportBytes, &again); err != nil || again != got ||
			string(must(io.ReadAll(&wire))) != "NFS" {
			t.Errorf("%+v came back as %+v, %v", got, again, err)
		}
	})
}
