//go:build e2e || system || long

package e2e

import (
	"bytes"
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"firn.io/firn/iscsi/iscsitest"
	"firn.io/firn/test/process"
)

// iscsiServer is a running `firn up` that serves iSCSI.
type iscsiServer struct {
	*process.Role
	t testing.TB
	// told collects the output of all commands.
	told bytes.Buffer
}

func upISCSI(t *testing.T, args ...string) *iscsiServer {
	t.Helper()
	return &iscsiServer{Role: process.Up(t, t.TempDir(),
		append([]string{"--iscsi", process.Addr(t), "--log-level", "debug"}, args...)...), t: t}
}

// iscsi runs a `firn iscsi` command that must succeed, with stdin as its input.
func (s *iscsiServer) iscsi(stdin string, args ...string) string {
	s.t.Helper()
	out, exit := s.tryISCSI(stdin, args...)
	if exit != 0 {
		s.t.Fatalf("firn iscsi %s: exit %d\n%s", strings.Join(args, " "), exit, out)
	}
	return out
}

func (s *iscsiServer) tryISCSI(stdin string, args ...string) (out string, exit int) {
	s.t.Helper()
	cmd := exec.CommandContext(s.t.Context(), process.Firn, append([]string{"iscsi", "--api", s.API}, args...)...)
	cmd.Stdin = strings.NewReader(stdin)
	b, err := cmd.CombinedOutput()
	s.told.Write(b)
	if err != nil && cmd.ProcessState == nil {
		s.t.Fatal(err)
	}
	return string(b), cmd.ProcessState.ExitCode()
}

// refused checks that a command fails with the given exit status and text.
func (s *iscsiServer) refused(exit int, text string, args ...string) {
	s.t.Helper()
	if out, got := s.tryISCSI("", args...); got != exit || !strings.Contains(out, text) {
		s.t.Errorf("firn iscsi %s: exit %d, want %d with %q\n%s", strings.Join(args, " "), got, exit, text, out)
	}
}

// enter logs in with the test initiator.
func (s *iscsiServer) enter(l iscsitest.Login) (*iscsitest.Client, error) {
	c, err := iscsitest.Enter(s.t.Context(), s.ISCSI, l)
	if err == nil {
		s.t.Cleanup(func() { c.Close() })
	}
	return c, err
}

func (s *iscsiServer) mustEnter(l iscsitest.Login) *iscsitest.Client {
	s.t.Helper()
	c, err := s.enter(l)
	if err != nil {
		s.t.Fatal(err)
	}
	return c
}

// denied checks that a login is refused with the given status.
func (s *iscsiServer) denied(status uint16, l iscsitest.Login) {
	s.t.Helper()
	var refused *iscsitest.RefusedError
	if _, err := s.enter(l); !errors.As(err, &refused) || refused.Status != status {
		s.t.Errorf("%s enters %s as %q: %v, want status %04x", l.Initiator, l.Target, l.User, err, status)
	}
}

// seen returns the targets and LUNs that libiscsi's discovery shows to an initiator.
func (s *iscsiServer) seen(initiator, account string) string {
	s.t.Helper()
	return process.Run(s.t, "iscsi-ls", "-i", initiator, "-s", "iscsi://"+account+s.ISCSI)
}

// lunsSeen returns the part of seen that is about one target.
func (s *iscsiServer) lunsSeen(initiator, target string) string {
	s.t.Helper()
	_, after, _ := strings.Cut(s.seen(initiator, ""), "Target:"+iqn+target+" ")
	luns, _, _ := strings.Cut(after, "Target:")
	return luns
}

func wantLUNs(t *testing.T, c *iscsitest.Client, want ...uint16) {
	t.Helper()
	if got, err := c.ReportLUNs(t.Context()); err != nil || !slices.Equal(got, want) {
		t.Errorf("LUNs %v, %v; want %v", got, err, want)
	}
}

func wantReady(t *testing.T, c *iscsitest.Client, lun byte, codes ...uint16) {
	t.Helper()
	for i, want := range codes {
		if got, err := c.Ready(t.Context(), lun); err != nil || got != want {
			t.Errorf("LUN %d, time %d: %04x, %v; want %04x", lun, i, got, err, want)
		}
	}
}

const hostA, hostB = "iqn.2020-01.org.example:host-a", "iqn.2020-01.org.example:host-b"

