//go:build e2e || system || long

package e2e

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
	"firn.io/firn/internal/vfs/rawfs"
	"firn.io/firn/internal/vfs/vfstest"
	"firn.io/firn/server/device"
	"firn.io/firn/test/process"
)

// rawDisk is a loop device with a link to it, as in /dev/disk/by-id. A node that is given the link searches no
// other devices.
type rawDisk struct {
	t                 testing.TB
	image, loop, name string
}

// rawBytes is no multiple of a MiB.
const rawBytes = 1<<30 + 28<<10

func newRawDisk(t testing.TB, sector int) *rawDisk {
	dir := t.TempDir()
	d := &rawDisk{t: t, image: dir + "/image", name: dir + "/disk"}
	d.loop = loopDevice(t, d.image, rawBytes, sector)
	d.pointAt(d.loop)
	return d
}

func (d *rawDisk) pointAt(loop string) { process.Run(d.t, "ln", "-sfn", loop, d.name) }

func (d *rawDisk) sh(script string) {
	d.t.Helper()
	process.Run(d.t, "sh", "-ec", script, d.loop, d.image)
}

// ends returns a checksum of the places that a node writes first.
func (d *rawDisk) ends() string {
	return process.Run(d.t, "sh", "-ec", `sync $0; { head -c 22M $1; tail -c 2M $1; } | cksum`, d.loop, d.image)
}

func (d *rawDisk) inspect() (r device.Report) {
	d.t.Helper()
	out := process.Run(d.t, process.Firn, "disk", "inspect", "--json", d.loop)
	if err := json.Unmarshal([]byte(out), &r); err != nil {
		d.t.Fatal(err)
	}
	return r
}

// wipe waits for the device, which the kernel may release some time after its holder was killed.
func (d *rawDisk) wipe() {
	process.Until(d.t, "the device to be free", func() bool {
		r := process.Try(d.t, process.Firn, "disk", "wipe", "--yes", d.loop)
		if r.Exit != 0 && !strings.Contains(r.Stderr, "in use") {
			d.t.Fatalf("wipe: %+v", r)
		}
		return r.Exit == 0
	})
}

func failsWith(t testing.TB, text string, args ...string) {
	t.Helper()
	if r := process.Try(t, "timeout", append([]string{"120", process.Firn}, args...)...); r.Exit == 0 ||
		r.Exit == 124 || !strings.Contains(r.Stderr+r.Stdout, text) {
		t.Errorf("firn %v: %+v, want %q", args, r, text)
	}
}

func TestDeviceConformance(t *testing.T) {
	t.Parallel()
	for _, sector := range []int{512, 4096} {
		dev, err := vfs.OpenDevice(newRawDisk(t, sector).name, 0)
		if err != nil {
			t.Fatal(err)
		}
		defer dev.Close()
		fs, err := rawfs.Open(dev, "d", block.NewUUID())
		if err != nil {
			t.Fatal(err)
		}
		vfstest.Run(t, fs, "d")
	}
}

