//go:build system || long

package iscsi_test

import (
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	"firn.io/firn/iscsi/iscsitest"
)

// TestTgtBeside runs libiscsi's tests on tgt, an established target, and reads the output with the
// same parser. It shows how another target does in these tests, and makes no demands on the
// results.
func TestTgtBeside(t *testing.T) {
	t.Parallel()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	portal := l.Addr().String()
	l.Close()
	image := filepath.Join(t.TempDir(), "image")
	if err := os.WriteFile(image, make([]byte, 256<<20), 0o600); err != nil {
		t.Fatal(err)
	}
	// The control socket is identified by a number.
	control := strconv.Itoa(os.Getpid()%30000 + 1)
	daemon := exec.Command("tgtd", "-f", "-C", control, "--iscsi", "portal="+portal)
	if err := daemon.Start(); err != nil {
		t.Fatal(err)
	}
	over := make(chan error, 1)
	go func() { over <- daemon.Wait() }()
	t.Cleanup(func() {
		daemon.Process.Kill()
		<-over
	})
	const name = "iqn.2026-11.io.firn.test:tgt"
	admin := func(args ...string) ([]byte, error) {
		return exec.CommandContext(t.Context(),
			"tgtadm", append([]string{"-C", control, "--lld", "iscsi"}, args...)...).CombinedOutput()
	}
	again := time.NewTicker(50 * time.Millisecond)
	defer again.Stop()
	for {
		out, err := admin("--op", "new", "--mode", "target", "--tid", "1", "-T", name)
		if err == nil {
			break
		}
		select {
		case <-again.C:
		case err := <-over:
			over <- err
			t.Fatalf("tgtd: %v; tgtadm: %s", err, out)
		}
	}
	for _, args := range [][]string{
		{"--op", "new", "--mode", "logicalunit", "--tid", "1", "--lun", "1", "--backing-store", image},
		{"--op", "update", "--mode", "logicalunit", "--tid", "1", "--lun", "1", "--params", "thin_provisioning=1"},
		{"--op", "bind", "--mode", "target", "--tid", "1", "-I", "ALL"},
	} {
		if out, err := admin(args...); err != nil {
			t.Fatalf("tgtadm %v: %v\n%s", args, err, out)
		}
	}
	v := iscsitest.Libiscsi(t, "ALL", "iscsi://"+portal+"/"+name+"/1")
	if v.Ran != iscsitest.AllTests {
		t.Errorf("%d tests ran, want %d", v.Ran, iscsitest.AllTests)
	}
	t.Logf("measured: libiscsi's tests on tgt: %d failed, %d skipped themselves; failed: %v", len(v.Failed),
		len(v.Skipped), v.Failed)
}
