//go:build e2e || system || long

package guest

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// stubs writes shell scripts into a new folder, and returns a PATH that begins with it.
func stubs(t *testing.T, scripts map[string]string) (dir, path string) {
	t.Helper()
	dir = t.TempDir()
	for name, text := range scripts {
		if err := os.WriteFile(filepath.Join(dir, name), []byte("#!/bin/sh\n"+text+"\n"), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	return dir, "PATH=" + dir + ":" + os.Getenv("PATH")
}

// TestLoginsDoNotWait checks that the units that wait for storage do not come before logins, and that the
// one that does waits for them and their mounts, but not for long.
func TestLoginsDoNotWait(t *testing.T) {
	t.Parallel()
	for _, unit := range []string{"firn-attach@.service", "firn-fs-mount@.service"} {
		text := deployed(t, unit)
		if regexp.MustCompile(`(?m)^Before=.*(remote-fs|firn-)`).MatchString(text) ||
			!strings.Contains(text, "\nWants=firn-boot.service\n") {
			t.Errorf("%s:\n%s", unit, text)
		}
	}
	_, script, _ := strings.Cut(deployed(t, "firn-boot.service"), "\nExecStart=/bin/sh -c '")
	script, _, _ = strings.Cut(strings.ReplaceAll(script, "$$", "$"), "'\n")
	for jobs, pauses := range map[string]int{"0": 0, "3": 3, "1000": 30} {
		dir, path := stubs(t, map[string]string{"sleep": "printf . >> pauses", "systemctl": `case "$*" in
			show*) echo "db.service srv-db.mount" ;;
			*"firn-attach@* firn-fs-mount@* srv-db.mount") [ $(wc -c < pauses) -ge $JOBS ] || echo "7 srv-db.mount start waiting" ;;
			esac`})
		got := process.Run(t, "env", "-C", dir, path, "JOBS="+jobs, "sh", "-c", ": > pauses; "+script+"; cat pauses")
		if len(got) != pauses {
			t.Errorf("for a mount that takes %s s, the boot waits %d s", jobs, len(got))
		}
	}
}

func TestUnitsHaveAUMask(t *testing.T) {
	t.Parallel()
	units, err := filepath.Glob("../../deploy/systemd/*.service")
	if err != nil || len(units) == 0 {
		t.Fatal(units, err)
	}
	for _, unit := range units {
		text := deployed(t, filepath.Base(unit))
		if strings.Contains(text, "ExecStart=/usr/bin/firn") &&
			!regexp.MustCompile(`(?m)^UMask=00[07]7$`).MatchString(text) {
			t.Errorf("%s has no umask that keeps others out", unit)
		}
	}
}

// TestRemovalUnderAFileServer runs the package's prerm while the lock of a file server is held, and after that.
func TestRemovalUnderAFileServer(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("../../deploy/debian/firn.prerm")
	if err != nil {
		t.Fatal(err)
	}
	run := t.TempDir()
	dir, path := stubs(t, map[string]string{"firn": "echo []", "deb-systemd-invoke": ":",
		"prerm": strings.ReplaceAll(string(text), "/run/", run+"/")})
	prerm, lock := filepath.Join(dir, "prerm"), run+"/firn/attach/home.fs/lock"
	process.Run(t, "env", path, prerm, "remove")
	process.Run(t, "mkdir", "-p", filepath.Dir(lock))
	if r := process.Try(t, "env", path, "flock", lock, prerm, "remove"); r.Exit != 1 ||
		!strings.Contains(r.Stderr, "firn-fs@home") {
		t.Errorf("exit %d: %s", r.Exit, r.Stderr)
	}
	process.Run(t, "env", path, "flock", lock, prerm, "upgrade")
	process.Run(t, "env", path, prerm, "remove")
}

func TestRemovalOfANeededServer(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("../../deploy/debian/firn.prerm")
	if err != nil {
		t.Fatal(err)
	}
	dir, path := stubs(t, map[string]string{"prerm": strings.ReplaceAll(string(text), "/run/", t.TempDir()+"/"),
		"firn": `case "$*" in "server ls") seq 0 $SERVERS ;; "server can-stop") echo why >&2; exit $CODE ;; esac`})
	for line, refused := range map[string]bool{
		"SERVERS=3 CODE=5 ./prerm remove":  true,
		"SERVERS=3 CODE=5 ./prerm upgrade": false,
		"SERVERS=3 CODE=0 ./prerm remove":  false,
		"SERVERS=3 CODE=6 ./prerm remove":  false,
		"SERVERS=1 CODE=5 ./prerm remove":  false,
	} {
		r := process.Try(t, "env", "-C", dir, path, "sh", "-c", line)
		told := strings.Contains(r.Stderr, "why") && strings.Contains(r.Stderr, "systemctl stop firn")
		if (r.Exit != 0) != refused || told != refused {
			t.Errorf("%s: exit %d: %s", line, r.Exit, r.Stderr)
		}
	}
}

// TestNeedrestart evaluates the package's file as needrestart does, and asks which services are left alone.
func TestNeedrestart(t *testing.T) {
	t.Parallel()
	got := process.Run(t, "perl", "-e", `%nrconf = (override_rc => {qr(^dbus) => 0}); do shift; die $@ if $@;
		for $unit (@ARGV) { print "$unit " if grep { $unit =~ /$_/ && !$nrconf{override_rc}{$_} } keys %{$nrconf{override_rc}} }`,
		"../../deploy/etc/needrestart/conf.d/firn.conf", "dbus", "ssh", "firn-node", "firn-attach@db", "firn-fs@home")
	if got != "dbus firn-node firn-attach@db firn-fs@home " {
		t.Errorf("left alone: %q", got)
	}
}

// deployed returns the text of a file in deploy/systemd.
func deployed(t testing.TB, name string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("../../deploy/systemd", name))
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}
