//go:build e2e || system || long

package e2e

import (
	"bytes"
	"encoding/json"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/iscsi/iscsitest"
	"firn.io/firn/test/process"
)

// TestSnapshotAsLUN reads a snapshot with QEMU and libiscsi at both gateways, while its volume is
// written at one of them.
func TestSnapshotAsLUN(t *testing.T) {
	t.Parallel()
	both, dir := twoPortals(t), t.TempDir()
	here, there := &iscsiServer{Role: both[0], t: t}, &iscsiServer{Role: both[1], t: t}
	monday := filepath.Join(dir, "monday.img")
	image(t, monday, 4<<20, 3)
	process.Run(t, "nbdcopy", monday, here.URI("v"))
	var taken struct{ ID string }
	if err := json.Unmarshal([]byte(here.Command("snapshot", "create", "v@monday", "--json")), &taken); err != nil {
		t.Fatal(err)
	}
	live := mustEnter(t, both[0])
	if err := live.dev.WriteAt(t.Context(), bytes.Repeat([]byte{7}, 64<<10), 0, 0); err != nil {
		t.Fatal(err)
	}
	// An automatic target would bypass the rules of the volume's targets.
	here.denied(0x0203, iscsitest.Login{Initiator: hostA, Target: iqn + taken.ID})

	here.iscsi("", "target", "create", "backup", "--any")
	here.refused(3, "has no snapshot", "lun", "add", "backup", "v@sunday")
	if out := there.iscsi("", "lun", "add", "backup", "v@monday"); out != "v@monday is LUN 0 of "+iqn+"backup\n" {
		t.Errorf("lun add: %q", out)
	}
	here.refused(4, "LUN 0 of target", "lun", "add", "backup", taken.ID)
	if out := here.iscsi("", "lun", "ls"); !strings.Contains(out, "v@monday  64M") {
		t.Errorf("lun ls:\n%s", out)
	}
	var paths []*path
	for _, s := range []*iscsiServer{here, there} {
		paths = append(paths, &path{t: t, c: s.mustEnter(iscsitest.Login{Initiator: hostA, Target: iqn + "backup"})})
		url := "iscsi://" + s.ISCSI + "/" + iqn + "backup/0"
		process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", monday, url)
		serial := process.Run(t, "iscsi-inq", "-e", "1", "-c", "128", url)
		if !strings.Contains(serial, taken.ID) {
			t.Errorf("the serial of snapshot %s: %s", taken.ID, serial)
		}
		r := process.Try(t, "qemu-io", "-f", "raw", "-c", "write 0 4k", url)
		if r.Exit == 0 || !strings.Contains(r.Stderr, "write protected") {
			t.Errorf("QEMU opens it for writing: exit %d, %s", r.Exit, r.Stderr)
		}
	}
	for _, p := range paths {
		awaitGroups(p, 0, 0)
		const protected = 0x72700
		register := make([]byte, 24)
		register[15] = 1
		written, _ := p.command(cdb(16, map[int]byte{0: 0x8a, 13: 8}), make([]byte, 4096), 0)
		registered, _ := p.command(cdb(10, map[int]byte{0: 0x5f, 8: 24}), register, 0)
		if written != protected || registered != protected {
			t.Errorf("WRITE gets %x, and PERSISTENT RESERVE OUT %x", written, registered)
		}
	}
	if sense, _ := live.command(read4K, nil, 4096); sense != 0 {
		t.Errorf("the volume's own session gets %x", sense)
	}

	for _, args := range [][]string{{"snapshot", "rm", "v@monday", "--force"}, {"volume", "rm", "v", "--yes"}} {
		r := process.Try(t, process.Firn, append(args, "--api", there.API)...)
		if r.Exit != 5 || !strings.Contains(r.Stderr, "`firn iscsi lun rm "+iqn+"backup v@monday` first") {
			t.Errorf("%v: exit %d, %s", args, r.Exit, r.Stderr)
		}
	}
	here.refused(5, hostA, "lun", "rm", "backup", "v@monday")
	here.iscsi("", "lun", "rm", "backup", "v@monday", "--force")
	process.Until(t, "the snapshot can be removed", func() bool {
		return process.Try(t, process.Firn, "snapshot", "rm", "v@monday", "--api", there.API).Exit == 0
	})
}
