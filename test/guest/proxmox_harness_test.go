//go:build suites

package guest

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

var pveSources = flag.String("pve", "", "folder with Proxmox's sources: see docs/reference/proxmox.md")

var pveVersions = []string{"8", "9"}

const pvePackages = `iproute2 qemu-system-x86 socat perl libanyevent-perl libclone-perl
	libcrypt-openssl-random-perl libcrypt-openssl-rsa-perl libdevel-cycle-perl
	libfile-chdir-perl libfilesys-df-perl libio-stringy-perl libjson-perl libjson-xs-perl
	liblinux-inotify2-perl libmime-base32-perl libnet-dbus-perl libnet-ip-perl
	libnetaddr-ip-perl libposix-strptime-perl libstring-shellquote-perl libtimedate-perl
	libuuid-perl libwww-perl libxml-libxml-perl libyaml-libyaml-perl`

// installPVE copies the modules of one version from its sources, $1, to $2.
const installPVE = `mkdir -p "$2"
for part in storage common cluster apiclient; do cp -r "$1/pve-$part/src/PVE" "$2"; done
awk -f "$2/PVE/Cluster/IPCConst.pm.awk" "$1/pve-cluster/src/pmxcfs/cfs-ipc-ops.h" > "$2/PVE/Cluster/IPCConst.pm"
install "$1/pve-storage/src/bin/pvesm" "$2"
cp -r testdata/proxmox/stubs/PVE "$2"`

// installTools adds the tests' own programs to the root in $1.
const installTools = `cd testdata/proxmox
install pve pvecall machine "$1/usr/bin"
as --32 -o "$1/writer.o" writer.s
ld -m elf_i386 -Ttext 0x7c00 -e 0x7c00 --oformat binary -o "$1/writer" "$1/writer.o"`

// becomePVE makes a machine a fresh host of a version.
func becomePVE(version string) string {
	return `ln -sfn /pve/` + version + ` /usr/local/lib/site_perl
ln -sf /usr/local/lib/site_perl/pvesm /usr/sbin
rm -rf /etc/pve
node=/etc/pve/nodes/$(uname -n | cut -d . -f 1)
mkdir -p /etc/pve/priv $node/qemu-server $node/lxc /var/log/pve/tasks
ln -s $node /etc/pve/local
echo authority ` + version + ` > /etc/pve/pve-root-ca.pem`
}

// pveLab is a Debian with the package and Proxmox's storage code, and three servers in its network.
// The first server is that of the package.
type pveLab struct {
	*host
	net neighbours
	// image is a disk with that Debian, before it became a server.
	image string
	// servers are found by the address of their NBD.
	servers map[string]*process.Process
}

const pveAPIs = "10.77.0.2:7441,10.77.0.2:7541,10.77.0.2:7641"

