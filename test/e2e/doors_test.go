//go:build e2e || system || long

package e2e

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"

	"firn.io/firn/iscsi/iscsitest"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
	"firn.io/firn/test/process"
)

const doorSecret = "a-secret-for-doors"

// doorToken makes a token with a grant, and returns its secret.
func doorToken(s *process.Role, name, role, pattern string) string {
	token := strings.TrimSpace(s.Command("token", "create", name))
	s.Command("access", "grant", name, role, pattern)
	return token
}

func throughDoor(t *testing.T, s *process.Role, o client.Options) (*client.Conn, error) {
	c, err := client.Dial(t.Context(), s.NBD, o)
	if err == nil {
		t.Cleanup(func() { c.Abort() })
	}
	return c, err
}

func mustPassDoor(t *testing.T, s *process.Role, o client.Options) *client.Conn {
	t.Helper()
	c, err := throughDoor(t, s, o)
	if err != nil {
		t.Fatal(err)
	}
	return c
}

func stillReads(t *testing.T, c *client.Conn) bool {
	return c.Do(t.Context(), &client.Call{Command: wire.CmdRead, Data: make([]byte, 512)}) == nil
}

func uuidBehind(c *client.Conn) string {
	return strings.TrimPrefix(c.Export().Description, "Firn volume ")
}

func doorTLSFlags(dir string) []string {
	return []string{"--nbd-tls-cert", dir + "/server-cert.pem", "--nbd-tls-key", dir + "/server-key.pem",
		"--nbd-tls-ca", dir + "/ca-cert.pem"}
}

// TestDoorsByRole tries each role at each protocol, with the clients that people use. It searches lists that
// have UUIDs, so no name may consist of hex digits.
func TestDoorsByRole(t *testing.T) {
	t.Parallel()
	a := newAuthority(t)
	s := &iscsiServer{t: t, Role: process.Up(t, t.TempDir(), append(doorTLSFlags(a.dir("server", "127.0.0.1")),
		"--volume", "a-sql=8M", "--volume", "b-sql=8M", "--volume", "b-auto=8M", "--iscsi", process.Addr(t))...)}
	s.Command("snapshot", "create", "a-sql@s")
	s.iscsi("", "target", "create", "t", "--any")
	for _, volume := range []string{"a-sql", "b-sql", "a-sql@s"} {
		s.iscsi("", "lun", "add", "t", volume)
	}
	s.Command("access", "mode", "enforce", "--yes")
	works := func(program string, args ...string) bool { return process.Try(t, program, args...).Exit == 0 }
	for role, may := range map[string]string{"none": "", "viewer": "see", "read": "see read", "backup": "see read",
		"use": "see read write", "owner": "see read write", "admin": "see read write other",
		"member": "see read write other"} {
		name, pattern := "the-"+role, "a-*"
		if strings.Contains(may, "other") {
			pattern = "*"
		}
		s.iscsi(doorSecret, "account", "create", name)
		s.iscsi("", "account", "assign", name, "t")
		s.iscsi("", "account", "assign", name, "discovery")
		if role != "none" {
			s.Command("access", "grant", name, role, pattern)
			s.Command("access", "grant", "chap:"+name, role, pattern)
		}
		certificates, portal := a.dir("client", name), "iscsi://"+name+"%"+doorSecret+"@"+s.ISCSI
		uri := func(export string) string {
			return "nbds://" + s.NBD + "/" + export + "?tls-certificates=" + certificates
		}
		lun := func(n int, args ...string) bool {
			return works("qemu-io", append(args, "-f", "raw", fmt.Sprintf("%s/%st/%d", portal, iqn, n))...)
		}
		exports, targets := process.Try(t, "nbdinfo", "--list", uri("")), process.Run(t, "iscsi-ls", portal)
		for what, got := range map[string]bool{
			"see over NBD":        strings.Contains(exports.Stdout+exports.Stderr, "a-sql"),
			"other in NBD's list": strings.Contains(exports.Stdout+exports.Stderr, "b-sql"),
			"read over NBD":       works("nbdcopy", uri("A-SQL"), "null:"),
			"read NBD's snapshot": works("nbdcopy", uri("a-sql@s"), "null:"),
			"write over NBD":      works("nbdinfo", "--can", "write", uri("a-sql")),
			"other over NBD":      works("nbdinfo", "--size", uri("b-sql")),
			"see in discovery":    strings.Contains(targets, iqn+"t "),
			"other in discovery":  strings.Contains(targets, "b-auto"),
			"read a LUN":          lun(0, "-r", "-c", "read 0 4k"),
			"write a LUN":         lun(0, "-c", "write 0 4k"),
			"other LUN":           lun(1, "-r", "-c", "read 0 4k"),
			"read snapshot's LUN": lun(2, "-r", "-c", "read 0 4k"),
		} {
			if got != strings.Contains(may, strings.Fields(what)[0]) {
				t.Errorf("%s: %s: %v", role, what, got)
			}
		}
	}

	login := iscsitest.Login{Initiator: hostA, Target: iqn + "t", User: "the-read", Secret: doorSecret}
	reader := s.mustEnter(login)
	wantLUNs(t, reader, 0, 2)
	process.Until(t, "the LUN is ready", func() bool {
		code, err := reader.Ready(t.Context(), 0)
		return code == 0 && err == nil
	})
	for what, cdb := range map[string][16]byte{"WRITE": {0x2a}, "UNMAP": {0x42}, "RESERVE": {0x16}, "REGISTER": {0x5f},
		"MODE SELECT": {0x15}, "SET TARGET PORT GROUPS": {0xa4, 0x0a}} {
		const writeProtected = 0x27
		if r, err := reader.Do(t.Context(), cdb[:], nil, nil); err != nil ||
			!bytes.Contains(r.Sense, []byte{writeProtected}) {
			t.Errorf("%s of a reader: %+v, %v", what, r, err)
		}
	}
	s.Command("access", "revoke", "chap:the-read")
	process.Until(t, "the session ends", func() bool { _, err := reader.Ready(t.Context(), 0); return err != nil })
	s.denied(0x0202, login)
	login.Secret += "-wrong"
	s.denied(0x0201, login)
	var log string
	process.Until(t, "the last refusal in the audit log", func() bool {
		log = s.Command("audit", "--json", "--last", "0")
		return strings.Contains(log, "secret is wrong")
	})
	for _, want := range []string{`"chap:the-none"`, `"the-none"`, `"chap:the-use"`, `"the-use"`} {
		if !strings.Contains(log, want) || strings.Contains(log, doorSecret) {
			t.Fatalf("%s is missing, or a secret is there: %s", want, log)
		}
	}
}

