//go:build system || long

package guest

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"firn.io/firn/test/faultproxy"
	"firn.io/firn/test/process"
)

// mapOf returns the guest's multipath device once it has the given number of paths.
func (g *Guest) mapOf(paths int) string {
	g.t.Helper()
	g.until("a multipath device", fmt.Sprintf(`[ "$(multipathd show paths format "%%m %%d" | grep -c "^mpath")" = %d ]`,
		paths))
	return "/dev/mapper/" + strings.Fields(g.Run(`multipathd show maps format "%n" | tail -n 1`))[0]
}

// awaitPaths waits until the given numbers of paths are active/optimized and standby.
func (g *Guest) awaitPaths(active, standby int) {
	g.t.Helper()
	count := func(prio, n int) string {
		return fmt.Sprintf(`[ "$(multipathd show paths format "%%p %%t %%T" | grep -c "^%d  *active")" = %d ]`, prio, n)
	}
	g.until(fmt.Sprintf("%d active and %d standby paths", active, standby),
		"{ "+count(50, active)+" && "+count(1, standby)+"; }")
}

// TestISCSI uses a volume from a kernel's initiator, with digests, through two gateways. It covers
// a file system, trim, growth, reservations and COMPARE AND WRITE. Then, under load, it kills the
// owner, and later cuts the initiator off from a live owner.
func TestISCSI(t *testing.T) {
	p := iscsiGateways(t)
	p.gateways[0].Command("volume", "create", "vol", "1G")
	g := iscsiGuest(t, Config{})
	g.logIn(inGuest(p.proxies[0].Addr()), "vol", 2)
	g.Run("iscsiadm -m session -P 2 | grep -c CRC32C | grep -qx 4; multipathd")
	dev := g.mapOf(2)
	g.awaitPaths(1, 1)
	t.Logf("paths:\n%s", g.Run("multipath -ll"))

	commandsOf(g)
	g.Run("mkfs.ext4 -q " + dev + "; mount " + dev + " /mnt")
	j := g.fio("plain", "/mnt/plain", mib(scale(4, 48)), "")
	j.done()
	trimAndGrow(g, p, dev)

	// The owner is killed.
	owner := p.owner(t)
	other := 1 - owner
	k := g.fio("killed", "/mnt/killed", mib(scale(4, 48)), "")
	k.awaitIO()
	// The killed owner's port must refuse connections. If a connection ends during the login, the
	// kernel may never bind another one (ENOTCONN, Linux 6.1).
	p.proxies[owner].Set(faultproxy.Refuse, 0)
	p.gateways[owner].Kill()
	process.Measured(t, "iSCSI owner killed under load of a kernel: longest write %.2f s (aim: at most 10 s)",
		k.done().Seconds())
	p.gateways[owner] = p.gateways[owner].Again()
	p.proxies[owner].Set(faultproxy.Pass, 0)
	g.awaitPaths(1, 1)

	// The initiator is cut off from the owner, which is still alive. What it had sent arrives
	// later.
	c := g.fio("cut", "/mnt/cut", mib(scale(4, 48)), "")
	c.awaitIO()
	p.proxies[other].Set(faultproxy.Blackhole, 0)
	process.Measured(t, "kernel cut from a live iSCSI owner: longest write %.2f s", c.done().Seconds())
	p.proxies[other].Set(faultproxy.Pass, 0)
	g.awaitPaths(1, 1)
	g.Run("umount /mnt; e2fsck -fn " + dev + " > /tmp/check 2>&1 || { cat /tmp/check; exit 1; }; mount " + dev +
		" /mnt")
	for _, j := range []*job{j, k, c} {
		j.again()
	}
	g.Run("umount /mnt; multipath -F; iscsiadm -m node -u")
	if out, _ := g.Try(`dmesg | grep -iE "EXT4-fs error|Buffer I/O|hung task|blocked for more|digest error"`); out != "" {
		t.Errorf("the kernel complains:\n%s", out)
	}
}

