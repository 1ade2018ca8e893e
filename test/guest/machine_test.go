//go:build system || long

package guest

import (
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestMachine runs a virtual machine as docs/guide/howto describes. QEMU gives it one volume over NBD and
// one over iSCSI, and waits while the gateway is killed and restarted. The machine does not notice.
// It writes data, loses power, and must find all of the data when libvirt starts it again.
func TestMachine(t *testing.T) {
	const page = "../../docs/guide/howto/libvirt.md"
	listen := process.Addr(t)
	server := process.Up(t, t.TempDir(), "--volume", "vm1=256M", "--volume", "vm2=256M", "--iscsi", listen)
	told := func(begins string) string {
		t.Helper()
		return strings.NewReplacer("gw1:3260", listen, "gw1", "127.0.0.1", "10809", portOf(server.NBD), "3260",
			portOf(listen), "firn:vm1", "firn:vm2").
			Replace(howtoBlock(t, page, begins))
	}
	_, nbd, _ := strings.Cut(strings.ReplaceAll(told("# vm1 over NBD"), "\\\n", ""), "-nographic")
	_, iscsi, _ := strings.Cut(told("# vm1 over iSCSI"), "\n")
	g := Boot(t, Config{Programs: []string{"mkfs.ext4"}, Args: strings.Fields(nbd + iscsi)})
	g.Run("for d in a b; do mkdir /tmp/vd$d; mkfs.ext4 -q /dev/vd$d; mount /dev/vd$d /tmp/vd$d; done")
	writer := g.Start("set -e; for i in $(seq 30); do for d in a b; do dd if=/dev/urandom of=/tmp/vd$d/$i bs=64k count=4 conv=fsync 2>/dev/null; done; echo $i is written; done")
	writer.Await("10 is written")
	server.Kill()
	server = server.Again()
	writer.OK()
	sums := g.Run("cat /tmp/vda/[0-9]* | md5sum; cat /tmp/vdb/[0-9]* | md5sum")
	g.cleanLog()
	g.Kill()

	const disk = "<disk type='network' device='disk'>\n  <driver name='qemu' type='raw' cache='none' discard='unmap'/>\n  <source protocol="
	devices := told(disk+"'nbd'") + told(disk+"'iscsi'") + "<controller type='scsi' model='virtio-scsi'/>"
	g = Boot(t, Config{Programs: []string{"fstrim"}, Modules: []string{"virtio_scsi", "sd_mod"}, Devices: devices})
	g.Run("modprobe sd_mod; modprobe virtio_scsi")
	g.until("the disk over iSCSI", "[ -b /dev/sda ]")
	g.Run("for d in vda sda; do mkdir /tmp/$d; mount /dev/$d /tmp/$d; fstrim /tmp/$d; done")
	if got := g.Run("cat /tmp/vda/[0-9]* | md5sum; cat /tmp/sda/[0-9]* | md5sum"); got != sums {
		t.Errorf("written before the power cut:\n%s\nafter it:\n%s", sums, got)
	}
	g.Run("umount /tmp/vda /tmp/sda")
	g.cleanLog()
}

func portOf(addr string) string { return addr[strings.LastIndex(addr, ":")+1:] }