// TestISCSITargets covers targets with several volumes, LUN masks, and changes while sessions are
// open.
func TestISCSITargets(t *testing.T) {
	t.Parallel()
	s := upISCSI(t, "--volume", "db=64M", "--volume", "logs=64M", "--volume", "other=64M")
	automatic := s.mustEnter(iscsitest.Login{Initiator: hostA, Target: iqn + "db"})
	s.iscsi("", "target", "create", "vms")
	s.refused(4, "already", "target", "create", iqn+"vms")
	s.iscsi("", "lun", "add", "vms", "db")
	<-automatic.Over() // the automatic target was open to everybody
	s.refused(3, "no volume", "lun", "add", "vms", "none")
	if out := s.seen(hostA, ""); strings.Contains(out, "vms") || strings.Contains(out, iqn+"db") ||
		!strings.Contains(out, iqn+"other") {
		t.Errorf("without an acl initiators see\n%s", out)
	}
	s.denied(0x0202, iscsitest.Login{Initiator: hostA, Target: iqn + "vms"})
	s.denied(0x0202, iscsitest.Login{Initiator: hostA,
		Target: iqn + "db"}) // the automatic target is no way around the ACL
	awaitOutput(t, s.Role, "health", 0, "warning: iSCSI target "+iqn+"vms lets nobody in")
	s.denied(0x0203, iscsitest.Login{Initiator: hostA, Target: iqn + "none"})
	s.iscsi("", "acl", "add", "vms", "--initiator", hostA)
	s.iscsi("", "acl", "add", "vms", "--initiator", hostB, "--cidr", "127.0.0.0/8", "--lun", "7")
	if out := s.lunsSeen(hostA, "vms"); !strings.Contains(out, "Lun:0 ") {
		t.Errorf("with an acl initiators see\n%s", out)
	}

	a, b := s.mustEnter(iscsitest.Login{Initiator: hostA, Target: iqn + "vms"}),
		s.mustEnter(iscsitest.Login{Initiator: hostB, Target: iqn + "vms"})
	wantReady(t, a, 0, 0x2900, 0)
	wantLUNs(t, b)
	s.iscsi("", "lun", "add", "vms", "logs", "--lun", "7")
	wantReady(t, a, 0, 0x3f0e, 0)
	wantReady(t, a, 7, 0x2900, 0)
	wantLUNs(t, a, 0, 7)
	wantLUNs(t, b, 7)
	if out := s.lunsSeen(hostB, "vms"); strings.Contains(out, "Lun:0 ") || !strings.Contains(out, "Lun:7 ") {
		t.Errorf("the masked initiator sees\n%s", out)
	}
	s.iscsi("", "acl", "add", "vms", "--initiator", hostB, "--cidr", "127.0.0.0/8", "--lun", "0")
	wantLUNs(t, b, 0)
	inq := process.Run(t, "iscsi-inq", "-i", hostA, "-e", "1", "-c", "128", "iscsi://"+s.ISCSI+"/"+iqn+"vms/7")
	var logs struct {
		ID string `json:"id"`
	}
	if err := json.Unmarshal([]byte(s.Command("volume", "show", "logs", "--json")), &logs); err != nil ||
		!strings.Contains(inq, logs.ID) {
		t.Errorf("LUN 7 is not volume %s: %v\n%s", logs.ID, err, inq)
	}

	s.Command("volume", "rename", "logs", "journal")
	if _, err := a.Ready(t.Context(), 7); err != nil {
		t.Errorf("after the rename: %v", err)
	}
	if out := s.iscsi("", "lun", "ls"); !strings.Contains(out, "journal") {
		t.Errorf("after the rename:\n%s", out)
	}
	if r := process.Try(t, process.Firn, "volume", "rm", "journal", "--yes", "--api", s.API); r.Exit != 5 ||
		!strings.Contains(r.Stderr, "firn iscsi lun rm") {
		t.Errorf("a volume that is a LUN was removed: %+v", r)
	}
	s.refused(5, hostA, "lun", "rm", "vms", "journal")
	s.iscsi("", "lun", "rm", "vms", "--lun", "7", "--force")
	wantReady(t, a, 0, 0x3f0e, 0)
	wantReady(t, a, 7, 0x2500)
	s.Command("volume", "rm", "journal", "--yes")

	var sessions struct {
		Sessions []struct{ ID, Initiator string }
	}
	list := s.iscsi("", "session", "ls", "vms", "--json")
	if err := json.Unmarshal([]byte(list), &sessions); err != nil || len(sessions.Sessions) != 2 {
		t.Fatalf("%v: %s", err, list)
	}
	for _, one := range sessions.Sessions {
		if one.Initiator == hostB {
			s.iscsi("", "session", "close", one.ID)
			<-b.Over()
		}
	}
	if out := s.iscsi("", "acl", "rm", "vms", "--initiator", hostA); !strings.Contains(out, "1 session ended") {
		t.Errorf("acl rm says %s", out)
	}
	<-a.Over()
	s.denied(0x0202, iscsitest.Login{Initiator: hostA, Target: iqn + "vms"})

	s.mustEnter(iscsitest.Login{Initiator: hostB, Target: iqn + "vms"})
	s.refused(5, hostB, "target", "rm", "vms")
	if err := s.Stop(); err != nil {
		t.Errorf("stop: %v", err)
	}
	s.Role = s.Again()
	b = s.mustEnter(iscsitest.Login{Initiator: hostB, Target: iqn + "vms"})
	wantLUNs(t, b, 0)
	s.iscsi("", "target", "rm", "vms", "--force")
	<-b.Over()
	if out := s.seen(hostB, ""); strings.Contains(out, "vms") || strings.Contains(out, iqn+"db") ||
		!strings.Contains(out, iqn+"other") {
		t.Errorf("without the target initiators see\n%s", out)
	}
	s.denied(0x0202, iscsitest.Login{Initiator: hostA, Target: iqn + "db"}) // the ACL kept this host out
}

