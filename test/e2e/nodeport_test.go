//go:build e2e || system || long

package e2e

import (
	"crypto/tls"
	"errors"
	"io"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/certs"
	"firn.io/firn/test/process"
)

// TestNodesAdmitOnlyMembers gives each party a certificate of its own, all from one authority.
func TestNodesAdmitOnlyMembers(t *testing.T) {
	t.Parallel()
	dir, a := t.TempDir(), newAuthority(t)
	_, etcd := process.Etcd(t, dir+"/etcd")
	port := process.Addr(t)
	process.Node(t, etcd, 1, append(tlsFlags(a.dir("server", "n1")), "--disk", dir+"/node=10G", "--listen", port)...)
	s := process.Gateway(t, etcd, dir, "gw", tlsFlags(a.dir("server", "gw1"))...)
	admin := append(tlsFlags(a.dir("server", "boss")), "--api", s.API)
	try := func(line string) process.Result {
		return process.Try(t, process.Firn, slices.Concat(strings.Fields(line), admin)...)
	}
	firn := func(line, refusal string) {
		t.Helper()
		if r := try(line); (r.Exit == 0) != (refusal == "") || !strings.Contains(r.Stderr, refusal) {
			t.Fatalf("%s: %+v, want %q", line, r, refusal)
		}
	}
	// enter connects like an older build, and returns nil if the node hangs up.
	enter := func(name string) *tls.Conn {
		flags := tlsFlags(a.dir("server", name))
		c, err := (&certs.Mutual{Cert: flags[1], Key: flags[3], CA: flags[5]}).Open()
		if err != nil {
			t.Fatal(err)
		}
		conn, err := tls.Dial("tcp", port, c.Config())
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		conn.SetDeadline(time.Now().Add(process.Patience))
		io.WriteString(conn, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00")
		if _, err := conn.Read(make([]byte, 1)); err != nil {
			return nil
		}
		return conn
	}

	firn("volume create v 16M", "")
	libnbd(t, s.URI("v"), "h.pwrite(b'x'*4096, 0)")
	firn("access grant boss admin", "")
	firn("access mode report", "")
	process.Until(t, "a suggestion for the gateway", func() bool {
		try("status")
		return strings.Contains(try("access mode").Stdout, "gw1 member")
	})
	for _, name := range []string{"n1", "gw1"} {
		firn("access mode enforce --yes", "firn access grant "+name+" member")
		firn("access grant "+name+" member", "")
	}
	for _, role := range authz.Roles {
		firn("access grant a-"+string(role)+" "+string(role), "")
	}
	early := enter("stranger")
	if early == nil {
		t.Fatal("the mode report refuses")
	}
	firn("access mode enforce --yes", "")
	if _, err := io.ReadAll(early); errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatal("a connection outlasts its right")
	}
	process.Until(t, "the node to enforce", func() bool { return enter("stranger") == nil })
	for _, role := range authz.Roles {
		if admitted := enter("a-"+string(role)) != nil; admitted != (role == authz.Member) {
			t.Errorf("%s is admitted: %v", role, admitted)
		}
	}

	firn("access revoke gw1", "cut off gateway gw")
	firn("access revoke gw1 member --force", "")
	process.Until(t, "the gateway to lose the node", func() bool {
		r := try("health")
		return strings.Contains(r.Stdout+r.Stderr+s.Stderr.String(), `"gw1" lacks the role member`)
	})
	firn("access grant gw1 member", "")
	libnbd(t, s.URI("v"), "assert bytes(h.pread(4096, 0)) == b'x'*4096\nh.pwrite(b'y'*4096, 0)")
}
