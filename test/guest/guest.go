// Package guest boots a stock Debian kernel in QEMU and runs commands in it. Tests use it for features
// that need a kernel: the NBD client, the iSCSI initiator, file systems on their devices, and multipath.
// The machine is emulated; KVM is neither needed nor used.
//
// The guest's root is an initial RAM file system with busybox and the host programs that the test names.
// In the guest, 10.0.2.2 is the host's loopback. The guest ends with the test, or with the test's
// process.
package guest

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"firn.io/firn/test/guest/agent/line"
	"firn.io/firn/test/process"
)

// HostAddr is the address of the host's loopback in a guest.
const HostAddr = "10.0.2.2"

// Config describes a guest.
type Config struct {
	// Programs are names of host programs. They are copied with the libraries that they need.
	Programs []string
	// Files maps paths in the guest to files of the host. Programs among them are copied with their
	// libraries.
	Files map[string]string
	// Texts maps paths in the guest to the contents of further files.
	Texts map[string]string
	// Links maps paths in the guest to the targets of symbolic links.
	Links map[string]string
	// Init is the first process after the setup. If empty, it is busybox's /bin/init.
	Init string
	// Kernel is the name of the kernel package. If empty, it is cloudKernel.
	Kernel string
	// Modules can be loaded with modprobe. The modules that they depend on are added.
	Modules []string
	// MemoryMiB defaults to 768, and CPUs to 2.
	MemoryMiB, CPUs int
	// Disks are image files. The guest has them as /dev/vda, /dev/vdb, and so on.
	Disks []string
	// NVMe are image files or NBD URIs. The guest has each as an NVMe drive: see Guest.NVMe.
	NVMe []string
	// Ports are TCP ports of the host's loopback that lead to the same ports of the guest.
	Ports []string
	// Args are further arguments for QEMU.
	Args []string
	// Devices are further devices, in libvirt's XML. If set, libvirt starts the guest, and Disks
	// and Args are ignored.
	Devices string
	// Append is added to the kernel's command line.
	Append string
}

// quiet is how long a command may run without printing anything. A command that can take longer on
// a busy machine has to report progress.
const quiet = 3 * time.Minute

// Guest is a running guest.
type Guest struct {
	t       testing.TB
	qemu    *process.Group
	console *process.Output
	port    net.Conn
	ready   chan struct{} // closed when the guest accepts commands
	work    *work
}

// work holds the commands that run in a guest.
type work struct {
	mu      sync.Mutex
	lastID  int
	running map[int]*Running
}

// With returns the same guest for use in a subtest, so that failures are reported there.
func (g *Guest) With(t testing.TB) *Guest {
	sub := *g
	sub.t = t
	return &sub
}

// Running is a command that was started in a guest.
type Running struct {
	g      *Guest
	script string
	// told receives a value when the command has printed something or ended.
	told chan struct{}

	mu     sync.Mutex
	output bytes.Buffer
	ended  bool
	exit   int
}

// machineUUID is the same for all guests, so that the next guest looks like the same machine after
// a reboot.
const machineUUID = "6669726e-6775-4573-a400-000000000001"

// alwaysModules are loaded in every guest.
var alwaysModules = []string{"virtio_pci", "virtio_net", "virtio_console", "virtio_blk"}

const initScript = `#!/bin/busybox sh
/bin/busybox --install -s /bin
export PATH=/bin:/sbin
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
mkdir -p /dev/pts /dev/shm /run /tmp /mnt
mount -t devpts pts /dev/pts
mount -t tmpfs run /run
mount -t tmpfs tmp /tmp
ulimit -c 0
for m in virtio_pci virtio_net virtio_console virtio_blk; do modprobe $m || echo "init: no module $m"; done
ip link set lo up
ip addr add 10.0.2.15/24 dev eth0 && ip link set eth0 up && ip route add default via 10.0.2.2
mkdir -p /dev/virtio-ports
n=0
while [ ! -e /dev/virtio-ports/agent ]; do
	for p in /sys/class/virtio-ports/*; do
		[ "$(cat $p/name 2>/dev/null)" = agent ] && ln -sf /dev/${p##*/} /dev/virtio-ports/agent
	done
	n=$((n+1)); [ $n = 200 ] && echo "init: no port of the host yet"
	[ -e /dev/virtio-ports/agent ] || usleep 20000
done
exec INIT
`

const inittab = `::once:/agent
::ctrlaltdel:/bin/true
`

// Boot starts a guest and returns when it accepts commands.
func Boot(t testing.TB, cfg Config) *Guest {
	t.Helper()
	dir := t.TempDir()
	start := time.Now()
	k, err := findKernel(cmp.Or(cfg.Kernel, cloudKernel))
	if err != nil {
		t.Fatal(err)
	}
	ramdisk := filepath.Join(dir, "initramfs")
	if err := makeRoot(k, cfg, dir, ramdisk); err != nil {
		t.Fatal(err)
	}
	g := &Guest{t: t, console: &process.Output{}, ready: make(chan struct{}), work: &work{running: map[int]*Running{}}}
	g.start(k, cfg, ramdisk, filepath.Join(dir, "agent"))
	timeout := time.NewTimer(process.Patience)
	defer timeout.Stop()
	select {
	case <-g.ready:
	case <-g.qemu.Ended():
		t.Fatalf("the guest ended before it was up:\n%s", g.console.Tail(60))
	case <-timeout.C:
		t.Fatalf("the guest is not up after %v:\n%s", process.Patience, g.console.Tail(60))
	}
	t.Logf("measured: a guest with kernel %s is up after %.1f s", k.version, time.Since(start).Seconds())
	return g
}

