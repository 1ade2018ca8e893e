//go:build system || long

package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/iscsi/iscsitest"
	"firn.io/firn/test/process"
)

// TestISCSIAccounts covers CHAP for targets and for discovery, and checks that secrets are never
// shown.
func TestISCSIAccounts(t *testing.T) {
	t.Parallel()
	s := upISCSI(t, "--volume", "db=64M")
	const secret, second, mutual, scan = "correct-horse-battery", "another-horse-battery", "the-target-says-this",
		"who-may-list-targets"
	file := filepath.Join(t.TempDir(), "secret")
	if err := os.WriteFile(file, []byte(secret+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	if out, exit := s.tryISCSI("too-short", "account", "create", "alice"); exit != 2 ||
		!strings.Contains(out, "at least 12") || strings.Contains(out, "too-short") {
		t.Errorf("exit %d: %s", exit, out)
	}
	s.iscsi("", "account", "create", "alice", "--secret-file", file)
	s.iscsi(mutual+"\n", "account", "create", "firn", "--mutual")
	s.iscsi(scan, "account", "create", "scanner", "--json")
	s.iscsi("", "target", "create", "vms", "--any")
	s.iscsi("", "lun", "add", "vms", "db")
	login := iscsitest.Login{Initiator: hostA, Target: iqn + "vms"}
	open := s.mustEnter(login)
	if out := s.iscsi("", "account", "assign", "alice", "vms"); !strings.Contains(out, "1 session ended") {
		t.Errorf("assign says %s", out)
	}
	<-open.Over()
	s.iscsi("", "account", "assign", "firn", "vms")
	s.denied(0x0201, login)
	login.User, login.Secret, login.Mutual = "alice", secret, mutual
	a := s.mustEnter(login)
	wantReady(t, a, 0, 0x2900, 0)
	url := func(who, query string) string { return "iscsi://" + who + s.ISCSI + "/" + iqn + "vms/0" + query }
	if out := process.Run(t, "iscsi-inq",
		url("alice%"+secret+"@", "?target_user=firn&target_password="+mutual)); !strings.Contains(out, "VOLUME") {
		t.Errorf("iscsi-inq shows\n%s", out)
	}
	if r := process.Try(t, "iscsi-inq", url("alice%"+second+"@", "")); r.Exit == 0 {
		t.Error("a wrong secret enters")
	}

	s.iscsi(second, "account", "set-secret", "alice")
	if all := s.iscsi("", "session", "ls"); !strings.Contains(all, "alice") {
		t.Errorf("the session is gone, or its account is not shown:\n%s", all)
	}
	s.denied(0x0201, login)
	login.Secret, login.ISID = second, 2
	s.mustEnter(login)
	s.refused(2, "same secret", "account", "set-secret", "alice", "--secret-file", writeSecret(t, mutual))
	s.refused(5, "alice", "target", "set", "vms", "chap=off")
	s.refused(5, "--force", "account", "rm", "alice")

	s.iscsi("", "account", "assign", "scanner", "discovery")
	if r := process.Try(t, "iscsi-ls", "iscsi://"+s.ISCSI); r.Exit == 0 && strings.Contains(r.Stdout, "vms") {
		t.Errorf("discovery without an account shows\n%s", r.Stdout)
	}
	if out := process.Run(t, "iscsi-ls", "iscsi://scanner%"+scan+"@"+s.ISCSI); !strings.Contains(out, iqn+"vms") {
		t.Errorf("discovery with its account shows\n%s", out)
	}
	s.denied(0x0201, iscsitest.Login{Initiator: hostA, User: "alice", Secret: second})

	if out := s.iscsi("", "account", "rm", "alice", "--force"); !strings.Contains(out, "2 sessions ended") {
		t.Errorf("rm says %s", out)
	}
	<-a.Over()
	s.denied(0x0202, login) // CHAP is still required
	metrics := page(t, s.Role, "/metrics")
	for _, want := range []string{"firn_iscsi_targets 1\n", "firn_iscsi_luns 1\n", "firn_iscsi_closed_targets 1\n",
		`firn_iscsi_denied_logins_total{reason="authentication"}`, "firn_iscsi_withdrawn_sessions_total 3\n"} {
		if !strings.Contains(metrics, want) {
			t.Errorf("/metrics lacks %s", want)
		}
	}
	s.iscsi("", "account", "ls", "--json")
	s.iscsi("", "target", "show", "vms", "--json")
	log := s.Stderr.String()
	if !strings.Contains(log, "login refused") || !strings.Contains(log, "initiator="+hostA) ||
		!strings.Contains(log, "remedy=") {
		t.Errorf("the log does not tell who was refused, and what to do")
	}
	for where, text := range map[string]string{"the log": log, "an output": s.told.String() + s.Stdout.String(),
		"/metrics": metrics, "the status page": page(t, s.Role, "/")} {
		for _, never := range []string{secret, second, mutual, scan} {
			if strings.Contains(text, never) {
				t.Errorf("%s tells %q", where, never)
			}
		}
	}
}

// TestLibiscsiOnVolumes runs all of libiscsi's tests on volumes with 512-byte and 4096-byte blocks.
func TestLibiscsiOnVolumes(t *testing.T) {
	t.Parallel()
	s := upISCSI(t)
	for _, blockBytes := range []int{512, 4096} {
		name := fmt.Sprint("b", blockBytes)
		s.Command("volume", "create", name, "256M", "--block-size", fmt.Sprint(blockBytes))
		iscsitest.WantConformance(t, "iscsi://"+s.ISCSI+"/"+iqn+name+"/0", blockBytes)
	}
}
