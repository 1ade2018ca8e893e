//go:build system || long

package guest

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/test/process"
)

// fstab returns the line of docs/guide/hosts.md that mounts a volume at boot.
func fstab(t testing.TB) string {
	t.Helper()
	return howtoBlock(t, "../../docs/guide/hosts.md", "/dev/firn/db ")
}

// stockUnits are the Debian units that a machine needs to start up and shut down.
var stockUnits = []string{
	"basic.target", "sysinit.target", "multi-user.target", "local-fs.target", "local-fs-pre.target", "remote-fs.target",
	"remote-fs-pre.target", "network.target", "network-online.target", "network-pre.target", "sockets.target",
	"timers.target", "paths.target", "slices.target", "swap.target", "shutdown.target", "umount.target", "final.target",
	"poweroff.target", "systemd-poweroff.service", "rescue.target", "emergency.target", "systemd-fsck@.service",
	"blockdev@.target",
}

const (
	udevUnit = `[Unit]
DefaultDependencies=no
Before=sysinit.target
[Service]
Type=notify
ExecStart=/lib/systemd/systemd-udevd
KillMode=mixed
`
	agentUnit = `[Service]
ExecStart=/agent
`
	managerConfig = `[Manager]
DefaultStandardOutput=kmsg
DefaultStandardError=kmsg
`
)

// systemdGuest boots a guest with the files of deploy/systemd, set up for the volume db.
func systemdGuest(t testing.TB, gateway string) *Guest {
	t.Helper()
	cfg := systemdConfig(t, "firn-attach@.service")
	cfg.Texts["/etc/fstab"], cfg.Texts["/etc/default/firn-attach"] = fstab(t), "FIRN_GATEWAY="+gateway+"\n"
	cfg.Links["/etc/systemd/system/multi-user.target.wants/firn-attach@db.service"] = "../firn-attach@.service"
	return Boot(t, cfg)
}

// systemdConfig describes a guest with systemd as its first process, and some of our units.
func systemdConfig(t testing.TB, ours ...string) Config {
	t.Helper()
	udev, err := findPackage("udev")
	if err != nil {
		t.Fatal(err)
	}
	const units = "/lib/systemd/system/"
	cfg := Config{
		Init:     "/lib/systemd/systemd",
		Programs: []string{"systemctl", "mount", "umount", "fsck", "fsck.ext4", "mkfs.ext4", "e2fsck"},
		Modules:  []string{"nbd"},
		Files: map[string]string{
			"/bin/firn": process.Firn, "/bin/udevadm": filepath.Join(udev, "bin/udevadm"),
			"/lib/systemd/systemd":                                   "/lib/systemd/systemd",
			"/lib/systemd/systemd-shutdown":                          "/lib/systemd/systemd-shutdown",
			"/lib/systemd/systemd-fsck":                              "/lib/systemd/systemd-fsck",
			"/lib/systemd/system-generators/systemd-fstab-generator": "/lib/systemd/system-generators/systemd-fstab-generator",
		},
		Texts: map[string]string{
			"/etc/machine-id": strings.Repeat("f1", 16) + "\n", "/etc/systemd/system.conf": managerConfig,
			"/etc/systemd/system/agent.service": agentUnit, "/etc/systemd/system/systemd-udevd.service": udevUnit,
			"/etc/udev/rules.d/60-firn.rules": deployed(t, "60-firn.rules"),
		},
		Links: map[string]string{
			"/etc/systemd/system/default.target":                             units + "multi-user.target",
			"/lib/systemd/systemd-udevd":                                     "/bin/udevadm",
			"/etc/systemd/system/sysinit.target.wants/systemd-udevd.service": "../systemd-udevd.service",
			"/etc/systemd/system/multi-user.target.wants/agent.service":      "../agent.service",
			"/etc/systemd/system/multi-user.target.wants/remote-fs.target":   units + "remote-fs.target",
		},
	}
	for _, name := range stockUnits {
		cfg.Files[units+name] = units + name
	}
	for _, name := range append(ours, "firn-boot.service", "firn-in-use@.target") {
		cfg.Texts["/etc/systemd/system/"+name] = deployed(t, name)
	}
	return cfg
}

