//go:build system || long

package guest

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"firn.io/firn/test/faultproxy"
	"firn.io/firn/test/process"
)

// connectionsTo counts the guest's connections to a server.
func (g *Guest) connectionsTo(addr string) (n int) {
	g.t.Helper()
	for _, line := range strings.Split(g.Run("netstat -tn"), "\n") {
		if strings.Contains(line, addr) && strings.Contains(line, "ESTABLISHED") {
			n++
		}
	}
	return n
}

// stockClient uses a volume from a machine without Firn's software.
func stockClient(t *testing.T, g *Guest, server *process.Role) {
	host, port, _ := strings.Cut(inGuest(server.NBD), ":")
	g.Run(fmt.Sprintf("modprobe nbd; nbd-client -C 4 -N vol %s %s /dev/nbd0", host, port))
	if n := g.connectionsTo(inGuest(server.NBD)); n != 4 {
		t.Errorf("%d connections, want 4", n)
	}
	j := g.fio("stock", "/dev/nbd0", mib(scale(4, 96)), "--iodepth=64")
	j.done()
	j.again()
	g.Run("mkfs.ext4 -q -F /dev/nbd0; mount /dev/nbd0 /mnt; dd if=/dev/urandom of=/mnt/f bs=1M count=4 conv=fsync 2>/dev/null; fstrim /mnt; umount /mnt; e2fsck -fn /dev/nbd0 >/dev/null 2>&1")
	g.Run("nbd-client -d /dev/nbd0")

	// Connect through the driver's ioctls, which `firn attach` does not use.
	g.Run(fmt.Sprintf("nbd-client -L -N vol %s %s /dev/nbd0 >/dev/null 2>&1", host, port))
	g.until("the device's size", "[ $(blockdev --getsize64 /dev/nbd0) = 1073741824 ]")
	g.Run("e2fsck -fn /dev/nbd0 >/dev/null 2>&1; nbd-client -d /dev/nbd0")
}

// partitions attaches a device with a partition table and mounts its partition. The device counts
// as in use, and the next attach finds the partition again. If the device is removed by force, the
// partition fails, and the driver keeps working.
func partitions(t *testing.T, g *Guest, server *process.Role) {
	attach := "firn attach vol --gateway " + inGuest(server.NBD)
	device := g.Run(attach)
	g.Run("printf 'o\\nn\\np\\n1\\n\\n+64M\\nw\\n' | fdisk " + device + " >/dev/null 2>&1")
	g.until("the partition", "[ -b "+device+"p1 ] || { blockdev --rereadpt "+device+" 2>/dev/null; false; }")
	g.Run("mkfs.ext4 -q -F " + device + "p1; mount " + device + "p1 /mnt; echo kept > /mnt/f; sync")
	if out, exit := g.Try("firn detach vol"); exit != 5 || !strings.Contains(out, "mounted at /mnt") {
		t.Errorf("detach while a partition is mounted: exit %d, %s", exit, out)
	}
	g.Run("umount /mnt; firn detach vol")
	if again := g.Run(attach); again != device {
		t.Errorf("attached again as %s, was %s", again, device)
	}
	if text := g.Run("mount " + device + "p1 /mnt; cat /mnt/f"); text != "kept" {
		t.Errorf("the file has %q", text)
	}
	g.Run("firn detach " + device + " --force")
	if out, exit := g.Try("dd if=/dev/zero of=/mnt/g bs=1M count=1 conv=fsync"); exit == 0 {
		t.Errorf("a device that was torn away took a write: %s", out)
	}
	g.Run("umount /mnt; dmesg -c >/dev/null; rmmod nbd")
	// The driver looks for partitions at the first open of the device, which udev usually does.
	if at := g.Run(attach + "; dd if=" + device + " of=/dev/null bs=4k count=1 2>/dev/null; e2fsck -fy " + device +
		"p1 >/dev/null 2>&1 || true; mount " + device + "p1 /mnt; cat /mnt/f"); at != device+"\nkept" {
		t.Errorf("after it was torn away, and the driver loaded anew: %q", at)
	}
	g.Run("umount /mnt; dd if=/dev/zero of=" + device + " bs=1M count=1 conv=fsync 2>/dev/null; firn detach vol")
}

