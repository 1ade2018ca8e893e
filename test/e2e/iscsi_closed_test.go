//go:build e2e || system || long

package e2e

import (
	"strings"
	"testing"

	"firn.io/firn/iscsi/iscsitest"
	"firn.io/firn/test/process"
)

// TestCopiesStayClosed checks that no copy of a volume behind access rules has an automatic target, and that
// the advice opens one.
func TestCopiesStayClosed(t *testing.T) {
	t.Parallel()
	s, store := upISCSI(t, "--volume", "db=8M", "--volume", "open=8M"), "file://"+t.TempDir()
	older := "file://" + t.TempDir()
	closed := func(s *iscsiServer, volumes ...string) {
		t.Helper()
		listed := process.Run(t, "iscsi-ls", "iscsi://"+s.ISCSI)
		for _, v := range volumes {
			if _, err := s.enter(iscsitest.Login{Initiator: hostA, Target: iqn + v}); err == nil ||
				strings.Contains(listed, iqn+v+" ") {
				t.Errorf("the copy %s is open to everybody: %v\n%s", v, err, listed)
			}
		}
	}
	s.Command("snapshot", "create", "db@s")
	s.Command("volume", "clone", "db@s", "early")
	s.Command("backup", "db", older)
	s.iscsi("", "target", "create", "vms")
	s.iscsi("", "lun", "add", "vms", "db")

	said := process.Try(t, process.Firn, "volume", "clone", "db@s", "copy", "--api", s.API).Stderr
	if !strings.Contains(said, "firn iscsi target create copy --any && firn iscsi lun add copy copy") {
		t.Errorf("a clone does not say that it is closed: %q", said)
	}
	s.Command("snapshot", "create", "copy@s")
	s.Command("volume", "clone", "copy@s", "second")
	s.Command("restore", older, "db", "--name", "old")
	s.Command("volume", "create", "resumed.part", "8M")
	s.Command("restore", older, "db", "--name", "resumed", "--resume")
	closed(s, "early", "copy", "second", "old", "resumed")

	s.Command("volume", "flatten", "early")
	s.Command("volume", "rename", "early", "flat")
	s.Command("volume", "rm", "flat", "--yes")
	s.Command("trash", "restore", "flat")
	closed(s, "flat")

	s.Command("backup", "db", store)
	s.Command("backup", "open", store)
	other := upISCSI(t)
	other.Command("restore", store, "db")
	other.Command("restore", store, "open")
	closed(other, "db")
	other.mustEnter(iscsitest.Login{Initiator: hostA, Target: iqn + "open"})

	s.iscsi("", "target", "create", "copy", "--any")
	s.iscsi("", "lun", "add", "copy", "copy")
	s.mustEnter(iscsitest.Login{Initiator: hostA, Target: iqn + "copy"})
	closed(s, "second")
}
