//go:build system || long

package guest

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// clusterNetwork gives the guest's second network card its address, also after a reboot.
// The guest's usleep is BusyBox, which is also its only ip.
const clusterNetwork = `ln -s usleep /bin/ip
ln -s /dev/null /etc/systemd/network/99-default.link
cat > /network <<'END'
card=$(grep -l ` + clusterCard + ` /sys/class/net/*/address | cut -d / -f 5)
ip address add 10.77.0.1/24 dev $card
ip link set $card up
END
cat > /etc/systemd/system/cluster.service <<'END'
[Unit]
Before=network-online.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -e /network
[Install]
WantedBy=network-online.target
END
systemctl enable --now cluster || { journalctl -u cluster; ip address; false; }`

const clusterCard = "52:54:00:77:00:01"

// neighbours is a network namespace in which servers run beside a guest. Emulated, three would starve each other.
type neighbours struct {
	t *testing.T
	// name is also that of the guest's tap device.
	name string
}

func newNeighbours(t *testing.T) neighbours {
	n := neighbours{t, fmt.Sprint("firn-", os.Getpid())}
	process.Run(t, "ip", "netns", "add", n.name)
	t.Cleanup(func() { process.Try(t, "ip", "netns", "delete", n.name) })
	n.ip("link set lo up")
	n.ip("link add name hub address 52:54:00:77:00:02 up type bridge")
	n.ip("address add 10.77.0.2/24 dev hub")
	return n
}

func (n neighbours) ip(line string) { process.Run(n.t, "ip", strings.Fields("-n "+n.name+" "+line)...) }

// plug connects a guest that has just booted.
func (n neighbours) plug(g *Guest) *Guest {
	process.Run(n.t, "ip", "link", "set", n.name, "netns", n.name)
	n.ip("link set " + n.name + " up master hub")
	return g
}

// firn returns the arguments of ip that run a command there.
func (n neighbours) firn(line string) []string {
	return append([]string{"netns", "exec", n.name, process.Firn}, strings.Fields(line)...)
}

func (n neighbours) run(line string) string {
	return strings.TrimSpace(process.Run(n.t, "ip", n.firn(line)...))
}

func (n neighbours) up(flags string) {
	p := process.Launch(n.t, "ip", append(n.firn("up --capacity 4G --ssd-size 0 "+flags), "--data", n.t.TempDir())...)
	p.Await(p.Stdout, "\nready")
}

// verifiedLoad writes files to /srv/db and reads each back from the device, until /stop exists. /sums lists them.
const verifiedLoad = `rm -f /stop; touch /sums
until [ -e /stop ]; do
	f=/srv/db/$(wc -l < /sums)
	head -c 32768 /dev/urandom > /run/data
	dd if=/run/data of=$f bs=32k conv=fsync status=none
	dd if=$f bs=32k iflag=direct status=none | cmp - /run/data
	md5sum $f | tee -a /sums
	usleep 500000
done`

