//go:build e2e || system || long

package e2e

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"firn.io/firn/test/process"
)

// browsing is a store, and a folder in which scripts run.
type browsing struct {
	t        *testing.T
	up       *process.Role
	dir, url string
	// maker is the build that makes the backups.
	maker string
}

func newBrowsing(t *testing.T) *browsing {
	b := &browsing{t: t, dir: t.TempDir(), maker: process.Firn}
	b.up, b.url = process.Up(t, filepath.Join(b.dir, "data")), "file://"+b.dir+"/store"
	b.sh("mkdir store tmp live files; head -c 3000000 /dev/urandom >files/a")
	t.Cleanup(func() { b.sh("for d in m m2 live; do if mountpoint -q $d; then umount -l $d; fi; done") })
	return b
}

func (b *browsing) sh(script string) string {
	b.t.Helper()
	return process.Run(b.t, "sh", "-ec", "cd $0; "+script, b.dir)
}

// backUp makes a volume of the image with that name, and a backup of that.
func (b *browsing) backUp(name string) {
	b.t.Helper()
	b.up.Command("volume", "create", name, strings.TrimSpace(b.sh("stat -c %s "+name)))
	b.sh("nbdcopy --destination-is-zero " + name + " " + b.up.URI(name))
	process.Run(b.t, b.maker, "backup", name, b.url, "--every", "1d", "--api", b.up.API)
}

// command returns the arguments of env that run a subcommand of `firn backup`.
func (b *browsing) command(verb string, args ...string) []string {
	return append([]string{"-C", b.dir, "TMPDIR=" + b.dir + "/tmp", "FIRN_RUN_DIR=" + b.dir + "/run", process.Firn,
		"backup", verb, b.url, "--json", "--api", b.up.API}, args...)
}

func (b *browsing) refuses(exit int, text, verb string, args ...string) {
	b.t.Helper()
	if r := process.Try(b.t, "env", b.command(verb, args...)...); r.Exit != exit || !strings.Contains(r.Stderr, text) {
		b.t.Errorf("%s %v: exit %d, %s", verb, args, r.Exit, r.Stderr)
	}
}

type mountedBackup struct {
	PID   int
	Parts []struct{ Note string }
}

func (b *browsing) mount(args ...string) (v mountedBackup) {
	b.t.Helper()
	if err := json.Unmarshal([]byte(process.Run(b.t, "env", b.command("mount", args...)...)), &v); err != nil {
		b.t.Fatal(err)
	}
	return v
}

// ended waits for the end of a mount's process, which also shows that its loop devices are gone.
func (b *browsing) ended(v mountedBackup) {
	b.t.Helper()
	// This also drops the copies of the mounts in namespaces that other programs have made meanwhile.
	b.sh("rm -df m m2 live; mkdir live")
	process.Until(b.t, "the mount's process ends", func() bool {
		line, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", v.PID))
		return !strings.Contains(string(line), b.url)
	})
}

func (b *browsing) nothingLeft() {
	b.t.Helper()
	if left := b.sh("ls tmp; grep -F -e $0/m -e $0/tmp /proc/mounts || true"); left != "" {
		b.t.Errorf("left behind: %s", left)
	}
}

func TestBackupsAreReadInPlace(t *testing.T) { readInPlace(newBrowsing(t)) }

// readInPlace serves and mounts a disk with partitions. Its volume has the name of a command.
func readInPlace(b *browsing) {
	t := b.t
	b.sh(`truncate -s 80M serve; printf '1M,16M\n20M,8M\n30M,4M\n40M,,E\n42M,16M\n' | sfdisk -q --no-tell-kernel serve
		put() { dd if=part of=serve bs=1M seek=$1 conv=notrunc,sparse status=none; }
		mkfs.ext4 -q -d files part 16M; put 1; put 42; rm part
		mkfs.ext4 -q -d files part 8M; debugfs -w -R 'clri <2>' part; put 20; rm part
		truncate -s 4M part; echo key | cryptsetup -q luksFormat --type luks1 --pbkdf-force-iterations 1000 part; put 30`)
	b.backUp("serve")
	b.up.Kill()
	const listing = "find store -printf '%p %s %T@\n'"
	before := b.sh(listing)

	server := process.Launch(t, "env", b.command("serve", "serve")...)
	var served struct{ URI string }
	if err := json.Unmarshal([]byte(server.Await(server.Stdout, "}")), &served); err != nil {
		t.Fatal(err)
	}
	b.sh("u=" + served.URI + `; nbdinfo --is read-only $u; nbdinfo --map $u | grep hole,zero
		qemu-img compare -f raw -F raw serve $u; nbdcopy $u copy; cmp copy serve`)
	if r := process.Try(t, "setpriv", "--reuid=65534", "qemu-img", "info", served.URI); r.Exit == 0 ||
		!strings.Contains(r.Stderr, "--local-users") {
		t.Errorf("another user: %+v", r)
	}
	if err := server.Stop(); err != nil {
		t.Error(err)
	}
	b.refuses(2, "--insecure", "serve", "none", "--listen", ":0")
	b.refuses(3, "none", "mount", "none", "m")
	b.refuses(4, "not empty", "mount", "serve", "store")

	v := b.mount("serve", "m")
	if len(v.Parts) != 4 || !strings.Contains(v.Parts[1].Note, "damaged") ||
		!strings.Contains(v.Parts[2].Note, "cryptsetup open") {
		t.Errorf("%+v", v)
	}
	b.refuses(5, "umount", "mount", "serve", "m")
	b.sh(`cmp m/part1/a files/a; cmp m/part5/a files/a; if touch m/x || touch m/part1/x; then exit 1; fi
		echo key | cryptsetup open --test-passphrase m/part3.img
		e2fsck -fy m/part2.img || test $? = 1; mount -o loop m/part2.img live; cmp live/lost+found/#12 files/a
		umount live; umount -l m`)
	b.ended(v)

	for _, signal := range []syscall.Signal{syscall.SIGTERM, syscall.SIGKILL} {
		p := process.Launch(t, "env", b.command("mount", "serve", "m", "--foreground")...)
		p.Await(p.Stdout, `"pid"`)
		p.Signal(signal)
		if <-p.Ended(); signal == syscall.SIGKILL {
			b.sh("umount -R m")
		}
		b.nothingLeft()
	}
	if b.sh(listing) != before {
		t.Error("the store has changed")
	}
	b.sh("rm store/volume-*/0/0-*")
	b.refuses(11, "firn backup verify", "mount", "serve", "m")
	b.nothingLeft()
}