// forsaken checks that a device can be removed when its server never comes back: before anything
// was read from it, when the kernel still has to look for partitions, and while it is mounted.
func forsaken(t *testing.T, g *Guest, server *process.Role) *process.Role {
	attach := "firn attach vol --gateway " + inGuest(server.NBD)
	g.Run(attach)
	server.Kill()
	g.Run("firn detach vol")
	server = server.Again()
	device := g.Run(attach + "; mkfs.ext4 -q -F /dev/firn/vol; mount /dev/firn/vol /mnt")
	server.Kill()
	writer := g.Start("dd if=/dev/zero of=/mnt/f bs=1M count=4 conv=fsync 2>/dev/null")
	g.Run("firn detach " + device + " --force")
	if _, exit := writer.Wait(); exit == 0 {
		t.Error("a write to a device that was torn away succeeded")
	}
	g.Run("umount /mnt; dmesg -c >/dev/null")
	return server.Again()
}

// dirtyPages detaches a device that a reader holds open, so that the data of a finished writer is still in memory.
func dirtyPages(t *testing.T, g *Guest, server *process.Role) {
	attach := "firn attach vol --gateway " + inGuest(server.NBD)
	const write = "dd if=/tmp/cached of=/dev/firn/vol bs=4k seek=1024 conv=notrunc 2>/dev/null"
	g.Run("dd if=/dev/urandom of=/tmp/cached bs=4k count=16 2>/dev/null")
	g.Run(attach + "; exec 9</dev/firn/vol; " + write + "; firn detach vol")
	g.Run(attach + "; dd if=/dev/firn/vol bs=4k skip=1024 count=16 2>/dev/null | cmp - /tmp/cached")

	// While the server is silent, only a device with dirty pages is refused.
	g.Run("firn attach small --gateway " + inGuest(server.NBD) + "; head -c 1 /dev/firn/small >/dev/null")
	server.Signal(syscall.SIGSTOP)
	defer server.Signal(syscall.SIGCONT)
	g.Run("exec 9</dev/firn/small; firn detach small")
	out, exit := g.Try("exec 9</dev/firn/vol; " + write + "; firn detach vol")
	server.Signal(syscall.SIGCONT)
	if exit != 5 || !strings.Contains(out, "not written within") {
		t.Errorf("detach with dirty pages and a silent server: exit %d, %s", exit, out)
	}
	g.Run("firn detach vol")
}

// hiddenWriters checks that a device is in use if it can be written through a loop device or under another name.
func hiddenWriters(t *testing.T, g *Guest, server *process.Role) {
	device := g.Run("firn attach vol --gateway " + inGuest(server.NBD))
	if out, exit := g.Try("mknod /dev/other b $(tr : ' ' < /sys/block/" + filepath.Base(device) +
		"/dev); exec 9<>/dev/other; firn detach vol"); exit != 5 || !strings.Contains(out, "open for writing by") {
		t.Errorf("detach with a writer under another name: exit %d, %s", exit, out)
	}
	g.Run("rm /dev/other; modprobe loop; losetup /dev/loop0 " + device)
	if out, exit := g.Try("firn detach vol"); exit != 5 || !strings.Contains(out, "/dev/loop0") {
		t.Errorf("detach below a loop device: exit %d, %s", exit, out)
	}
	g.Run("losetup -d /dev/loop0; losetup -r /dev/loop1 " + device + "; firn detach vol; losetup -d /dev/loop1")
}

// keptGateways checks that a device keeps its gateways unless a takeover names others.
func keptGateways(t *testing.T, g *Guest, server *process.Role) {
	one := inGuest(server.NBD)
	two := one + ",127.0.0.1:1" // a standby that is down
	attach := func(command, want string, warns bool) {
		t.Helper()
		out := g.Run(command)
		if got := strings.Join(g.theAttached().Gateways, ","); got != want ||
			strings.Contains(out, "not applied") != warns {
			t.Errorf("%s: the gateways are %s, want %s; it says: %s", command, got, want, out)
		}
	}
	kill := func() {
		t.Helper()
		g.Run(fmt.Sprint("kill -9 ", g.theAttached().PID))
		g.until("the end of the process", `firn attach ls --json | grep -q '"kept": false'`)
	}
	attach("firn attach vol --gateway "+two, two, false)
	attach("firn attach vol --gateway "+one, two, true)
	kill()
	attach("firn attach vol", two, false)
	kill()
	attach("FIRN_GATEWAY="+one+" firn attach vol", one, false)
	g.Run("firn detach vol")
}

// several attaches a device with four connections. The long variant also kills the server.
func several(t *testing.T, g *Guest, server *process.Role) *process.Role {
	g.Run("firn attach vol --connections 4 --request-time 3s --gateway " + inGuest(server.NBD))
	if n := g.connectionsTo(inGuest(server.NBD)); n < 4 || g.theAttached().Live != 4 {
		t.Errorf("%d connections, want 4: %+v", n, g.theAttached())
	}
	j := g.fio("several", "/dev/firn/vol", mib(scale(4, 96)), "--iodepth=64")
	if long {
		j.awaitIO()
		server.Kill()
		server = server.Again()
	}
	longest := j.done()
	j.again()
	a := g.theAttached()
	process.Measured(t, "four connections: longest write %.2f s, device without a connection %.2f s", longest.Seconds(),
		float64(a.Longest)/1000)
	if a.Live != 4 || long && a.Reconnects < 4 {
		t.Errorf("not all are connected: %+v", a)
	}
	g.Run("firn detach vol")
	return server
}