// awaitUnit waits until a unit is active.
func (g *Guest) awaitUnit(unit string) {
	g.t.Helper()
	g.until(unit, "systemctl is-active -q '"+unit+"'")
}

// powerOff shuts the guest down in an orderly way.
func (g *Guest) powerOff() {
	g.t.Helper()
	g.Start("systemctl poweroff")
	select {
	case <-g.qemu.Ended():
	case <-time.After(process.Patience):
		g.t.Fatalf("the guest does not end:\n%s", g.Console(60))
	}
	if text := g.Console(200); strings.Contains(text, "I/O error") || strings.Contains(text, "EXT4-fs error") {
		g.t.Errorf("on the way down:\n%s", text)
	}
}

// TestReboot checks a volume in fstab under systemd. It is attached, mounted and written, unmounted
// while its process is still running, and present again after the next boot. In the long variant,
// synced data also survives a power failure.
func TestReboot(t *testing.T) {
	server := process.Up(t, t.TempDir(), "--volume", "db=256M")
	g := systemdGuest(t, inGuest(server.NBD))
	g.awaitUnit("firn-attach@db.service")
	if at := g.Run("readlink -f /dev/firn/db"); !strings.HasPrefix(at, "/dev/nbd") {
		t.Errorf("/dev/firn/db is %s", at)
	}
	// The boot looks for a file system, but there is none yet.
	g.until("the end of the boot", "systemctl list-jobs --no-pager 2>&1 | grep -q 'No jobs'")
	g.Run("mkfs.ext4 -q -F /dev/firn/db; udevadm settle; systemctl reset-failed; systemctl start srv-db.mount")
	sum := g.Run("dd if=/dev/urandom of=/srv/db/f bs=1M count=4 2>/dev/null; md5sum < /srv/db/f")
	g.powerOff()

	g = systemdGuest(t, inGuest(server.NBD))
	g.awaitUnit("srv-db.mount")
	if got := g.Run("md5sum < /srv/db/f"); got != sum {
		t.Errorf("written before the reboot: %s, after it: %s", sum, got)
	}
	if out, _ := g.Try("dmesg | grep -iE 'recovery|EXT4-fs error|I/O error'"); out != "" {
		t.Errorf("it was not unmounted in order:\n%s", out)
	}
	g.awaitUnit("firn-in-use@db.target")
	// After a kill, systemd restarts the process, which takes over the device.
	before := g.theAttached()
	g.Run("systemctl kill -s KILL firn-attach@db.service")
	g.until("another process to keep the device",
		fmt.Sprintf(`firn attach ls --json > /tmp/ls && grep -q '"live": 1' /tmp/ls && grep -q '"kept": true' /tmp/ls && ! grep -q '"pid": %d,' /tmp/ls`,
			before.PID))
	if a := g.theAttached(); a.Device != before.Device {
		t.Errorf("before the kill %+v, after it %+v", before, a)
	}
	// The unit does not undo a detach by hand.
	g.Run("systemctl stop srv-db.mount; firn detach db")
	g.until("the end of the unit", "[ $(systemctl show -P ActiveState firn-attach@db.service) = inactive ]")
	g.Run("systemctl start srv-db.mount")
	// When the unit starts, it takes over a device that was attached by hand.
	g.Run("systemctl stop srv-db.mount firn-attach@db.service; firn attach db --gateway " + inGuest(server.NBD))
	byHand := g.theAttached()
	g.Run("systemctl start srv-db.mount")
	if a := g.theAttached(); !a.Kept || a.PID == byHand.PID || a.Device != byHand.Device {
		t.Errorf("attached by hand %+v, then by the unit %+v", byHand, a)
	}
	synced := g.Run("dd if=/dev/urandom of=/srv/db/g bs=1M count=1 conv=fsync 2>/dev/null; md5sum < /srv/db/g")
	if long {
		g.Start("while true; do dd if=/dev/urandom of=/srv/db/more bs=64k count=64 conv=fsync 2>/dev/null; echo written; done").Await("written")
		g.Kill()
		g = systemdGuest(t, inGuest(server.NBD))
		g.awaitUnit("srv-db.mount")
		if got := g.Run("md5sum < /srv/db/g"); got != synced {
			t.Errorf("synced before a power cut: %s, after it: %s", synced, got)
		}
	}
	g.powerOff()
}

