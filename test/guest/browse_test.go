//go:build system || long

package guest

import (
	"path/filepath"
	"testing"

	"firn.io/firn/test/process"
)

// TestMountedBackups mounts a backup of a btrfs beside its original, which kernels before 6.7 take for one file system,
// and opens one of an encrypted disk. Both were in use.
func TestMountedBackups(t *testing.T) {
	server := process.Up(t, filepath.Join(t.TempDir(), "data"), "--volume", "plain=128M", "--volume", "secret=32M")
	g := storageGuest(t, Config{CPUs: 1,
		Programs: []string{"mkfs.btrfs", "cryptsetup", "blkid", "partx", "losetup"},
		Modules:  []string{"btrfs", "fuse", "loop", "dm-crypt", "xts", "ecb"}})
	g.Run("for m in btrfs fuse loop dm-crypt xts ecb; do modprobe $m; done; mkdir /store /live /files")
	attach := "firn attach --gateway " + inGuest(server.NBD) + " "
	backUp := func(volume, device string) {
		api := " --insecure --api " + inGuest(server.API)
		g.Run("mount " + device + " /live && echo hello | dd of=/live/a conv=fsync")
		g.Run("firn backup " + volume + " file:///store --nbd " + inGuest(server.NBD) + api + " && rm /live/a")
		g.Run("firn backup mount file:///store " + volume + " /old" + api)
	}
	g.Run(attach + "plain && mkfs.btrfs -q /dev/firn/plain")
	backUp("plain", "/dev/firn/plain")
	g.Run("grep hello /old/a && umount /old /live")

	const cryptsetup = "echo key | DM_DISABLE_UDEV=1 cryptsetup -q "
	g.Run(attach + "secret && " + cryptsetup + "luksFormat --type luks1 --pbkdf-force-iterations 1000 /dev/firn/secret")
	g.Run(cryptsetup + "open /dev/firn/secret live && mkfs.ext4 -q /dev/mapper/live")
	backUp("secret", "/dev/mapper/live")
	g.Run(cryptsetup + "open /old/disk.img old && mount -o ro /dev/mapper/old /files && grep hello /files/a")
	g.Run("umount /files && " + cryptsetup + "close old && umount -l /old")
	process.Until(t, "the mounts' processes end", func() bool {
		_, exit := g.Try("ps | grep 'backup [m]ount'")
		return exit != 0
	})
}
