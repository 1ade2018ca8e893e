//go:build system || long

package guest

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestSnapshotsOfAFileSystem takes snapshots of an ext4 file system while the guest writes files to
// it and syncs each one. A snapshot must be what a power cut would leave: with all files that were
// synced before, on a file system that its journal repairs.
func TestSnapshotsOfAFileSystem(t *testing.T) {
	dir := t.TempDir()
	server := process.Up(t, filepath.Join(dir, "data"), "--volume", "vol=128M")
	g := storageGuest(t, Config{MemoryMiB: 640, CPUs: 1})
	attach := "firn attach --gateway " + inGuest(server.NBD) + " "
	g.Run(attach + "vol; mkfs.ext4 -q /dev/firn/vol; mount /dev/firn/vol /mnt")
	const snapshots, files = 4, 5 // files before each snapshot
	writer := g.Start(fmt.Sprintf(`for i in $(seq %d); do
	dd if=/dev/urandom of=/mnt/$i bs=100k count=1 2>/dev/null; md5sum < /mnt/$i > /mnt/$i.sum
	sync; rm -f /mnt/$((i-3)); echo "synced $i."
done`, (snapshots+1)*files))
	for s := range snapshots {
		writer.Await(fmt.Sprintf("synced %d.", (s+1)*files))
		server.Command("snapshot", "create", fmt.Sprint("vol@", s))
	}
	writer.Wait()

	for s := range snapshots {
		image := filepath.Join(dir, "image")
		process.Run(t, "nbdcopy", server.URI(fmt.Sprint("vol@", s)), image)
		if r := process.Try(t, "e2fsck", "-p", image); r.Exit > 1 { // 1: it has replayed the journal
			t.Errorf("snapshot %d: e2fsck: exit %d, %s%s", s, r.Exit, r.Stdout, r.Stderr)
		}
		names := strings.Fields(process.Run(t, "debugfs", "-R", "ls -l /", image))
		for i := 1; i <= (s+1)*files; i++ {
			if name := fmt.Sprint(i, ".sum"); !strings.Contains(" "+strings.Join(names, " ")+" ", " "+name+" ") {
				t.Errorf("snapshot %d lacks %s, which was synced before", s, name)
			}
		}
	}

	// The guest sees the same snapshot as a device, beside the volume, and cannot write to it.
	last := fmt.Sprint("vol@", snapshots-1)
	image := filepath.Join(dir, "last")
	process.Run(t, "nbdcopy", server.URI(last), image)
	want, _, _ := strings.Cut(process.Run(t, "md5sum", image), " ")
	if got := g.Run(attach + last + " > /dev/null; md5sum < /dev/firn/" + last); !strings.HasPrefix(got, want) {
		t.Errorf("the device %s has other data than the snapshot: %s, want %s", last, got, want)
	}
	if out, exit := g.Try("dd if=/dev/zero of=/dev/firn/" + last + " bs=4k count=1 conv=fsync"); exit == 0 {
		t.Errorf("the snapshot's device can be written: %s", out)
	}
	g.Run("mkdir /old; mount -o ro,noload /dev/firn/" + last + " /old; ls /old | grep -q sum; umount /old")
	g.Run("firn detach " + last + "; umount /mnt; e2fsck -fn /dev/firn/vol; firn detach vol")
}
