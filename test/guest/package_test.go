//go:build system || long

package guest

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// debian returns a folder with a minimal Debian, as it is after its installation. The user's cache
// keeps an archive of it.
func debian(t testing.TB) string {
	t.Helper()
	return debianWith(t, "debian.tar")
}

// debianWith is like debian, with more packages. name is that of its archive.
func debianWith(t testing.TB, name string, more ...string) string {
	t.Helper()
	include := strings.Join(append([]string{"systemd-sysv", "udev", "kmod", "e2fsprogs"}, more...), ",")
	archive, err := cached(name, func(_, to string) error {
		out, err := process.Online("mmdebstrap", "--variant=minbase", "--include="+include,
			"bookworm", to+".new.tar").CombinedOutput()
		if err != nil {
			return fmt.Errorf("mmdebstrap: %w\n%s", err, out)
		}
		return os.Rename(to+".new.tar", to)
	})
	if err != nil {
		t.Fatal(err)
	}
	root := t.TempDir()
	process.Run(t, "tar", "--numeric-owner", "-xf", archive, "-C", root)
	return root
}

// packages puts two packages of firn into the folder root: firn.deb, and newer.deb with a higher
// version.
func packages(t testing.TB, root string) {
	t.Helper()
	out, unpacked := t.TempDir(), t.TempDir()
	build := func(args ...string) {
		process.Run(t, "env", append([]string{"DPKG_DEB_COMPRESSOR_TYPE=none"}, args...)...)
	}
	build("../../deploy/debian/build", process.Firn, out)
	built, err := filepath.Glob(filepath.Join(out, "firn_*.deb"))
	if err != nil || len(built) != 1 {
		t.Fatalf("packages: %v %v", built, err)
	}
	process.Run(t, "mv", built[0], filepath.Join(root, "firn.deb"))
	process.Run(t, "dpkg-deb", "--raw-extract", filepath.Join(root, "firn.deb"), unpacked)
	process.Run(t, "sed", "-i", "s/^Version: .*/&+newer/", filepath.Join(unpacked, "DEBIAN/control"))
	build("dpkg-deb", "--root-owner-group", "--build", unpacked, filepath.Join(root, "newer.deb"))
}

// host is a Debian in a folder, with a network of its own. It has no running systemd.
type host struct {
	t          testing.TB
	root, name string
}

func newHost(t testing.TB) *host {
	t.Helper()
	h := &host{t, debian(t), fmt.Sprintf("firn-%d-debian", os.Getpid())}
	process.Run(t, "ip", "netns", "add", h.name)
	t.Cleanup(func() { process.Try(t, "ip", "netns", "delete", h.name) })
	process.Run(t, "ip", "-n", h.name, "link", "set", "lo", "up")
	return h
}

func (h *host) line(script string) []string {
	return []string{"netns", "exec", h.name, "unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc",
		"--root=" + h.root, "env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin", "DEBIAN_FRONTEND=noninteractive", "sh",
		"-ec", script}
}

func (h *host) run(script string) string {
	h.t.Helper()
	return process.Run(h.t, "ip", h.line(script)...)
}

// serve starts the service firn as its unit says: the same command, as the same user, without
// privileges.
func (h *host) serve() *process.Process {
	h.t.Helper()
	unit, err := os.ReadFile(filepath.Join(h.root, "lib/systemd/system/firn.service"))
	if err != nil {
		h.t.Fatal(err)
	}
	command := regexp.MustCompile(`(?m)^ExecStart=(.*)$`).FindSubmatch(unit)
	if command == nil {
		h.t.Fatalf("no command in\n%s", unit)
	}
	env := regexp.MustCompile(`(?m)^EnvironmentFile=-(.*)$`).FindSubmatch(unit)
	if env == nil {
		h.t.Fatalf("no environment in\n%s", unit)
	}
	return h.launch(fmt.Sprintf("set -a; [ ! -e %[1]s ] || . %[1]s; ", env[1]) +
		"install -d -o firn -g firn -m 750 /var/lib/firn; exec setpriv --reuid=firn --regid=firn --clear-groups --no-new-privs --bounding-set=-all " + string(command[1]))
}

