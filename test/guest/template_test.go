//go:build system || long

package guest

import (
	"crypto/md5"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// cloneInit is the first process of the initial RAM file system. It continues the boot from the disk.
const cloneInit = `#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc proc /proc; mount -t devtmpfs dev /dev
for m in virtio_pci virtio_blk ext4; do modprobe $m; done
until [ -b /dev/vda ]; do usleep 100000; done
mount -t ext4 -o discard /dev/vda /mnt && mount -o move /dev /mnt/dev && exec switch_root /mnt /init
`

// templateInit is the first process on the template. It waits for the machine's name on the console.
const templateInit = `#!/bin/busybox sh
set -e
/bin/busybox --install -s /bin
mount -t proc proc /proc
echo "machine is up"
read name
echo $name > /hostname
rm /junk
dd if=/dev/urandom of=/data bs=64k count=32 2> /dev/null
echo "machine wrote $(md5sum < /data)"
sync; mount -o remount,ro /
echo "machine is done"
poweroff -f
`

// TestMachinesFromATemplate boots 20 machines, each from its own clone of one template. When all are up,
// they write at the same time. Each must leave a clean file system with its own data.
func TestMachinesFromATemplate(t *testing.T) {
	const machines, booting = 20, 4 // emulated machines that boot together only slow each other down
	dir := t.TempDir()
	k, err := findKernel(cloudKernel)
	if err != nil {
		t.Fatal(err)
	}
	ramdisk, disk := filepath.Join(dir, "initramfs"), filepath.Join(dir, "disk.raw")
	if err := makeTemplate(k, ramdisk, filepath.Join(dir, "root")); err != nil {
		t.Fatal(err)
	}
	process.Run(t, "mkfs.ext4", "-q", "-d", filepath.Join(dir, "root"), disk, "128M")
	server := process.Up(t, filepath.Join(dir, "data"))
	server.Command("volume", "import", disk, "template", "--template")

	var all []*cloneMachine
	for i := range machines {
		if i >= booting {
			all[i-booting].await(t, "machine is up")
		}
		name := fmt.Sprint("vm", i)
		server.Command("volume", "clone", "template", name)
		all = append(all, bootClone(t, k, ramdisk, name, server.URI(name)))
	}
	for _, m := range all {
		m.await(t, "machine is up")
	}
	for _, m := range all {
		if _, err := fmt.Fprintln(m.keyboard, m.name); err != nil {
			t.Fatal(err)
		}
	}
	for _, m := range all {
		m.await(t, "machine is done")
	}
	image := filepath.Join(dir, "image")
	for _, m := range all {
		process.Run(t, "nbdcopy", server.URI(m.name), image)
		process.Run(t, "e2fsck", "-fn", image)
		if got := process.Run(t, "debugfs", "-R", "cat /hostname", image); got != m.name+"\n" {
			t.Errorf("the disk of %s is that of %q", m.name, got)
		}
		sum := md5.Sum([]byte(process.Run(t, "debugfs", "-R", "cat /data", image)))
		if !strings.Contains(m.console.String(), fmt.Sprintf("machine wrote %x", sum)) {
			t.Errorf("%s holds data with the sum %x:\n%s", m.name, sum, m.console.Tail(10))
		}
	}
	process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", disk, server.URI("template"))
}

// makeTemplate writes the initial RAM file system, and the files of the template into the folder root.
func makeTemplate(k *kernel, ramdisk, root string) error {
	a := newArchive()
	for _, name := range []string{"proc", "dev", "mnt"} {
		a.dir(name)
	}
	if err := a.program("busybox"); err != nil {
		return err
	}
	a.text("init", templateInit)
	a.text("junk", strings.Repeat("junk", 3<<20)) // its removal trims whole chunks of the template
	for name, e := range a.entries {
		err := os.MkdirAll(filepath.Join(root, filepath.Dir(name)), 0o755)
		if err == nil && e.from != "" {
			e.data, err = os.ReadFile(e.from)
		}
		switch {
		case err != nil:
		case e.mode == modeDir:
			err = os.MkdirAll(filepath.Join(root, name), 0o755)
		default:
			err = os.WriteFile(filepath.Join(root, name), e.data, 0o755)
		}
		if err != nil {
			return err
		}
	}
	delete(a.entries, "junk")
	a.text("init", cloneInit)
	if err := k.addModules(a, []string{"virtio_pci", "virtio_blk", "ext4"}); err != nil {
		return err
	}
	return a.write(ramdisk)
}

// cloneMachine is a small guest without an agent or a network.
type cloneMachine struct {
	name     string
	console  *process.Output
	keyboard io.Writer
}

func bootClone(t *testing.T, k *kernel, ramdisk, name, disk string) *cloneMachine {
	t.Helper()
	m := &cloneMachine{name: name, console: &process.Output{}}
	line := commandLine(Config{})
	cmd := exec.Command("qemu-system-x86_64", "-machine", "pc", "-accel", "tcg,tb-size=64", "-m", "128",
		"-kernel", k.image(), "-initrd", ramdisk, "-append", line,
		"-nodefaults", "-no-user-config", "-no-reboot", "-display", "none", "-serial", "stdio",
		"-drive", "if=virtio,format=raw,discard=unmap,file="+disk)
	cmd.Stdout, cmd.Stderr = m.console, m.console
	var err error
	if m.keyboard, err = cmd.StdinPipe(); err != nil {
		t.Fatal(err)
	}
	qemu, err := process.Start(cmd)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if qemu.Kill(); t.Failed() {
			t.Logf("%s:\n%s", name, m.console.Tail(10))
		}
	})
	return m
}

func (m *cloneMachine) await(t *testing.T, text string) {
	t.Helper()
	process.Until(t, m.name+": "+text, func() bool {
		out := m.console.String()
		if strings.Contains(out, "Kernel panic") {
			t.Fatalf("%s has crashed:\n%s", m.name, m.console.Tail(40))
		}
		return strings.Contains(out, text)
	})
}