func TestDeviceIsNotTakenByMistake(t *testing.T) {
	t.Parallel()
	_, etcd := process.Etcd(t, t.TempDir())
	d := newRawDisk(t, 512)
	node := process.NodeArgs(t, etcd, 1, "--disk", d.name, "--notes", t.TempDir())
	refused := func(text string, args ...string) {
		t.Helper()
		before := d.ends()
		if failsWith(t, text, args...); d.ends() != before {
			t.Errorf("firn %v has changed a device with %q", args, text)
		}
	}
	for what, script := range map[string]string{
		"XFS file system":     "mkfs.xfs -qf $0",
		"btrfs file system":   "mkfs.btrfs -qf $0",
		"swap space":          "mkswap $0",
		"GPT partition table": "echo label:gpt | sfdisk -q --no-reread --no-tell-kernel $0",
		"DOS partition table": "echo label:dos | sfdisk -q --no-reread --no-tell-kernel $0",
		"LUKS":                "echo key | cryptsetup luksFormat -q --pbkdf pbkdf2 --pbkdf-force-iterations 1000 $0 -",
		"last MiB":            fmt.Sprintf("printf x | dd of=$0 bs=1 seek=%d conv=fsync", rawBytes-1),
	} {
		d.sh(script)
		refused(what, node...)
		d.wipe()
		if r := process.Try(t, "blkid", "-p", d.loop); r.Stdout != "" {
			t.Errorf("after %s was wiped: %s", what, r.Stdout)
		}
	}

	if out := process.Run(t, process.Firn, "disk", "grant", "root", "--disk", d.name); out != "" {
		t.Errorf("a link outside /dev was followed: %s", out)
	}
	writer := process.Launch(t, "sh", "-c", "exec 3<>$0; echo open; exec sleep infinity", d.loop)
	writer.Await(writer.Stdout, "open")
	refused("open for writing", node...)
	writer.Kill()

	running := process.Serve(t, node...)
	failsWith(t, "in use", "disk", "wipe", "--yes", d.name)
	running.Kill()
	refused("disk of node 1", append(node, "--id", "2")...)
	_, other := process.Etcd(t, t.TempDir())
	refused("another cluster", process.NodeArgs(t, other, 1, "--disk", d.name, "--notes", t.TempDir())...)

	d.sh("mkfs.ext4 -qF -E nodiscard $0") // over the disk
	refused("ext4", node...)
	refused("ext4", "disk", "grant", "root", "--disk", d.loop, "--notes", t.TempDir())
	refused("--yes", "disk", "wipe", d.name)
	process.Try(t, "env", "FIRN_YES=true", process.Firn, "disk", "wipe", d.name)
	process.Run(t, process.Firn, "disk", "wipe", "--dry-run", "--yes", d.name)
	mount := t.TempDir()
	process.Run(t, "mount", "-r", d.loop, mount)
	defer process.Run(t, "umount", mount)
	refused("mounted at "+mount, node...)
	refused("mounted at "+mount, "disk", "wipe", "--yes", d.name)
	refused("not a block device", "disk", "wipe", "--yes", d.image)
}

func TestDevicesSwapNamesRotAndGrow(t *testing.T) {
	t.Parallel()
	a, b, blank := newRawDisk(t, 512), newRawDisk(t, 4096), newRawDisk(t, 512)
	s := process.Up(t, t.TempDir(), "--disk", a.name, "--disk", b.name, "--volume", "v=64M", "--ssd-size", "0")
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 7 0 16M", "-c", "write -P 8 16M 4k", s.URI("v"))
	if zeros := regexp.MustCompile(`(?m)^firn_.*"zeroed".* 0$`).FindAllString(page(t, s, "/metrics"),
		-1); len(zeros) != 2 {
		t.Errorf("the disks that have written no zeros: %q", zeros)
	}
	restart := func() {
		t.Helper()
		s = s.Again()
		process.Run(t, "qemu-io", "-f", "raw", "-c", "read -P 7 0 16M", "-c", "read -P 8 16M 4k", s.URI("v"))
	}
	s.Kill()
	a.pointAt(b.loop)
	b.pointAt(a.loop)
	a.sh("dd if=/dev/zero of=$0 bs=4k count=1 conv=fsync; dd if=/dev/zero of=$0 bs=1M seek=12 count=8 conv=fsync")
	if r := a.inspect(); r.Damaged < 2 || r.Node != 1 {
		t.Errorf("with one superblock and one journal: %+v", r)
	}
	restart()
	s.Await(s.Stderr, "has changed its name")
	s.Await(s.Stderr, "is mended")

	size := regexp.MustCompile(`(?m)^firn_\w*size_bytes.*` + a.inspect().Disk + `.*$`)
	before := size.FindString(page(t, s, "/metrics"))
	a.sh("truncate -s +1G $1; losetup -c $0")
	process.Until(t, "the disk to grow", func() bool { return size.FindString(page(t, s, "/metrics")) != before })
	if err := s.Stop(); err != nil {
		t.Fatal(err)
	}
	if r := a.inspect(); r.Damaged != 0 || r.FreeBytes < 1<<30 {
		t.Errorf("mended and grown: %+v", r)
	}
	restart()

	s.Kill()
	a.pointAt(a.loop)
	b.pointAt(blank.loop)
	s = s.Again()
	s.Await(s.Stderr, "the disk that had this name is missing")
	if r := blank.inspect(); r.State != device.Blank {
		t.Errorf("a device was taken because it had got the name of another one: %+v", r)
	}
}

