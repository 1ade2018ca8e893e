//go:build system || long

package guest

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"firn.io/firn/test/process"
)

// TestLateDisk boots a storage node whose disk is mounted with nofail, and appears only long after
// the boot. The service must wait for it: until then, the folder below the mount point stays empty.
func TestLateDisk(t *testing.T) {
	dir := t.TempDir()
	_, etcd := process.Etcd(t, filepath.Join(dir, "etcd"))
	h := newHost(t)
	packages(t, h.root)
	h.run("apt-get install -y /firn.deb; systemctl disable firn; systemctl enable firn-node" +
		"; install -d -o firn -g firn -m 750 /var/lib/firn; mkdir /var/lib/firn/disk1")
	settings := fmt.Sprintf("id: 1\ndisk: [/var/lib/firn/disk1]\netcd: http://%s\n", inGuest(etcd))
	for name, text := range map[string]string{
		"etc/firn/node.yaml":               settings,
		"etc/fstab":                        "LABEL=disk1 /var/lib/firn/disk1 ext4 nofail,x-systemd.device-timeout=1h 0 2\n",
		"etc/systemd/system/agent.service": agentUnit + "[Install]\nWantedBy=multi-user.target\n",
	} {
		if err := os.WriteFile(filepath.Join(h.root, name), []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	process.Run(t, "systemctl", "--root="+h.root, "enable", "agent.service")
	system, late := filepath.Join(dir, "system"), filepath.Join(dir, "late")
	process.Run(t, "mkfs.ext4", "-q", "-d", h.root, system, "4G")
	process.Run(t, "truncate", "-s", "2G", late)
	g := Boot(t, Config{MemoryMiB: 1536, Disks: []string{system, late}, Init: "/debian",
		Texts: map[string]string{"/debian": startDebian}})

	// Nothing else is left for the node to wait for.
	g.awaitUnit("network-online.target")
	g.until("the start of the node to wait", "systemctl list-jobs --no-legend | grep -q 'firn-node.service.*waiting'")
	g.Run("[ $(systemctl is-active firn-node) = inactive ]; [ -z \"$(ls -A /var/lib/firn/disk1)\" ]")

	// With a file system, the disk gets the label for which fstab waits.
	g.Run("mkfs.ext4 -q -L disk1 -E root_owner=$(id -u firn):$(id -g firn) /dev/vdb")
	g.awaitUnit("firn-node.service")
	g.until("the node to use the disk", "[ -e /var/lib/firn/disk1/disk.json ]")
	g.Run("mountpoint /var/lib/firn/disk1; systemctl stop firn-node; umount /var/lib/firn/disk1")
	g.Run("[ $(stat --format %U /var/lib/firn/disk1) = root ]") // the node could not write there
	if below := g.Run("ls -A /var/lib/firn/disk1"); below != "" {
		t.Errorf("on the system's own file system are\n%s", below)
	}
	g.powerOff()
}
