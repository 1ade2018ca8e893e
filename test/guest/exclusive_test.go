//go:build system || long

package guest

import (
	"strings"
	"syscall"
	"testing"

	"firn.io/firn/test/process"
)

// TestPausedHostIsReplaced pauses a machine that writes to its file system. Another one takes the
// volume, writes to it, and leaves. When the first machine goes on, nothing that it has in memory may
// reach the volume.
func TestPausedHostIsReplaced(t *testing.T) {
	server := process.Up(t, t.TempDir(), "--volume", "vol=64M")
	attach := "firn attach vol --exclusive --gateway " + inGuest(server.NBD)
	a, b := storageGuest(t, Config{MemoryMiB: 640, CPUs: 1}), storageGuest(t, Config{MemoryMiB: 640, CPUs: 1})
	a.Run("hostname host-a; " + attach +
		"; mkfs.ext4 -q /dev/firn/vol; mount /dev/firn/vol /mnt; echo a > /mnt/a; sync")
	out, exit := b.Try("hostname host-b; " + attach)
	if exit == 0 || !strings.Contains(out, "exclusively by host host-a") {
		t.Fatalf("the second machine: exit %d, %s", exit, out)
	}
	writer := a.Start(
		"while dd if=/dev/urandom of=/mnt/busy bs=64k count=8 conv=fsync 2>/dev/null; do echo .; done")
	writer.Await(".")
	if err := syscall.Kill(a.qemu.PID(), syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}

	server.Command("volume", "release", "vol", "--yes")
	b.Run(attach + "; mount /dev/firn/vol /mnt; grep -q a /mnt/a; rm /mnt/a; echo b > /mnt/b; umount /mnt")
	before := b.Run("md5sum < /dev/firn/vol; firn detach vol")

	if err := syscall.Kill(a.qemu.PID(), syscall.SIGCONT); err != nil {
		t.Fatal(err)
	}
	writer.Wait()
	a.until("the end of the device", "! firn attach ls | grep -q vol")
	if out, exit := a.Try("echo late > /mnt/late && sync /mnt/late"); exit == 0 {
		t.Errorf("the machine that was replaced writes on: %s", out)
	}
	if after := b.Run(attach + " > /dev/null; md5sum < /dev/firn/vol"); !strings.HasPrefix(before, after) {
		t.Errorf("the volume has changed since the second machine left it: %s, was %s", after, before)
	}
	b.Run("e2fsck -fn /dev/firn/vol > /dev/null 2>&1; firn detach vol")
}