// The device takes no mark when it fails, and etcd forgets the failure. Only the node's note is left (L8).
func TestFailedDeviceStaysFailed(t *testing.T) {
	t.Parallel()
	d, data := newRawDisk(t, 512), t.TempDir()
	s := process.Up(t, data, "--disk", d.name, "--volume", "v=64M")
	doctor := func(notes, state, text string) {
		t.Helper()
		r := process.Try(t, process.Firn, "doctor", "--api", s.API, "--disk", d.loop, "--notes", notes)
		if line, _, _ := strings.Cut(r.Stdout, "\n"); !strings.HasPrefix(line, state) || !strings.Contains(line, text) {
			t.Errorf("doctor: %+v, want %s and %q", r, state, text)
		}
	}
	doctor(data+"/devices", "ok", "no mark of failure")
	d.sh("blockdev --setro $0")
	defer d.sh("blockdev --setrw $0")
	writer := process.Launch(t, "qemu-io", "-f", "raw", "-c", "write 0 64k", s.URI("v")) // it is never answered
	process.Until(t, "the note", func() bool {
		notes, _ := filepath.Glob(data + "/devices/*.failed")
		return len(notes) > 0
	})
	writer.Kill()
	failsWith(t, "stop its node", "disk", "wipe", "--yes", d.name)
	doctor(data+"/devices", "FAIL", "marked as failed")
	doctor(t.TempDir(), "warn", "notes were not read")
	s.Kill()
	d.sh("blockdev --setrw $0")
	args := strings.Fields(strings.Replace(strings.Join(s.Args(), " "), d.name, d.loop, 1))
	if err := os.RemoveAll(data + "/etcd"); err != nil {
		t.Fatal(err)
	}
	failsWith(t, "failed before", args...)
	d.wipe()
	process.Up(t, data, "--disk", d.name)
}

func TestSurprisingDisksAreWarnedOf(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir(), "--nodes", "2", "--disk", newRawDisk(t, 512).name+"=5G")
	s.Await(s.Stderr, "all disks of --disk belong to node 1")
	s.Await(s.Stderr, "the device has less room than the size given")
}

func TestFullDevice(t *testing.T) {
	t.Parallel()
	d := newRawDisk(t, 512)
	d.sh(fmt.Sprintf("truncate -s %d $1; losetup -c $0", device.MinBytes))
	s := process.Up(t, t.TempDir(), "--disk", d.name, "--volume", "v=1G", "--ssd-size", "0", "--memory", "0")
	dev, want, off := dialVolume(t, s.NBD, "v", 1), bytes.Repeat([]byte{7}, 1<<20), int64(0)
	var err error
	for ; err == nil; off += 1 << 20 {
		err = dev.WriteAt(t.Context(), want, off)
	}
	if off < 128<<20 || !strings.Contains(err.Error(), "ENOSPC") {
		t.Fatalf("after %d MiB: %v", off>>20, err)
	}
	s.Kill()
	s = s.Again()
	dev, got := dialVolume(t, s.NBD, "v", 1), make([]byte, len(want))
	if err := errors.Join(dev.ReadAt(t.Context(), got, 0), dev.ReadAt(t.Context(), got, off-2<<20)); err != nil ||
		!bytes.Equal(got, want) {
		t.Fatalf("other bytes came back: %v", err)
	}
	d.sh("truncate -s +1G $1; losetup -c $0")
	for end := off + 64<<20; off < end; off += 1 << 20 {
		process.Until(t, "room on the grown device", func() bool { return dev.WriteAt(t.Context(), want, off) == nil })
	}
}

// A server that has run alone erases its empty disk when it joins.
func TestServerJoinsWithADevice(t *testing.T) {
	t.Parallel()
	d, lab := newRawDisk(t, 512), newServerLab(t)
	first, second := lab.machine().up(), lab.machine().up("--disk", d.name)
	alone := d.inspect()
	second.firn("join", first.firn("invite"))
	process.Until(t, "the disk to be marked as joined", func() bool {
		return strings.Contains(second.try("disk", "inspect", "--json", d.name).Stdout, `"joined"`)
	})
	second.server.Kill()
	if r := d.inspect(); r.Cluster == alone.Cluster || r.Node == alone.Node {
		t.Errorf("alone it held %s, and now %s", alone.Holds, r.Holds)
	}
	if r := second.try("up", "--data", t.TempDir(), "--disk", d.name); !strings.Contains(r.Stderr, "in a cluster") {
		t.Errorf("a single server on its disk: %+v", r)
	}
}

