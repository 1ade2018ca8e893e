//go:build system || long

package guest

import (
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

const rootTarget = "iqn.2026-11.io.firn:root"

// rootInit is the first process of an initial RAM file system. It logs in to the target and
// continues the boot from the target's disk.
const rootInit = `#!/bin/sh
for m in crc32c_generic sd_mod ext4 iscsi_tcp; do modprobe $m; done
iscsistart -i ` + guestInitiator + ` -t ` + rootTarget + ` -g 1 -a ADDRESS -p PORT
until [ -b /dev/sda ]; do usleep 100000; done
mkdir -p /newroot
mount -t ext4 /dev/sda /newroot || { echo "init: no root"; exec /bin/init; }
for d in proc sys dev run; do mkdir -p /newroot/$d; mount -o move /$d /newroot/$d; done
exec switch_root /newroot /bin/init
`

// TestRootOnISCSI uses a root file system on a disk of the kernel's initiator. The guest is
// installed, booted from that disk, written to, booted again, and verified.
func TestRootOnISCSI(t *testing.T) {
	listen := process.Addr(t)
	server := process.Up(t, t.TempDir(), "--volume", "root=512M", "--iscsi", listen,
		"--advertise-iscsi", inGuest(listen))
	g := iscsiGuest(t, Config{})
	g.logIn(inGuest(listen), "root", 1)
	g.Run("mkfs.ext4 -q /dev/sda; mount /dev/sda /mnt; cd /mnt; mkdir -p proc sys dev run tmp mnt root; cp -a /agent /bin /etc /lib /lib64 /var . 2>/dev/null || cp -a /agent /bin /etc /lib /var .; " +
		"[ ! -d /usr ] || cp -a /usr .; cd /; umount /mnt; iscsiadm -m node -u")
	g.Kill()

	script := strings.NewReplacer("ADDRESS", HostAddr, "PORT",
		listen[strings.LastIndex(listen, ":")+1:]).Replace(rootInit)
	boot := func() *Guest {
		return Boot(t, Config{Kernel: fullKernel, Init: "/rootinit", Texts: map[string]string{"/rootinit": script},
			Programs: []string{"iscsistart", "switch_root"},
			Modules:  []string{"iscsi_tcp", "sd_mod", "ext4", "crc32c_generic"}})
	}
	g = boot()
	if root := g.Run("grep ' / ext4 ' /proc/mounts | cut -d ' ' -f 1"); root != "/dev/sda" {
		t.Fatalf("the root is %q:\n%s", root, g.Console(40))
	}
	// From here on, a daemon maintains the session, so the target may restart.
	g.Run("iscsid; usleep 500000")
	sum := g.Run("dd if=/dev/urandom of=/root/f bs=1M count=8 conv=fsync 2>/dev/null; md5sum < /root/f")
	server.Kill()
	server.Again()
	g.Run("dd if=/dev/urandom of=/root/g bs=1M count=1 conv=fsync 2>/dev/null; sync; mount -o remount,ro / || true")
	g.Kill()
	g = boot()
	if got := g.Run("md5sum < /root/f"); got != sum {
		t.Errorf("written before the reboot: %s, after it: %s", sum, got)
	}
	g.cleanLog()
}