// patient checks the settings of the only device, which has one connection: requests must wait, and
// the kernel must check on them regularly.
func (g *Guest) patient() {
	g.t.Helper()
	if ms := g.Run("cat /sys/block/" + strings.TrimPrefix(g.theAttached().Device, "/dev/") +
		"/queue/io_timeout"); ms != "2000" {
		g.t.Errorf("the kernel looks after requests every %s ms", ms)
	}
	// Exit code 1: there are logs, but none has such a line.
	if out, exit := g.Try("grep -E 'not taken back|do not wait|repeated late' /run/firn/attach/*.log"); exit != 1 {
		g.t.Errorf("the process could not tell the kernel:\n%s", out)
	}
}

// adopt kills the process that keeps a device, first alone and then together with the server.
func adopt(t *testing.T, g *Guest, server *process.Role) *process.Role {
	attach := "firn attach vol --gateway " + inGuest(server.NBD)
	device := g.Run(attach)
	g.Run("mkfs.ext4 -q -F /dev/firn/vol; mount /dev/firn/vol /mnt")
	j := g.fio("adopt", "/mnt/f", mib(scale(10, 96)), "")
	j.awaitIO()
	// A slow server keeps its connection.
	server.Signal(syscall.SIGSTOP)
	g.Run("sleep 6")
	server.Signal(syscall.SIGCONT)
	if a := g.theAttached(); a.Reconnects != 0 || a.Live != 1 {
		t.Errorf("the server did nothing for 6 s: %+v", a)
	}
	again := func() {
		t.Helper()
		if at := g.Run(attach); at != device {
			t.Errorf("attached again as %s, was %s", at, device)
		}
	}
	kill := func() {
		t.Helper()
		before := g.theAttached()
		g.Run(fmt.Sprint("kill -9 ", before.PID))
		if a := g.theAttached(); a.Kept || a.Device != device {
			t.Errorf("the process was killed: %+v", a)
		}
	}
	kill()
	again()
	kill()
	server.Kill()
	server = server.Again()
	again()
	j.done()
	j.again()
	g.until("a connection", `firn attach ls --json | grep -q '"live": 1'`)
	if a := g.theAttached(); !a.Kept || a.Device != device {
		t.Errorf("adopted: %+v", a)
	}
	g.patient()
	g.Run("umount /mnt; e2fsck -fn /dev/firn/vol >/dev/null 2>&1; firn detach vol")
	return server
}

// renumbered checks a device that was disconnected by somebody else while no process kept it. The
// volume that has its number now must not be taken for the earlier one.
func renumbered(t *testing.T, g *Guest, server *process.Role) {
	gateway := " --gateway " + inGuest(server.NBD)
	device := g.Run("firn attach vol" + gateway)
	g.Run(fmt.Sprint("kill -9 ", g.theAttached().PID, "; nbd-client -d ", device))
	if small := g.Run("firn attach small" + gateway); small != device {
		t.Fatalf("the next device is %s, not %s", small, device)
	}
	if a, names := g.theAttached(), g.Run("ls /dev/firn"); a.Volume != "small" || names != "small" {
		t.Errorf("attached as %s: %+v", names, a)
	}
	vol := g.Run("firn attach vol" + gateway)
	if sizes := g.Run("for v in vol small; do blockdev --getsize64 /dev/firn/$v; done"); vol == device ||
		sizes != "1073741824\n67108864" && sizes != "1073741824\n268435456" {
		t.Errorf("vol is %s, small %s, and their sizes are %q", vol, device, sizes)
	}
	g.Run("firn detach vol; firn detach small")
}