func TestPartitionOutlivesTheDataFolder(t *testing.T) {
	t.Parallel()
	d, data := newRawDisk(t, 512), t.TempDir()
	// An odd number of sectors, and a file for the partition that needs neither udev nor devtmpfs.
	d.sh("addpart $0 1 2048 2000001")
	t.Cleanup(func() {
		process.Until(t, "the partition to go", func() bool { return process.Try(t, "delpart", d.loop, "1").Exit == 0 })
	})
	d.sh("mknod $1.1 b $(tr : ' ' < /sys/class/block/${0##*/}p1/dev)")
	partition := &rawDisk{t: t, loop: d.image + ".1"}
	s := process.Up(t, data, "--disk", partition.loop, "--volume", "v=64M")
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 7 0 1M", s.URI("v"))
	failsWith(t, "in use", "disk", "wipe", "--yes", d.name)
	if err := errors.Join(s.Stop(), os.RemoveAll(data)); err != nil {
		t.Fatal(err)
	}
	failsWith(t, "another cluster", s.Args()...)
	env := []string{"FIRN_ADOPT=" + partition.inspect().Cluster, "timeout", "120", process.Firn}
	if r := process.Try(t, "env", append(env, s.Args()...)...); r.Exit == 124 || !strings.Contains(r.Stderr, "--adopt") {
		t.Errorf("consent from the environment: %+v", r)
	}
	s = s.As(process.Firn, "--adopt", partition.inspect().Cluster)
	process.Run(t, "qemu-io", "-f", "raw", "-c", "read -P 7 0 1M", s.URI("v"))
}

func TestOldCopyOfADeviceIsRefused(t *testing.T) {
	t.Parallel()
	d, old := newRawDisk(t, 512), newRawDisk(t, 512)
	s := process.Up(t, t.TempDir(), "--disk", d.name)
	s.Kill()
	d.sh("dd if=$0 bs=1M count=40 conv=fsync of=" + old.loop)
	d.pointAt(d.image + ".gone")
	failsWith(t, "is missing", s.Args()...)
	d.pointAt(d.loop)
	s.Again().Kill()
	d.pointAt(old.loop)
	failsWith(t, "an old copy", s.Args()...)
}

func TestDeviceIsFoundUnderAnotherKernelName(t *testing.T) {
	t.Parallel()
	was, now, data := newRawDisk(t, 512), newRawDisk(t, 512), t.TempDir()
	for _, d := range []*rawDisk{was, now} { // a size of their own keeps the search off the devices of other tests
		d.sh(fmt.Sprintf("truncate -s +%d $1; losetup -c $0", 4096*(1+os.Getpid()%(1<<16))))
	}
	s := process.Up(t, data, "--disk", was.loop, "--volume", "v=64M")
	if err := s.Stop(); err != nil {
		t.Fatal(err)
	}
	was.sh("cp --sparse=always $1 " + now.image + "; blockdev --flushbufs " + now.loop)
	was.wipe()
	grant := func() string {
		return process.Run(t, process.Firn, "disk", "grant", "root", "--notes", data+"/devices")
	}
	if out := grant(); strings.TrimSpace(out) != now.loop+" belongs to root" {
		t.Errorf("granted without --disk: %q", out)
	}
	s = s.Again()
	now.sh("blockdev --setro $0")
	defer now.sh("blockdev --setrw $0")
	writer := process.Launch(t, "qemu-io", "-f", "raw", "-c", "write 0 64k", s.URI("v")) // it is never answered
	s.Await(s.Stderr, "the device is now "+now.loop)
	writer.Kill()
	s.Kill()
	now.sh("blockdev --setrw $0")
	if now.wipe(); grant() != "" {
		t.Error("a note was enough to grant a blank device")
	}
}
