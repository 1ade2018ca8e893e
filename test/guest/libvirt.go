package guest

import (
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
)

// domain is the template for a guest's libvirt definition. It combines the test's devices with those of
// the harness.
const domain = `<domain type='qemu'>
  <name>guest</name>
  <uuid>%s</uuid>
  <memory unit='MiB'>%s</memory>
  <vcpu>%s</vcpu>
  <os>
    <type arch='x86_64' machine='pc'>hvm</type>
    <kernel>%s</kernel>
    <initrd>%s</initrd>
    <cmdline>%s</cmdline>
  </os>
  <features><acpi/></features>
  <cpu mode='maximum'><feature policy='disable' name='la57'/></cpu>
  <on_reboot>destroy</on_reboot>
  <devices>
    <interface type='user'><model type='virtio'/><rom enabled='no'/></interface>
    <serial type='unix'><source mode='connect' path='%s'/></serial>
    <channel type='unix'><source mode='connect' path='%s'/><target type='virtio' name='agent'/></channel>
    %s
  </devices>
</domain>
`

// libvirt returns a command that starts the guest through libvirt. There is no libvirt daemon: the
// command itself runs libvirt until the guest ends.
func (g *Guest) libvirt(k *kernel, cfg Config, ramdisk, agent string) *exec.Cmd {
	g.t.Helper()
	dir := filepath.Dir(ramdisk)
	console := filepath.Join(dir, "console")
	listener, err := net.Listen("unix", console)
	if err != nil {
		g.t.Fatal(err)
	}
	copied := make(chan struct{})
	go func() {
		defer close(copied)
		if port, err := listener.Accept(); err == nil {
			defer port.Close()
			io.Copy(g.console, port)
		}
	}()
	g.t.Cleanup(func() {
		listener.Close()
		<-copied
	})
	xml := fmt.Sprintf(domain, machineUUID, orElse(cfg.MemoryMiB, 768), orElse(cfg.CPUs, 2), k.image(), ramdisk,
		commandLine(cfg), console, agent, cfg.Devices)
	root := filepath.Join(dir, "libvirt")
	write(g.t, filepath.Join(dir, "guest.xml"), xml)
	write(g.t, filepath.Join(root, "etc", "qemu.conf"), "stdio_handler = \"file\"\n")
	// As root, libvirt would need a user account that only its daemon's package creates, so run it
	// unprivileged in a user namespace. libvirt starts QEMU as a daemon; the PID namespace makes QEMU end
	// with the command. The shell reaps the QEMU that libvirt probes, for whose zombie libvirt would wait 40 s.
	return exec.Command("unshare", "--user", "--map-user=1000", "--map-group=1000", "--pid", "--fork", "--kill-child",
		"--mount-proc", "sh", "-c", `virt-qemu-run "$@"; exit`, "sh", "--root", root, filepath.Join(dir, "guest.xml"))
}

func write(t testing.TB, path, text string) {
	t.Helper()
	err := os.MkdirAll(filepath.Dir(path), 0o755)
	if err == nil {
		err = os.WriteFile(path, []byte(text), 0o644)
	}
	if err != nil {
		t.Fatal(err)
	}
}