// commandsOf uses SCSI commands that no file system sends.
func commandsOf(g *Guest) {
	g.t.Helper()
	g.Run(`set -- $(ls -d /sys/bus/scsi/devices/[0-9]*/block/sd*); sd=/dev/${1##*/}; sd2=/dev/${2##*/}
sg_rtpg -d $sd > /tmp/rtpg; grep -q "active/optimized" /tmp/rtpg; grep -q standby /tmp/rtpg
for d in $sd $sd2; do sg_vpd -p di $d > /dev/null; done
sg_persist --out --register --param-sark=0xf1 $sd > /dev/null; sg_persist --out --reserve --param-rk=0xf1 --prout-type=5 $sd > /dev/null
sg_persist --in --read-keys $sd2 | grep -qi 0xf1
sg_persist --in --read-reservation $sd2 | grep -qi "registrants only"
sg_persist --out --release --param-rk=0xf1 --prout-type=5 $sd > /dev/null; sg_persist --out --clear --param-rk=0xf1 $sd > /dev/null
active=$sd; sg_turs $sd > /dev/null 2>&1 || active=$sd2
dd if=$active of=/tmp/old bs=512 count=1 skip=100 iflag=direct 2> /dev/null; { cat /tmp/old; dd if=/dev/urandom bs=512 count=1 2> /dev/null; } > /tmp/caw
sg_compare_and_write --in=/tmp/caw --lba=100 --num=1 --xferlen=1024 $active
if sg_compare_and_write --in=/tmp/caw --lba=100 --num=1 --xferlen=1024 $active 2> /dev/null; then echo "COMPARE AND WRITE matched what it had changed"; exit 1; fi
sg_xcopy if=$active of=$active bs=512 skip=100 seek=300 count=3 > /tmp/xcopy 2>&1 || { cat /tmp/xcopy; exit 1; }
for at in 100 300; do dd if=$active of=/tmp/at$at bs=512 count=3 skip=$at iflag=direct 2> /dev/null; done; cmp /tmp/at100 /tmp/at300`)
}

// trimAndGrow trims the mounted file system and grows it while it is in use.
func trimAndGrow(g *Guest, p *portals, dev string) {
	g.t.Helper()
	g.Run("dd if=/dev/urandom of=/mnt/gone bs=1M count=8 2> /dev/null; sync; rm /mnt/gone; fstrim -v /mnt | grep -v ' 0 B'")
	p.gateways[p.owner(g.t)].Command("volume", "resize", "vol", "2G")
	name := strings.TrimPrefix(dev, "/dev/mapper/")
	g.until("the new size", "{ iscsiadm -m session -R > /dev/null; multipathd resize map "+name+
		" > /dev/null; [ $(blockdev --getsize64 "+dev+") = "+fmt.Sprint(2<<30)+" ]; }")
	g.Run("resize2fs " + dev +
		" > /tmp/resize 2>&1 || { cat /tmp/resize; exit 1; }; [ $(df -m /mnt | tail -n 1 | awk '{print $2}') -gt 1800 ]")
}

// owner returns the index of the gateway that has the volume.
func (p *portals) owner(t testing.TB) int {
	t.Helper()
	for i, g := range p.gateways {
		var v struct {
			AttachedTo string `json:"attached_to"`
		}
		if err := json.Unmarshal([]byte(g.Command("volume", "show", "vol", "--json")), &v); err != nil {
			t.Fatal(err)
		}
		if v.AttachedTo == fmt.Sprint("gw", i+1) {
			return i
		}
	}
	t.Fatal("no gateway has the volume")
	return 0
}

// TestISCSITargetRestarted restarts the only gateway while a mounted XFS is being written. The
// session must recover, and no data may be lost.
func TestISCSITargetRestarted(t *testing.T) {
	listen := process.Addr(t)
	portal := inGuest(listen)
	server := process.Up(t, t.TempDir(), "--volume", "vol=2G", "--iscsi", listen, "--advertise-iscsi", portal)
	g := iscsiGuest(t, Config{})
	g.logIn(portal, "vol", 1)
	g.Run("mkfs.xfs -q /dev/sda; mount /dev/sda /mnt")
	j := g.fio("restarted", "/mnt/restarted", mib(256), "")
	for range 3 {
		j.awaitIO()
		server.Kill()
		server = server.Again()
	}
	process.Measured(t, "iSCSI target restarted under load: longest write %.2f s", j.done().Seconds())
	g.Run("fstrim -v /mnt; umount /mnt; xfs_repair -n /dev/sda > /tmp/check 2>&1 || { cat /tmp/check; exit 1; }; mount /dev/sda /mnt")
	j.again()
	g.Run("umount /mnt; iscsiadm -m node -u")
}