// TestDataFolders checks what the units of the servers do with their data folder before a start: a
// missing one is made, one that somebody has copied as root is given to the service's user, and a
// symbolic link is left alone.
func TestDataFolders(t *testing.T) {
	t.Parallel()
	const user = "nobody"
	for unit, name := range map[string]string{"firn": "firn", "firn-node": "firn", "firn-gateway": "firn-gateway"} {
		_, script, _ := strings.Cut(deployed(t, unit+".service"), "\nExecStartPre=+/bin/sh -c '")
		script, _, found := strings.Cut(script, "'\n")
		if !found {
			t.Fatalf("%s prepares no folder", unit)
		}
		dir := t.TempDir()
		script = strings.NewReplacer("$$", "$", "%%", "%", "/var/lib", dir).Replace(script)
		owners := func(prepare string) string {
			t.Helper()
			process.Run(t, "env", "-C", dir, "USER="+user, "/bin/sh", "-ec", prepare+"\n"+script)
			return process.Run(t, "env", "-C", dir, "find", ".", "-mindepth", "1", "-printf", "%P %u %y %m, ")
		}
		for prepare, want := range map[string]string{
			"": name + " nobody d 750, ",
			"mkdir " + name + "; touch " + name + "/f; chmod 644 " + name + "/f": name + " nobody d 755, " + name + "/f nobody f 644, ",
			"mkdir big; ln -s big " + name:                                       "big root d 755, " + name + " root l 777, ",
		} {
			got := strings.Split(owners("rm -rf *; umask 022; "+prepare), ", ")
			slices.Sort(got)
			if text := strings.Join(got[1:], ", ") + ", "; text != want {
				t.Errorf("%s after %q: %q, want %q", unit, prepare, text, want)
			}
		}
	}
}

// TestUnit checks that systemd finds no fault in the unit, and orders the mount from fstab after
// it.
func TestUnit(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	put := func(name, text string) string {
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	put("firn-attach@.service", strings.ReplaceAll(deployed(t, "firn-attach@.service"), "/usr/bin/firn", process.Firn))
	out, err := exec.Command("systemd-analyze", "verify", "--man=no",
		filepath.Join(dir, "firn-attach@db.service")).CombinedOutput()
	if err != nil || len(out) > 0 {
		t.Errorf("systemd-analyze verify: %v\n%s", err, out)
	}
	generator := exec.Command("/lib/systemd/system-generators/systemd-fstab-generator", dir, dir, dir)
	generator.Env = append(os.Environ(), "SYSTEMD_FSTAB="+put("fstab", fstab(t)))
	if out, err := generator.CombinedOutput(); err != nil {
		t.Fatalf("systemd-fstab-generator: %v\n%s", err, out)
	}
	mount, err := os.ReadFile(filepath.Join(dir, "srv-db.mount"))
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"After=firn-attach@db.service", "Requires=firn-attach@db.service"} {
		if !strings.Contains(string(mount), want+"\n") {
			t.Errorf("the mount lacks %s:\n%s", want, mount)
		}
	}
	if strings.Contains(string(mount), "Before=remote-fs.target") {
		t.Errorf("logins wait for the mount:\n%s", mount)
	}
}