// TestDoorsClose takes rights away from open connections, in all the ways that there are.
func TestDoorsClose(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir(), "--volume", "a=8M", "--volume", "secret=8M")
	s.Command("snapshot", "create", "a@s")
	s.Command("snapshot", "create", "secret@s")
	writer, reader := doorToken(s, "w", "use", "a"), doorToken(s, "r", "read", "*")
	session := wire.Session{ID: [16]byte{1}, Incarnation: 1}
	root := mustPassDoor(t, s, client.Options{Export: "secret", Session: session})
	session.Incarnation++
	for _, name := range []string{"SECRET", "SECRET@s", "SECRET@none", "none", uuidBehind(root),
		uuidBehind(mustPassDoor(t, s, client.Options{Export: "secret@s"}))} {
		_, err := throughDoor(t, s, client.Options{Export: name, Token: writer, Session: session, Simple: true})
		if e, ok := errors.AsType[*client.OptionError](err); !ok || e.Reply != wire.RepErrPolicy ||
			strings.Contains(e.Text, "secret") {
			t.Errorf("%s: %v", name, err)
		}
	}
	byName := mustPassDoor(t, s, client.Options{Token: writer, Session: session}) // the only export that it sees
	reads := mustPassDoor(t, s, client.Options{Export: "secret", Token: reader, Session: session})
	if err := reads.Do(t.Context(), &client.Call{Command: wire.CmdWrite,
		Data: make([]byte, 512)}); !errors.Is(err, wire.EPERM) || !reads.Export().Restricted {
		t.Errorf("a reader writes: %v", err)
	}
	if _, err := throughDoor(t, s, client.Options{Export: "a", Token: reader, Session: session,
		Host: wire.Host{Exclusive: true}}); err == nil || !strings.Contains(err.Error(), "lacks the role use") {
		t.Errorf("a reader asks for exclusive use: %v", err)
	}
	owner := doorToken(s, "u", "use", uuidBehind(byName))
	byID, snapshot := mustPassDoor(t, s, client.Options{Export: "a@s", Token: owner}),
		mustPassDoor(t, s, client.Options{Export: "a@s", Token: writer})
	cuts := func(c *client.Conn, command ...string) {
		t.Helper()
		if !stillReads(t, c) {
			t.Errorf("cut before %v", command)
		}
		s.Command(command...)
		process.Until(t, fmt.Sprint(command, " cuts"), func() bool { return !stillReads(t, c) })
	}
	cuts(byName, "volume", "rename", "a", "b")
	process.Until(t, "the snapshot is cut", func() bool { return !stillReads(t, snapshot) })
	cuts(byID, "token", "rm", "u")
	cuts(reads, "access", "revoke", "r", "read", "*")
	if !stillReads(t, root) {
		t.Error("others have ended root's session")
	}
}