func makeRoot(k *kernel, cfg Config, dir, to string) error {
	agent := filepath.Join(dir, "agent-binary")
	build := exec.Command("go", "build", "-o", agent, "firn.io/firn/test/guest/agent")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := build.CombinedOutput(); err != nil {
		return fmt.Errorf("build the agent: %w\n%s", err, out)
	}
	a := newArchive()
	for _, name := range []string{"proc", "sys", "dev", "tmp", "run", "mnt", "root", "var/lib", "bin", "sbin"} {
		a.dir(name)
	}
	a.link("usr/bin", "../bin")
	a.link("usr/sbin", "../bin")
	a.link("var/run", "../run")
	a.text("init", strings.Replace(initScript, "INIT", cmp.Or(cfg.Init, "/bin/init"), 1))
	a.text("etc/inittab", inittab)
	a.text("etc/passwd", "root:x:0:0:root:/root:/bin/sh\n")
	a.text("etc/group", "root:x:0:\n")
	a.text("etc/hosts", "127.0.0.1 localhost\n")
	a.link("etc/mtab", "/proc/self/mounts")
	for name, text := range cfg.Texts {
		a.text(name, text)
	}
	for name, target := range cfg.Links {
		a.link(name, target)
	}
	if err := a.file("agent", agent); err != nil {
		return err
	}
	for name, at := range cfg.Files {
		if err := a.executable(name, at); err != nil {
			return err
		}
	}
	for _, name := range append([]string{"busybox"}, cfg.Programs...) {
		if err := a.program(name); err != nil {
			return err
		}
	}
	if len(cfg.NVMe) > 0 {
		cfg.Modules = append([]string{"nvme"}, cfg.Modules...)
	}
	if err := k.addModules(a, append(append([]string{}, alwaysModules...), cfg.Modules...)); err != nil {
		return err
	}
	return a.write(to)
}

func orElse(n, otherwise int) string {
	if n == 0 {
		n = otherwise
	}
	return strconv.Itoa(n)
}

// start launches QEMU and connects to the port of the agent.
func (g *Guest) start(k *kernel, cfg Config, ramdisk, socket string) {
	g.t.Helper()
	listener, err := net.Listen("unix", socket)
	if err != nil {
		g.t.Fatal(err)
	}
	defer listener.Close()
	var cmd *exec.Cmd
	if cfg.Devices != "" {
		cmd = g.libvirt(k, cfg, ramdisk, socket)
	} else {
		cmd = exec.Command("qemu-system-x86_64", arguments(k, cfg, ramdisk, socket)...)
	}
	cmd.Stdout, cmd.Stderr = g.console, g.console
	if g.qemu, err = process.Start(cmd); err != nil {
		g.t.Fatalf("start %s: %v", cmd.Args[0], err)
	}
	g.t.Cleanup(g.Kill)
	go func() {
		<-g.qemu.Ended()
		listener.Close()
	}()
	if g.port, err = listener.Accept(); err != nil {
		g.t.Fatalf("QEMU does not connect: %v\n%s", err, g.console.Tail(20))
	}
	received := make(chan struct{})
	go func() {
		defer close(received)
		g.receive()
	}()
	g.t.Cleanup(func() {
		g.port.Close()
		<-received
	})
}

// commandLine returns the kernel's command line. It disables the boot-time timer check, which would panic
// on a busy host. QEMU translates code anew for each address that it has, so without random addresses, programs
// start several times as fast.
func commandLine(cfg Config) string {
	const always = "console=ttyS0 panic=1 oops=panic mitigations=off no_timer_check quiet loglevel=4 " +
		"norandmaps cryptomgr.notests "
	return strings.TrimSpace(always + cfg.Append)
}

// processor is QEMU's -cpu option. It turns off fast string instructions. With them, Linux copies and clears
// memory by `rep movsb` and `rep stosb`, which QEMU emulates one byte at a time.
const processor = "max,la57=off,erms=off,fsrm=off"