// TestPackageInACluster grows the package's server to three below a mounted volume, and kills it. It then reboots,
// leaves, is a client, and joins again. No file of the package is edited.
func TestPackageInACluster(t *testing.T) {
	others := newNeighbours(t)
	boot := debianMachine(t, "-netdev", "tap,id=cluster,script=no,downscript=no,ifname="+others.name,
		"-device", "virtio-net-pci,netdev=cluster,romfile=,mac="+clusterCard)
	g := others.plug(boot())
	g.Run(clusterNetwork)
	goesOn := func(when string) {
		t.Helper()
		g.until("writes "+when, "[ $(wc -l < /sums) -gt $(("+g.Run("touch /sums; wc -l < /sums")+"+2)) ]")
		t.Log("writes go on", when)
	}
	const allUp = "[ $(firn server ls | grep -w up | grep -cwE 'leader|voter') = 3 ]"
	const backUp = "systemctl start firn-backup || { journalctl -u firn-backup; false; }"
	g.Run("DEBIAN_FRONTEND=noninteractive apt-get install -y /firn.deb")
	g.until("the server", "firn health")
	g.Run("firn volume create db 128M; systemctl enable --now firn-attach@db; mkfs.ext4 -q /dev/firn/db")
	g.Run("cat /fstab >> /etc/fstab; systemctl daemon-reload; systemctl start srv-db.mount")
	g.Run("install -d -o firn /backups/member /backups/client")
	g.Run("echo BACKUP_URL=file:///backups/member > /etc/default/firn-backup")
	load := g.Start(verifiedLoad)
	goesOn("on one server")

	const invite = "firn invite --address 10.77.0.0/24 2>/dev/null"
	others.up("--join " + g.Run(invite))
	others.up("--address 10.77.0.2:7540 --api 127.0.0.1:7500 --nbd 127.0.0.1:7501 --http= --join " + g.Run(invite))
	g.until("three servers", allUp)
	g.until("three copies", "firn volume set db replicas=3 --wait")
	goesOn("on three servers")

	g.Run("systemctl kill --signal=KILL firn; systemctl stop firn")
	goesOn("without the package's server")
	if devices := g.Run("firn attach ls"); !strings.Contains(devices, "10.77.0.2:") {
		t.Errorf("the device has not moved:\n%s", devices)
	}
	g.Run("systemctl kill --signal=KILL firn-attach@db")
	goesOn("with a new process of the device")
	g.until("etcd", "firn volume show db")
	g.Run(backUp)
	g.Run("firn backup ls file:///backups/member | grep -w ^db")
	g.Run("touch /stop")
	load.OK()
	g.powerOff()

	g = others.plug(boot())
	g.awaitUnit("srv-db.mount")
	g.until("three servers after the reboot", allUp)
	g.Run("md5sum --quiet -c /sums")
	load = g.Start(verifiedLoad)
	g.until("one copy", "firn volume set db replicas=1 --wait --yes")
	g.Run("firn leave --yes")
	goesOn("after the server has left")

	others.run("volume create more 16M --replicas 1")
	g.until("the end of the server", "[ $(systemctl show -P MainPID firn) = 0 ]")
	g.Run("firn attach more && udevadm settle && firn detach more")

	g.Run("systemctl stop firn; mv /var/lib/firn /var/lib/left; systemctl start firn")
	g.until("the empty server", "firn health")
	g.Run("firn join " + others.run("invite --client --admin"))
	g.Run("echo BACKUP_URL=file:///backups/client > /etc/default/firn-backup; " + backUp)
	g.Run("firn backup ls file:///backups/client | grep -w ^db")
	g.Run("firn attach more && udevadm settle && ! firn leave --yes && firn detach more")
	g.Run("firn leave --yes && [ ! -e /etc/firn/cluster ]")

	g.Run("firn join " + others.run("invite"))
	g.until("three servers again", allUp)
	goesOn("after the server has joined")
	g.Run("touch /stop")
	load.OK()
	g.Run("sync; echo 3 > /proc/sys/vm/drop_caches; md5sum --quiet -c /sums")
	g.powerOff()
}

// TestFilesWithTheClustersCertificates serves a file system on a member, beyond loopback, and mounts it as a client
// that may only attach. Neither has a gateway or a certificate in its flags.
func TestFilesWithTheClustersCertificates(t *testing.T) {
	disk := filepath.Join(t.TempDir(), "disk")
	process.Run(t, "mkfs.ext4", "-q", disk, "4G")
	g := storageGuest(t, Config{MemoryMiB: 1536, Disks: []string{disk}, Modules: []string{"nfsd", "nfsv4"}})
	g.Run("ip address add 10.77.0.1/32 dev lo; mkdir -p /data /mnt/home; mount /dev/vda /data")
	g.Start("firn up --data /data/firn --memory 0 --ssd-size 0").Await("ready")
	g.Run("firn join --profile /client $(firn invite --client --address 10.77.0.1 2>/dev/null)")
	g.Run("firn fs create home 320M")
	serving := g.Start("firn fs serve home --listen 10.77.0.1:7420")
	t.Cleanup(func() { t.Log(serving.Output()) })
	g.until("the file server", "firn fs show home --profile /client")
	g.Run("firn fs mount home /mnt/home --profile /client")
	g.Run("echo kept | dd of=/mnt/home/f conv=fsync && grep kept /mnt/home/f")
	if out, exit := g.Try("firn fs show home --server 10.77.0.1 --insecure"); exit == 0 {
		t.Errorf("the file server answers without a certificate:\n%s", out)
	}
}