// TestDataByToken moves data with nothing but a token, where NBD demands certificates of others.
func TestDataByToken(t *testing.T) {
	t.Parallel()
	dir, a := t.TempDir(), newAuthority(t)
	server := a.dir("server", "127.0.0.1")
	s := process.Up(t, dir+"/data", doorTLSFlags(server)...)
	token := doorToken(s, "p", "owner", "one")
	s.Command("access", "grant", "p", "owner", "two")
	ca, err := os.ReadFile(server + "/ca-cert.pem")
	if err := errors.Join(err, os.WriteFile(dir+"/token", []byte(token), 0o600),
		os.Mkdir(dir+"/b", 0o700)); err != nil {
		t.Fatal(err)
	}
	image(t, dir+"/in.img", 8<<20, 7)
	for _, command := range [][]string{{"volume", "import", dir + "/in.img", "one"},
		{"backup", "one", "file://" + dir + "/b"},
		{"restore", "file://" + dir + "/b", "one", "--name", "two"}} {
		s.Command(append(command, "--token-file", dir+"/token", "--nbd-tls-ca", server+"/ca-cert.pem")...)
	}
	process.Run(t, "nbdcopy", "nbds://"+s.NBD+"/two?tls-certificates="+a.dir("client", "c"), dir+"/out.img")
	process.Run(t, "cmp", dir+"/in.img", dir+"/out.img")

	config := &tls.Config{RootCAs: x509.NewCertPool(), ServerName: "127.0.0.1",
		NextProtos: []string{wire.TokenProtocol}}
	config.RootCAs.AppendCertsFromPEM(ca)
	for _, shown := range []string{"", "wrong", signedIn(t, s.Command("console"), nil).secret(), token} {
		if _, err := throughDoor(t, s, client.Options{Export: "one", TLS: config,
			Token: shown}); (err == nil) != (shown == token) {
			t.Errorf("token %q: %v", shown, err)
		}
	}
}

// TestDoorsWithoutEtcd checks that a gateway goes by its last grants (F4).
func TestDoorsWithoutEtcd(t *testing.T) {
	t.Parallel()
	etcd, url := process.Etcd(t, t.TempDir())
	process.Node(t, url, 1, "--disk", t.TempDir())
	g := process.Gateway(t, url, t.TempDir(), "g")
	g.Command("volume", "create", "a", "8M", "--replicas", "1")
	id := uuidBehind(mustPassDoor(t, g, client.Options{Export: "a"}))
	granted, other := doorToken(g, "p", "use", id), doorToken(g, "q", "use", "b")
	open := mustPassDoor(t, g, client.Options{Export: "a", Token: granted})
	etcd.Signal(syscall.SIGSTOP)
	defer etcd.Signal(syscall.SIGCONT)
	if _, err := throughDoor(t, g, client.Options{Export: "a", Token: other}); err == nil {
		t.Error("the door is open")
	}
	if !stillReads(t, mustPassDoor(t, g, client.Options{Export: "a", Token: granted})) || !stillReads(t, open) {
		t.Error("a client with a grant cannot read")
	}
}

// upForLocalUsers runs a server with the settings of a new package, and writes to its volume over each protocol.
func upForLocalUsers(t *testing.T, dir string) (s *process.Role, uris []string) {
	t.Helper()
	s = process.Up(t, dir+"/data", "--volume", "db=8M", "--iscsi", process.Addr(t), "--local-users", "root,firn,@firn")
	uris = []string{s.URI("db"), "iscsi://" + s.ISCSI + "/" + iqn + "db/0"}
	for _, uri := range uris {
		process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 7 0 4k", uri)
	}
	return s, uris
}

// TestLocalUsers: the user who runs the server needs no grant.
func TestLocalUsers(t *testing.T) {
	t.Parallel()
	_, uris := upForLocalUsers(t, t.TempDir())
	for _, uri := range uris {
		process.Run(t, "qemu-io", "-f", "raw", "-c", "read -P 7 0 4k", uri)
	}
}