// arguments returns QEMU's arguments.
func arguments(k *kernel, cfg Config, ramdisk, socket string) []string {
	network := "user,id=net"
	for _, port := range cfg.Ports {
		network += fmt.Sprintf(",hostfwd=tcp:127.0.0.1:%s-:%[1]s", port)
	}
	args := []string{
		"-machine", "pc", "-accel", "tcg,thread=multi", "-cpu", processor,
		"-m", orElse(cfg.MemoryMiB, 768), "-smp", orElse(cfg.CPUs, 2), "-uuid", machineUUID,
		"-kernel", k.image(), "-initrd", ramdisk,
		"-append", commandLine(cfg),
		"-nodefaults", "-no-user-config", "-no-reboot", "-display", "none", "-serial", "stdio",
		"-device", "virtio-serial-pci", "-chardev", "socket,id=agent,path=" + socket,
		"-device", "virtserialport,chardev=agent,name=agent",
		"-netdev", network, "-device", "virtio-net-pci,netdev=net,romfile=",
	}
	for i, disk := range cfg.Disks {
		args = append(args, "-drive", fmt.Sprintf("if=none,format=raw,id=disk%d,file=%s", i, disk),
			"-device", fmt.Sprintf("virtio-blk-pci,drive=disk%d", i))
	}
	return append(append(args, nvmeArguments(cfg.NVMe)...), cfg.Args...)
}

// receive passes each answer to its command until the guest ends.
func (g *Guest) receive() {
	in := bufio.NewScanner(g.port)
	in.Buffer(nil, line.MaxBytes)
	for in.Scan() {
		var a line.Answer
		if json.Unmarshal(in.Bytes(), &a) != nil {
			continue
		}
		if a.Ready {
			close(g.ready)
			continue
		}
		g.work.mu.Lock()
		r := g.work.running[a.ID]
		if a.Ended {
			delete(g.work.running, a.ID)
		}
		g.work.mu.Unlock()
		if r != nil {
			r.take(a)
		}
	}
}

func (r *Running) take(a line.Answer) {
	r.mu.Lock()
	r.output.WriteString(a.Output)
	if a.Ended {
		r.ended, r.exit = true, a.Exit
	}
	r.mu.Unlock()
	select {
	case r.told <- struct{}{}:
	default:
	}
}

// Kill ends the guest at once, like a power failure.
func (g *Guest) Kill() { g.qemu.Kill() }

// Console returns the last lines that the kernel printed.
func (g *Guest) Console(lines int) string { return g.console.Tail(lines) }

// Start starts a shell script and does not wait for it.
func (g *Guest) Start(script string) *Running {
	g.t.Helper()
	g.work.mu.Lock()
	g.work.lastID++
	id := g.work.lastID
	r := &Running{g: g, script: script, told: make(chan struct{}, 1)}
	g.work.running[id] = r
	text, err := json.Marshal(line.Command{ID: id, Script: script})
	if err == nil {
		_, err = g.port.Write(append(text, '\n'))
	}
	g.work.mu.Unlock()
	if err != nil {
		g.t.Fatalf("ask the guest to run %q: %v\n%s", script, err, g.console.Tail(40))
	}
	return r
}

// errQuiet means that a command has shown no progress for too long.
var errQuiet = errors.New("no progress")

// wait returns when done returns true. It fails if the command prints nothing for too long.
func (r *Running) wait(limit time.Duration, done func() bool) error {
	timer := time.NewTimer(limit)
	defer timer.Stop()
	for {
		r.mu.Lock()
		finished, ended := done(), r.ended
		r.mu.Unlock()
		if finished {
			return nil
		}
		if ended {
			return fmt.Errorf("it ended with %d", r.exit)
		}
		select {
		case <-r.told:
			timer.Reset(limit)
		case <-r.g.qemu.Ended():
			return errors.New("the guest ended")
		case <-timer.C:
			return fmt.Errorf("%w for %v", errQuiet, limit)
		}
	}
}

// Await waits until the command has printed text.
func (r *Running) Await(text string) {
	r.g.t.Helper()
	err := r.wait(quiet, func() bool { return bytes.Contains(r.output.Bytes(), []byte(text)) })
	if err != nil {
		r.g.t.Fatalf("guest: %s: it did not print %q: %v\n%s\nconsole:\n%s",
			r.script, text, err, r.Output(), r.g.console.Tail(40))
	}
}

// Wait waits for the end of the command and returns its output and exit status. A command that
// prints nothing for too long fails the test.
func (r *Running) Wait() (string, int) {
	r.g.t.Helper()
	if err := r.wait(quiet, func() bool { return r.ended }); err != nil {
		r.g.t.Fatalf("guest: %s: %v\n%s\nconsole:\n%s", r.script, err, r.Output(), r.g.console.Tail(40))
	}
	return r.Output(), r.exit
}

// Ended reports whether the command has ended.
func (r *Running) Ended() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.ended
}

// Output returns what the command has printed so far to stdout and stderr.
func (r *Running) Output() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.output.String()
}

// OK waits for a command that must succeed, and returns its output.
func (r *Running) OK() string {
	r.g.t.Helper()
	out, exit := r.Wait()
	if exit != 0 {
		r.g.t.Fatalf("guest: %s: exit %d\n%s\nconsole:\n%s", r.script, exit, out, r.g.console.Tail(40))
	}
	return out
}

// Try runs a script to its end and returns its output and exit status.
func (g *Guest) Try(script string) (string, int) {
	g.t.Helper()
	return g.Start(script).Wait()
}

// Run runs a script that must succeed. It returns stdout and stderr together, without the final
// newline.
func (g *Guest) Run(script string) string {
	g.t.Helper()
	return strings.TrimRight(g.Start("set -e; "+script).OK(), "\n")
}