// pressure writes through the page cache while nearly all memory is in use, and forces a reconnect.
// The device's dirty pages must be written back even then: if that needed more memory, only the
// write-back itself could free it.
//
// The server stays alive. If it were away for seconds, the kernel would kill fio for lack of memory.
func pressure(t *testing.T, g *Guest, server *process.Role) {
	link, err := faultproxy.New(server.NBD)
	if err != nil {
		t.Fatal(err)
	}
	defer link.Close()
	g.Run("firn attach vol --gateway " + inGuest(link.Addr()) +
		"; mkfs.ext4 -q -F /dev/firn/vol; mount /dev/firn/vol /mnt")
	pid := g.theAttached().PID
	const leftMiB = 36
	g.Run(fmt.Sprintf(`mkdir -p /eaten; mount -t tmpfs -o size=100%% eaten /eaten; sync; echo 3 > /proc/sys/vm/drop_caches
		available=$(awk '/MemAvailable/ {print int($2/1024)}' /proc/meminfo); dd if=/dev/zero of=/eaten/f bs=1M count=$((available-%d)) 2>/dev/null`, leftMiB))
	j := g.fio("pressure", "/mnt/f", mib(scale(32, 160)), "--direct=0 --bs=64k")
	j.Await(" IOPS]") // the page cache is dirty by now
	link.Cut()
	j.done()
	process.Measured(t, "written back with %s MiB available",
		g.Run("awk '/MemAvailable/ {print int($2/1024)}' /proc/meminfo"))
	if a := g.theAttached(); a.PID != pid || !a.Kept || a.Reconnects == 0 {
		t.Errorf("after the pressure: %+v, the process was %d", a, pid)
	}
	g.Run("umount /eaten; umount /mnt; e2fsck -fn /dev/firn/vol >/dev/null 2>&1; firn detach vol")
}

// securedServer starts a server that requires TLS and client certificates. The guest gets /etc/cert.pem and
// /etc/key.pem.
func securedServer(t testing.TB, g *Guest, args ...string) *process.Role {
	dir := t.TempDir()
	key, cert := filepath.Join(dir, "key.pem"), filepath.Join(dir, "cert.pem")
	// One certificate serves as authority, server certificate and client certificate.
	out, err := exec.Command("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256",
		"-nodes", "-days", "2", "-subj", "/CN=firn", "-addext", "subjectAltName=IP:"+HostAddr, "-keyout", key,
		"-out", cert).CombinedOutput()
	if err != nil {
		t.Fatalf("openssl: %v\n%s", err, out)
	}
	g.copy(key, "/etc/key.pem")
	g.copy(cert, "/etc/cert.pem")
	return process.Up(t, t.TempDir(), append(args, "--nbd-tls-cert", cert, "--nbd-tls-key", key,
		"--nbd-tls-ca", cert)...)
}

// secured attaches a device whose server requires TLS, so that the process that keeps the device carries the
// data. Both that process and the server are killed.
func secured(t *testing.T, g *Guest) {
	server := securedServer(t, g, "--volume", "tls=256M", "--log-level", "info")
	if out, exit := g.Try("firn attach tls --gateway " + inGuest(server.NBD)); exit == 0 ||
		!strings.Contains(out, "TLS") {
		t.Errorf("in the clear: exit %d, %s", exit, out)
	}
	attach := "cd /etc; firn attach tls --tls-ca cert.pem --tls-cert cert.pem --tls-key key.pem --gateway " +
		inGuest(server.NBD)
	device := g.Run(attach)
	g.Run("mkfs.ext4 -q -F /dev/firn/tls; mount /dev/firn/tls /mnt")
	j := g.fio("tls", "/mnt/f", mib(scale(8, 48)), "")
	j.awaitIO()
	server.Kill()
	server = server.Again()
	g.Run(fmt.Sprint("kill -9 ", g.theAttached().PID))
	if out, exit := g.Try("firn attach tls"); exit != 2 || !strings.Contains(out, "--tls-ca") {
		t.Errorf("a takeover without TLS: exit %d, %s", exit, out)
	}
	if at := g.Run(attach); at != device {
		t.Errorf("attached again as %s, was %s", at, device)
	}
	longest := j.done()
	j.again()
	process.Measured(t, "TLS, server killed and restarted, then the process: longest write %.2f s", longest.Seconds())
	g.Run("umount /mnt; e2fsck -fn /dev/firn/tls >/dev/null 2>&1; firn detach tls")

	// A stop of the process leaves the device. A detach reaches the server, unless a busy guest takes too long.
	g.Run(attach + " --exclusive")
	g.Run(fmt.Sprint("kill ", g.theAttached().PID))
	g.until("the end of the process", `firn attach ls --json | grep '"kept": *false'`)
	process.Until(t, "a clean detach", func() bool {
		g.Run(attach + " --exclusive; dd if=/dev/firn/tls of=/dev/null count=1 iflag=direct; firn detach tls")
		server.Command("volume", "release", "tls", "--yes")
		return strings.Contains(server.Stderr.String(), "released after a clean detach")
	})
}

// copy puts a text file of the host into the guest.
func (g *Guest) copy(from, to string) {
	g.t.Helper()
	text, err := os.ReadFile(from)
	if err != nil {
		g.t.Fatal(err)
	}
	g.Run(fmt.Sprintf("cat > %s <<'END'\n%sEND\n", to, text))
}