func newPVELab(t *testing.T) *pveLab {
	for _, version := range pveVersions {
		if _, err := os.Stat(filepath.Join(*pveSources, version, "pve-storage")); err != nil {
			t.Fatalf("%v: PVE=DIR must name Proxmox's sources, laid out as in docs/reference/proxmox.md", err)
		}
	}
	root := debianWith(t, "debian-proxmox.tar", strings.Fields(pvePackages)...)
	l := &pveLab{net: newNeighbours(t), image: filepath.Join(t.TempDir(), "image")}
	l.host = &host{t, root, l.net.name}
	packages(t, root)
	for _, version := range pveVersions {
		process.Run(t, "sh", "-ec", installPVE, "-", filepath.Join(*pveSources, version), root+"/pve/"+version)
	}
	process.Run(t, "sh", "-ec", installTools, "-", root)
	for name, text := range pveUnits {
		if err := os.WriteFile(root+"/etc/systemd/system/"+name, []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	l.run("dpkg -i /firn.deb; rm /*.deb /etc/hostname; systemctl disable firn; systemctl add-wants multi-user.target agent")
	process.Run(t, "mkfs.ext4", "-q", "-d", root, l.image, "8G")

	l.run("touch /dev/log") // or Proxmox complains that there is no syslog
	l.run("printf 'capacity: 4G\\nssd-size: 0\\n' > /etc/firn/up.yaml")
	l.servers = map[string]*process.Process{"10.77.0.2:7442": l.serve()}
	for _, ports := range []string{"75", "76"} {
		l.servers["10.77.0.2:"+ports+"42"] = l.launch(fmt.Sprintf("exec firn up --data /srv/%s --capacity 4G --ssd-size 0 "+
			"--address 10.77.0.2:%[1]s40 --api 127.0.0.1:%[1]s00 --nbd 127.0.0.1:%[1]s01 --http= --join %s",
			ports, l.run("firn invite --address 10.77.0.2")))
	}
	l.awaitServers(t)
	l.run("firn access mode enforce --yes")
	return l
}

func (l *pveLab) awaitServers(t *testing.T) {
	process.Until(t, "three voters", func() bool {
		_, exit := l.shell(t).try("[ $(firn server ls | grep -w up | grep -cwE 'leader|voter') = 3 ]")
		return exit == 0
	})
}

// pveShell runs scripts on a host, and checks what they print.
type pveShell struct {
	t   *testing.T
	try func(script string) (out string, exit int)
}

func (l *pveLab) shell(t *testing.T) pveShell {
	return pveShell{t, func(script string) (string, int) {
		r := process.Try(t, "ip", l.line("exec 2>&1; "+script)...)
		return r.Stdout, r.Exit
	}}
}

func (s pveShell) expect(success bool, script string, parts []string) string {
	s.t.Helper()
	out, exit := s.try(script)
	if (exit == 0) != success {
		s.t.Fatalf("%s: exit %d\n%s", script, exit, out)
	}
	if strings.Contains(out, ".pm line ") || strings.Contains(out, "older storage API") {
		s.t.Errorf("%s: Perl warns:\n%s", script, out)
	}
	for _, part := range parts {
		if !strings.Contains(out, part) {
			s.t.Errorf("%s: %q is not in\n%s", script, part, out)
		}
	}
	return strings.TrimSpace(out)
}

// ok runs a script that must succeed, and print all parts.
func (s pveShell) ok(script string, parts ...string) string {
	s.t.Helper()
	return s.expect(true, script, parts)
}

// refused runs a script that must fail, and print all parts.
func (s pveShell) refused(script string, parts ...string) {
	s.t.Helper()
	if out := s.expect(false, script, parts); out != "" {
		s.t.Log(out)
	}
}

// prints runs a script that must succeed, and print just want.
func (s pveShell) prints(script, want string) {
	s.t.Helper()
	if got := s.ok(script); got != want {
		s.t.Errorf("%s: got %q, want %q", script, got, want)
	}
}

var pveUnits = map[string]string{
	"agent.service":     agentUnit,
	"pvedaemon.service": "[Service]\nExecStart=/usr/bin/pvecall --serve\n",
	// As in Proxmox, the guests end when this unit stops.
	"pve-guests.service": "[Service]\nRemainAfterExit=yes\nTimeoutSec=infinity\nExecStart=/bin/true\nExecStop=/bin/sh /last-words\n",
}

// pveNode is a host with a kernel of its own. It has joined as a client.
type pveNode struct {
	pveShell
	guest           *Guest
	name, addr, tap string
}

func (n pveNode) in(t *testing.T) pveNode {
	g := n.guest.With(t)
	n.guest, n.pveShell = g, pveShell{t, func(script string) (string, int) { return g.Try("set -e; " + script) }}
	return n
}

func (l *pveLab) boot(t *testing.T, version string) pveNode {
	n := pveNode{name: "pve" + version, addr: "10.77.0." + version, tap: l.name + "-" + version}
	disk := filepath.Join(t.TempDir(), "disk")
	process.Run(t, "cp", "--sparse=always", l.image, disk)
	n.guest = Boot(t, Config{MemoryMiB: 1536, CPUs: 1, Disks: []string{disk}, Modules: []string{"nbd"}, Init: "/debian",
		Texts:  map[string]string{"/debian": startDebian},
		Append: "net.ifnames=0 systemd.hostname=" + n.name + " systemd.machine_id=" + strings.Repeat(version, 32),
		Args: []string{"-netdev", "tap,id=cluster,script=no,downscript=no,ifname=" + n.tap,
			"-device", "virtio-net-pci,netdev=cluster,romfile=,mac=52:54:00:77:00:0" + version}})
	process.Run(t, "ip", "link", "set", n.tap, "netns", l.name)
	l.net.ip("link set " + n.tap + " up master hub")
	n = n.in(t)
	n.ok("ip link set eth0 down; ip address add " + n.addr + "/24 dev eth1; ip link set eth1 up")
	n.ok(becomePVE(version) + "; systemctl start pvedaemon")
	n.ok("firn join " + l.run("firn invite --client --role owner --pattern 'lab.*' --name "+n.name))
	return n
}

func (n pveNode) awaitDaemon() {
	n.guest.until("pvedaemon", "[ -S /run/pvecall ]")
}