func writeSecret(t *testing.T, secret string) string {
	t.Helper()
	name := filepath.Join(t.TempDir(), "secret")
	if err := os.WriteFile(name, []byte(secret), 0o600); err != nil {
		t.Fatal(err)
	}
	return name
}

// TestISCSIImport imports gotgt's targets into a server without automatic targets.
func TestISCSIImport(t *testing.T) {
	t.Parallel()
	s := upISCSI(t, "--iscsi-auto=false", "--volume", "disk=64M", "--volume", "db=64M")
	if out := s.seen(hostA, ""); strings.Contains(out, "iqn") {
		t.Errorf("without automatic targets discovery shows\n%s", out)
	}
	s.denied(0x0203, iscsitest.Login{Initiator: hostA, Target: iqn + "disk"})
	const name = "iqn.2016-09.com.gotgt.gostor:example_tgt_0"
	file := filepath.Join(t.TempDir(), "config.json")
	text := `{"storages":[{"deviceID":1000,"path":"file:/var/tmp/disk.img","online":true},{"deviceID":2000,"path":"file:/srv/b=1.raw","online":false,"blockShift":9}],
		"iscsiportals":[{"id":0,"portal":"127.0.0.1:3260"}],
		"iscsitargets":{"` + name + `":{"tpgts":{"1":[0]},"luns":{"0":1000,"3":2000}}}}`
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	s.refused(3, "--map", "import", file)
	s.refused(2, "would both be", "import", file, "--map", "/srv/b=1.raw=disk")
	out := s.iscsi("", "import", file, "--map", "/srv/b=1.raw=db", "--dry-run")
	for _, want := range []string{"LUN 3: volume db", `"blockShift" is not known`, "portal 127.0.0.1:3260", "tpgts",
		"is offline there", "nothing was changed"} {
		if !strings.Contains(out, want) {
			t.Errorf("the dry run does not say %q:\n%s", want, out)
		}
	}
	if all := s.iscsi("", "target", "ls"); strings.Contains(all, name) {
		t.Errorf("the dry run made it:\n%s", all)
	}
	s.iscsi("", "import", file, "--map", "/srv/b=1.raw=db")
	wantLUNs(t, s.mustEnter(iscsitest.Login{Initiator: hostB, Target: name}), 0, 3)
	s.refused(4, "already", "import", file, "--map", "/srv/b=1.raw=db")
	// A target created by command takes precedence over a volume of the same name.
	s.iscsi("", "target", "create", "disk", "--cidr", "192.0.2.1")
	s.denied(0x0202, iscsitest.Login{Initiator: hostA, Target: iqn + "disk"})
}