// launch starts a server and waits until it is ready.
func (h *host) launch(script string) *process.Process {
	h.t.Helper()
	p := process.Launch(h.t, "ip", h.line(script)...)
	p.Await(p.Stdout, "\nready")
	return p
}

// TestPackage installs the package on a minimal Debian, and gives it the folder of a `firn up` that
// was tried before. Then it upgrades, removes and purges the package, and installs it again. The
// volume must outlive all of it.
func TestPackage(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	packages(t, h.root)
	h.run("apt-get install -y /firn.deb")
	if enabled := h.run("systemctl is-enabled firn firn-node firn-gateway || true"); enabled != "enabled\ndisabled\ndisabled\n" {
		t.Errorf("firn, firn-node and firn-gateway are\n%s", enabled)
	}
	h.run("systemd-analyze verify --man=no /lib/systemd/system/firn*.service; ls /usr/share/man/man1/firn-up.1.gz")
	h.run("ls /etc/needrestart/conf.d/firn.conf /lib/systemd/system/firn-in-use@.target")
	h.run("systemd-analyze security --offline=true --threshold=20 firn.service firn-node.service firn-gateway.service")
	h.run("for s in /usr/share/bash-completion/completions/firn /var/lib/dpkg/info/firn.p*; do bash -n $s; done")

	server := h.serve()
	for _, line := range strings.Split(strings.TrimSpace(process.Run(t, "ip", "netns", "exec", h.name, "ss", "-Hltn")),
		"\n") {
		if f := strings.Fields(line); len(f) < 4 || !strings.HasPrefix(f[3], "127.0.0.1:") {
			t.Errorf("it listens beyond this machine: %s", line)
		}
	}
	const asNobody = "setpriv --reuid=nobody firn volume ls"
	h.run(asNobody + " && exit 1; [ $? = 12 ]; usermod -aG firn nobody; " + asNobody + "; gpasswd -d nobody firn")
	server.Kill()
	tried := h.launch("cd /root; exec firn up --volume db=64M")
	tried.Kill()
	h.run("cd /root; sudo() { \"$@\"; }; systemctl() { :; }\n" +
		howtoBlock(t, "../../docs/guide/install.md", "sudo systemctl stop firn"))
	server = h.serve()
	h.run("firn volume show db; echo 'memory: 64M' >> /etc/firn/up.yaml")
	server.Kill()
	h.run("mv /etc/default/firn-server /root") // as with an older package
	h.run("apt-get install -y /newer.deb; grep 'memory: 64M' /etc/firn/up.yaml")
	server = h.serve()
	h.run("firn volume show db; " + asNobody + "; mv /root/firn-server /etc/default")
	server.Kill()
	h.run("mkdir /etc/firn/cluster; touch /etc/firn/cluster/cert.pem; apt-get install -y --reinstall /newer.deb")
	h.run("[ $(stat -c %U /etc/firn/cluster/cert.pem) = firn ]")
	h.run("apt-get remove -y firn; [ -e /etc/firn/up.yaml ]; [ ! -e /usr/bin/firn ]")
	if said := h.run("apt-get purge -y firn; [ ! -e /etc/firn ]"); !strings.Contains(said, "rm -r /var/lib/firn") {
		t.Errorf("purging does not say what it leaves:\n%s", said)
	}
	h.run("apt-get install -y /firn.deb")
	h.serve()
	h.run("firn volume show db; ! " + asNobody)
}

// startDebian moves from the initial RAM file system to the Debian on the first disk.
const startDebian = `#!/bin/sh
mount /dev/vda /mnt
cp /agent /mnt/agent
cp /bin/busybox /mnt/bin/usleep
mkdir -p /mnt/lib/modules
cp -r /lib/modules/* /mnt/lib/modules/
chroot /mnt depmod
for d in proc sys dev run; do mount --move /$d /mnt/$d; done
exec switch_root /mnt /sbin/init
`

