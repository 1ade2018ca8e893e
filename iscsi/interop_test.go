//go:build e2e || system || long

package iscsi_test

import (
	"context"
	"fmt"
	"os/exec"
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/iscsi"
	"firn.io/firn/iscsi/iscsitest"
	"firn.io/firn/iscsi/scsi"
)

func run(t *testing.T, name string, args ...string) string {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	out, err := exec.CommandContext(ctx, name, args...).CombinedOutput()
	if err != nil {
		t.Errorf("%s %s: %v\n%s", name, strings.Join(args, " "), err, out)
	}
	return string(out)
}

// readOnly is a read-only device.
type readOnly struct{ *blocktest.Device }

func (r readOnly) Geometry() block.Geometry {
	g := r.Device.Geometry()
	g.ReadOnly = true
	return g
}

func TestReadOnly(t *testing.T) {
	t.Parallel()
	addr, _ := serve(t, readOnly{device(64<<20, 512)}, iscsi.Access{})
	if v := iscsitest.Suite(t, "ALL.ReadOnly", "iscsi://"+addr+"/"+targetName+"/0"); v.Ran == 0 || len(v.Failed) > 0 {
		t.Errorf("%d ran, failed: %v", v.Ran, v.Failed)
	}
}

// TestMultipath uses one unit through the portals of two servers.
func TestMultipath(t *testing.T) {
	t.Parallel()
	dev := device(64<<20, 512)
	u, err := scsi.NewUnit(t.Context(), scsi.Config{Device: dev})
	if err != nil {
		t.Fatal(err)
	}
	a, _ := serveUnit(t, u, iscsi.Access{}, iscsi.Options{Tag: 1})
	b, _ := serveUnit(t, u, iscsi.Access{}, iscsi.Options{Tag: 2})
	v := iscsitest.Suite(t, "ALL.MultipathIO", "iscsi://"+a+"/"+targetName+"/0", "iscsi://"+b+"/"+targetName+"/0")
	if v.Ran == 0 || len(v.Failed) > 0 {
		t.Errorf("%d ran, failed: %v", v.Ran, v.Failed)
	}
}

// TestCHAP logs in with a secret, with mutual secrets, and with wrong ones.
func TestCHAP(t *testing.T) {
	t.Parallel()
	long := "iqn.2020-01.org.example:" + strings.Repeat("h", 80) // an initiator name
	addr, s := serve(t, device(64<<20, 512), iscsi.Access{
		Accounts: []iscsi.Account{{Name: "alice", Secret: "secret-of-alice"}, {Name: long, Secret: "secret-of-long"}},
		Mutual:   &iscsi.Account{Name: "target", Secret: "secret-of-target"},
	})
	url := func(who, query string) string {
		return "iscsi://" + who + addr + "/" + targetName + "/0" + query
	}
	for _, u := range []string{url("alice%secret-of-alice@", ""),
		url("alice%secret-of-alice@", "?target_user=target&target_password=secret-of-target"),
		url("alice%secret-of-alice@", "?header_digest=crc32c"), url(long+"%secret-of-long@", "")} {
		if out, err := exec.CommandContext(t.Context(), "iscsi-inq", u).CombinedOutput(); err != nil ||
			!strings.Contains(string(out), "VOLUME") {
			t.Errorf("%s: %v\n%s", u, err, out)
		}
	}
	for _, u := range []string{url("", ""), url("bob%secret-of-alice@", ""), url("alice%wrong-wrong-wrong@", ""),
		url("alice%secret-of-alice@", "?target_user=target&target_password=another-secret-xx")} {
		if out, err := exec.CommandContext(t.Context(), "iscsi-inq", u).CombinedOutput(); err == nil {
			t.Errorf("%s entered\n%s", u, out)
		}
	}
	if n := s.Stats().FailedLogins; n < 3 {
		t.Errorf("%d failed logins were counted", n)
	}
}

func TestDiscovery(t *testing.T) {
	t.Parallel()
	addr, _ := serve(t, device(64<<20, 512), iscsi.Access{})
	out := run(t, "iscsi-ls", "-s", "iscsi://"+addr)
	if !strings.Contains(out, targetName) || !strings.Contains(out, "Lun:0") || !strings.Contains(out, addr) {
		t.Errorf("iscsi-ls shows\n%s", out)
	}
}

// TestDiscoveryOfMany checks that all targets come in one answer, no longer than libiscsi declares,
// because libiscsi accepts no more. Addresses must be sent without zones, which have a meaning only
// on this machine.
func TestDiscoveryOfMany(t *testing.T) {
	t.Parallel()
	const count = 2000
	all := make([]iscsi.Target, count)
	for i := range all {
		all[i].Name = fmt.Sprintf("%svolume-%04d", iscsi.NamePrefix, i)
	}
	addr := serveTargets(t, iscsi.NewServer(&iscsi.Fixed{Targets: all},
		iscsi.Options{Portals: []string{"[fe80::1%eth0]:3260"}}))
	out := run(t, "iscsi-ls", "iscsi://"+addr)
	if n := strings.Count(out, "Target:"+iscsi.NamePrefix); n != count ||
		strings.Count(out, "Portal:[fe80::1]:3260,1") != count {
		t.Errorf("of %d targets iscsi-ls shows %d:\n%.300s", count, n, out)
	}
}

// TestQEMU writes and reads with QEMU's own initiator.
func TestQEMU(t *testing.T) {
	t.Parallel()
	addr, _ := serve(t, device(256<<20, 512), iscsi.Access{})
	url := "iscsi://" + addr + "/" + targetName + "/0"
	out := run(t, "qemu-io", "-f", "raw", "-c", "write -P 0xab 0 4M", "-c", "write -z 1M 64k", "-c", "discard 2M 1M",
		"-c", "read -P 0xab 0 1M", "-c", "read -P 0 1M 64k", "-c", "read -P 0 2M 1M", "-c", "read -P 0xab 3M 1M",
		"-c", "flush", url)
	if strings.Contains(out, "failed") || strings.Contains(out, "error") {
		t.Errorf("qemu-io:\n%s", out)
	}
}
