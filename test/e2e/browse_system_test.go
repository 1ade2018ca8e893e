//go:build system || long

package e2e

import (
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

func TestReleasedBackupsAreReadInPlace(t *testing.T) {
	b := newBrowsing(t)
	b.maker = process.Released(t, "53edff99")
	readInPlace(b)
}

// TestBackupsOfFileSystemsInUse: a file is only in the journal, and the original is still mounted.
func TestBackupsOfFileSystemsInUse(t *testing.T) {
	b := newBrowsing(t)
	for _, fs := range []string{"ext4", "xfs", "btrfs"} {
		// The kernel may write at any time, so a copy counts only if the original still equals it.
		b.sh("f=" + fs + `; truncate -s 300M original; mkfs.$f -q original; mount -o loop original live
			dd if=files/a of=live/a bs=1M conv=fsync; until cp original $f; cmp -s original $f; do :; done`)
		b.backUp(fs)
		first, second := b.mount(fs, "m"), b.mount(fs, "m2")
		if first.Parts[0].Note != "" {
			t.Errorf("%s: %+v", fs, first)
		}
		b.sh("rm live/a; cmp m/a files/a; cmp m2/a files/a; umount m m2 live; rm original")
		b.ended(first)
		b.ended(second)
	}

	b.sh(`mkfs.ext4 -q -d files journal 16M; cp journal super
		debugfs -w -R 'zap_block -f <8> 0' journal; dd if=/dev/zero of=super bs=2k count=1 conv=notrunc
		truncate -s 32M gpt; l=$(losetup -f --show -b 4096 gpt)
		printf 'label:gpt\n1M,16M\n' | sfdisk -q --no-reread --no-tell-kernel $l; losetup -d $l
		dd if=journal of=gpt bs=1M seek=1 conv=notrunc`)
	b.backUp("gpt")
	v := b.mount("gpt", "m")
	if !strings.Contains(v.Parts[0].Note, "journal") {
		t.Errorf("a damaged journal, on sectors of 4 KiB: %+v", v)
	}
	b.sh("cmp m/part1/a files/a; umount -R m")
	b.ended(v)
	b.backUp("super")
	b.refuses(11, "--raw", "mount", "super", "m")
	v = b.mount("super", "m", "--raw")
	b.sh("cmp m/disk.img super; umount -R m")
	b.ended(v)
	b.nothingLeft()
}