// debianMachine prepares the disk of a Debian with systemd, which has the packages but has not installed them.
func debianMachine(t *testing.T, qemuArgs ...string) (boot func() *Guest) {
	t.Helper()
	root := debian(t)
	packages(t, root)
	for name, text := range map[string]string{
		"etc/systemd/system/agent.service": agentUnit + "[Install]\nWantedBy=multi-user.target\n", "fstab": fstab(t),
	} {
		if err := os.WriteFile(filepath.Join(root, name), []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	process.Run(t, "systemctl", "--root="+root, "enable", "agent.service")
	disk := filepath.Join(t.TempDir(), "disk")
	process.Run(t, "mkfs.ext4", "-q", "-d", root, disk, "4G")
	return func() *Guest {
		return Boot(t, Config{MemoryMiB: 1536, Disks: []string{disk}, Modules: []string{"nbd"}, Init: "/debian",
			Texts: map[string]string{"/debian": startDebian}, Args: qemuArgs})
	}
}

// TestPackageOnAServer does the same on a machine with systemd, which serves a volume to itself and
// mounts it at boot.
func TestPackageOnAServer(t *testing.T) {
	boot := debianMachine(t)
	g := boot()
	g.Run("DEBIAN_FRONTEND=noninteractive apt-get install -y /firn.deb")
	g.until("the server", "firn health")
	g.Run("firn volume create db 256M; systemctl enable --now firn-attach@db; mkfs.ext4 -q /dev/firn/db")
	g.Run("cat /fstab >> /etc/fstab; systemctl daemon-reload; systemctl start srv-db.mount")
	sum := g.Run("dd if=/dev/urandom of=/srv/db/f bs=1M count=4 2>/dev/null; md5sum < /srv/db/f")
	g.powerOff()

	g = boot()
	g.awaitUnit("srv-db.mount")
	if got := g.Run("md5sum < /srv/db/f"); got != sum {
		t.Errorf("written before the reboot: %s, after it: %s", sum, got)
	}
	if out, _ := g.Try("dmesg | grep -iE 'nbd.*(recovery|error)'"); out != "" {
		t.Errorf("it was not unmounted in order:\n%s", out)
	}
	const serverID = "systemctl show --property=MainPID firn"
	before := g.Run(serverID)
	writer := g.Start("set -e; for i in $(seq 60); do dd if=/dev/urandom of=/srv/db/$i bs=64k count=4 conv=fsync 2>/dev/null; echo $i is written; done")
	writer.Await("10 is written")
	g.Run("DEBIAN_FRONTEND=noninteractive apt-get install -y /newer.deb")
	writer.OK()
	if after := g.Run(serverID); after == before {
		t.Errorf("the upgrade did not restart the server: %s", after)
	}
	if out, exit := g.Try("apt-get remove -y firn"); exit == 0 || !strings.Contains(out, "firn detach") {
		t.Errorf("removed while a volume is attached: exit %d\n%s", exit, out)
	}
	if got := g.Run("md5sum < /srv/db/f"); got != sum {
		t.Errorf("after the upgrade: %s, before it: %s", got, sum)
	}
	g.Run("systemctl stop srv-db.mount; systemctl disable --now firn-attach@db; DEBIAN_FRONTEND=noninteractive apt-get purge -y firn; [ $(systemctl is-active firn) = inactive ]")
	g.Run("DEBIAN_FRONTEND=noninteractive apt-get install -y /firn.deb")
	g.until("the server", "firn health")
	g.Run("firn volume show db; systemctl start firn-attach@db; mount /dev/firn/db /mnt")
	if got := g.Run("md5sum < /mnt/f"); got != sum {
		t.Errorf("after the purge: %s, before it: %s", got, sum)
	}
	g.Run("umount /mnt")
	g.powerOff()
}
