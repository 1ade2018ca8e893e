//go:build system || long

package guest

import (
	"bytes"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

const (
	// volumeKey unlocks the volumes. secretText is written to encrypted volumes only, and openText to a
	// plain one.
	volumeKey  = "5f0c2d9e7b6a41c38e1f94d07a2b6c55"
	secretText = "this-line-is-confidential"
	openText   = "this-line-is-public"
)

// refused runs a script that must fail, and say why.
func (g *Guest) refused(script, why string) {
	g.t.Helper()
	if out, exit := g.Try(script); exit == 0 || !strings.Contains(out, why) {
		g.t.Errorf("%s: exit %d, %s; want %q", script, exit, out, why)
	}
}

// prints runs a script that must print want.
func (g *Guest) prints(script, want string) {
	g.t.Helper()
	if out := g.Run(script); out != want {
		g.t.Errorf("%s: %q, want %q", script, out, want)
	}
}

// leftovers lists attachments, mappings and their paths.
const leftovers = "firn attach ls --json; ls /dev/firn; ls /dev/mapper | grep -v control || true; ls /sys/block | grep dm- || true"

// TestEncryption takes encrypted volumes through their lives, with `firn attach` and with the driver for
// Kubernetes. Then it searches the cluster's files for what was written.
func TestEncryption(t *testing.T) {
	udev, err := findPackage("udev")
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	server := process.Up(t, dir, "--volume", "db=64M", "--volume", "used=64M")
	const rules = "/lib/udev/rules.d/"
	n := csiGuest(t, server, Config{
		CPUs:     1,
		Programs: []string{"cryptsetup"},
		Modules:  []string{"dm-crypt", "xts", "ecb"},
		Texts:    map[string]string{"/etc/key": volumeKey, rules + "60-firn.rules": deployed(t, "60-firn.rules")},
		Files: map[string]string{"/bin/udevadm": filepath.Join(udev, "bin/udevadm"), "/sbin/dmsetup": "/sbin/dmsetup",
			rules + "55-dm.rules": rules + "55-dm.rules", rules + "95-dm-notify.rules": rules + "95-dm-notify.rules"},
		Links: map[string]string{"/lib/systemd/systemd-udevd": "/bin/udevadm"},
	})
	n.Run("modprobe dm-crypt; modprobe xts; modprobe ecb")
	t.Run("driver", func(t *testing.T) {
		sub := *n
		sub.Guest = n.With(t)
		sub.encrypted()
	})
	t.Run("attach", func(t *testing.T) { encryptedAttach(t, n.With(t), server) })
	t.Run("udev", func(t *testing.T) { encryptedWithUdev(n.With(t), server.Again()) })

	found := map[string]bool{}
	err = filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || !d.Type().IsRegular() {
			return err
		}
		data, err := os.ReadFile(path)
		for _, text := range []string{volumeKey, secretText, openText} {
			found[text] = found[text] || bytes.Contains(data, []byte(text))
		}
		return err
	})
	if err != nil || found[volumeKey] || found[secretText] || !found[openText] {
		t.Errorf("the cluster's files must hold only the text of the plain volume: %v, %v", found, err)
	}
}

// keyIsHidden fails the test if an argument, an environment, a log or a state file has the key.
func (g *Guest) keyIsHidden() {
	g.t.Helper()
	g.prints("grep -l -s -F -f /etc/key /proc/[0-9]*/cmdline /proc/[0-9]*/environ /run/firn/attach/* /tmp/csi.log || true",
		"")
}

// encryptedAttach ends with the server killed.
func encryptedAttach(t *testing.T, g *Guest, server *process.Role) {
	attach := "firn attach --gateway " + inGuest(server.NBD)
	encrypt := attach + " --encrypt --key-file /etc/key "

	// Data at the very end of a volume keep it from being formatted.
	g.Run(attach + " used; echo " + openText + " | dd of=/dev/firn/used bs=4k seek=16383 conv=sync,fsync 2> /dev/null")
	g.refused(encrypt+"used", "already attached here without --encrypt")
	g.Run("firn detach used")
	g.refused(encrypt+"used", "holds data and has no LUKS header")

	// The header turns into one without encryption after it was checked.
	g.Run(`mkdir /tmp/late; cat > /tmp/late/cryptsetup << 'END'
#!/bin/sh
[ "$1" = open ] || exec /bin/cryptsetup "$@"
for name; do device=$last last=$name; done
exec /sbin/dmsetup create --noudevsync "$name" --table "0 2048 linear $device 8192"
END
		chmod +x /tmp/late/cryptsetup`)
	server.Command("volume", "create", "changed", "16M")
	g.refused("PATH=/tmp/late:$PATH "+encrypt+"changed", "a data segment without a cipher")
	g.until("the end of its mapping", "! ls /sys/block | grep dm-")

	// The process dies between the header and the end of the format.
	g.Run(`mkdir /tmp/dying; printf '#!/bin/sh\n/bin/cryptsetup "$@"; kill -9 $PPID\n' > /tmp/dying/cryptsetup
		chmod +x /tmp/dying/cryptsetup`)
	g.refused("PATH=/tmp/dying:$PATH "+encrypt+"db --exclusive", "the background process of the device ended")
	device := g.Run(encrypt + "db --exclusive")
	g.prints("readlink -f /dev/firn/db; cmp -n 1048576 /dev/firn/db /dev/zero", device)
	g.Run("mkfs.ext4 -q /dev/firn/db; mount /dev/firn/db /mnt; yes " + secretText + " | head -n 9999 > /mnt/f; sync")
	g.keyIsHidden()
	g.refused("firn detach db", "mounted at /mnt")

	// The next process needs no key, not even for growth.
	g.Run(fmt.Sprint("kill -9 ", g.theAttached().PID, "; echo meanwhile > /mnt/g; sync"))
	g.prints(attach+" db", device)
	server.Command("volume", "resize", "db", "128M")
	g.until("the device's growth", fmt.Sprintf("[ $(blockdev --getsize64 /dev/firn/db) = %d ]", 124<<20))
	g.prints("resize2fs /dev/firn/db > /dev/null 2>&1; fstrim /mnt; sync; df -Pk /mnt | awk 'END {print ($2 > 100000)}'", "1")
	server.Command("snapshot", "create", "db@monday")
	server.Command("volume", "clone", "db@monday", "copy")
	g.Run("umount /mnt; firn detach /dev/firn/db")

	g.refused("echo "+volumeKey+" | "+attach+" db --encrypt --key-file -", "the key does not unlock volume db")
	g.prints(leftovers, "[]")
	const read = "; uniq /mnt/f; cat /mnt/g"
	g.prints(encrypt+"db@monday > /dev/null; mount -o ro,noload /dev/firn/db@monday /mnt; uniq /mnt/f; umount /mnt; firn detach db@monday > /dev/null",
		secretText)
	g.prints(attach+" copy --encrypt --key-command '[ $FIRN_VOLUME = copy ] && cat /etc/key' > /dev/null; mount /dev/firn/copy /mnt"+read,
		secretText+"\nmeanwhile")
	g.cleanLog()

	// Without a gateway, a volume can be detached, and one in use by force.
	g.Run(encrypt + "db")
	server.Kill()
	g.Run("firn detach db; firn detach /dev/firn/copy --force; umount /mnt")
	g.until("the end of all mappings", "! ls /sys/block | grep dm-")
	g.prints(leftovers, "[]")
}

// encryptedWithUdev attaches a volume as the systemd unit does. udev must give the volume's name to the
// device with the plaintext, and not to the one below.
func encryptedWithUdev(g *Guest, server *process.Role) {
	g.Run("/lib/systemd/systemd-udevd --daemon > /dev/null 2>&1")
	keeper := g.Start("FIRN_ENCRYPT=true FIRN_KEY_FILE=/etc/key firn attach db --foreground --wait 1m --gateway " +
		inGuest(server.NBD))
	keeper.Await("/dev/mapper/firn-")
	g.Run("udevadm trigger -s block -y 'nbd0' -y 'nbd1'; udevadm settle")
	g.prints("udevadm info -e | grep -B 12 '^S: firn/' | grep -E '^(N: |S: firn/)' | tr -d 0-9", "N: dm-\nS: firn/db")
	g.prints("mount /dev/firn/db /mnt; uniq /mnt/f; umount /mnt", secretText)
	g.Run("firn detach db; udevadm settle")
	keeper.OK()
	g.prints("ls /sys/block | grep dm- || true; [ ! -e /dev/firn/db ]", "")
	server.Kill()
}

// encrypted uses an encrypted volume through the driver.
func (n *csiNode) encrypted() {
	create := func(name, more string) (id, stage string) {
		var created struct {
			Volume struct {
				VolumeID      string
				VolumeContext map[string]string
			}
		}
		n.controller("CreateVolume", fmt.Sprintf(`{"name":%q,"parameters":{"encrypted":"true"},%s,%s]}`, name, more,
			strings.Replace(mounted, `"volumeCapability":`, `"volumeCapabilities":[`, 1)), &created)
		id = created.Volume.VolumeID
		return id, fmt.Sprintf(`"volumeId":%q,"stagingTargetPath":"/run/%s","volumeContext":{"encrypted":%q},%s`, id,
			name, created.Volume.VolumeContext["encrypted"], mounted)
	}
	unstage := func(id, name string) {
		n.node("Node/NodeUnstageVolume", fmt.Sprintf(`{"volumeId":%q,"stagingTargetPath":"/run/%s"}`, id, name))
	}
	const secret = `,"secrets":{"key":"` + volumeKey + `"}}`
	id, stage := create("pvc-1", `"capacityRange":{"requiredBytes":"67108864"}`)
	n.node("Node/NodeStageVolume", "{"+stage+secret)
	n.node("Node/NodePublishVolume", "{"+stage+`,"targetPath":"/run/pod/1"}`)
	n.Run("yes " + secretText + " | head -n 9999 > /run/pod/1/f; sync")

	// The driver's container ends, with all processes in it. The next driver has no key.
	n.kill("$(pidof firn)")
	n.Run("echo meanwhile > /run/pod/1/g; sync")
	n.startNode("")
	n.smallKeeper()
	size := fmt.Sprintf(`"volumeId":%q,"capacityRange":{"requiredBytes":"134217728"}`, id)
	n.controller("ControllerExpandVolume", "{"+size+"}", &struct{}{})
	n.node("Node/NodeExpandVolume", `{"volumePath":"/run/pod/1",`+size+"}")
	n.prints("sync; df -Pk /run/pod/1 | awk 'END {print ($2 > 100000)}'", "1")

	var taken struct{ Snapshot struct{ SnapshotID string } }
	n.controller("CreateSnapshot", fmt.Sprintf(`{"name":"snapshot-1","sourceVolumeId":%q}`, id), &taken)
	clone, stageClone := create("pvc-2", fmt.Sprintf(`"capacityRange":{"requiredBytes":"268435456"},
		"volumeContentSource":{"snapshot":{"snapshotId":%q}}`, taken.Snapshot.SnapshotID))
	n.refused("csicall /run/csi.sock Node/NodeStageVolume '{"+strings.Replace(stageClone, "true", "false", 1)+"}'",
		"is encrypted: use a StorageClass")
	n.node("Node/NodeStageVolume", "{"+stageClone+secret)
	n.prints("uniq /run/pvc-2/f; cat /run/pvc-2/g; df -Pk /run/pvc-2 | awk 'END {print ($2 > 200000)}'",
		secretText+"\nmeanwhile\n1")
	n.keyIsHidden()
	reader := fmt.Sprintf(`"volumeId":%q,"targetPath":"/run/pod/2"`, clone)
	n.node("Node/NodePublishVolume", "{"+reader+`,"stagingTargetPath":"/run/pvc-2","readonly":true,`+rawUse+"}")
	n.prints("blkid -p -o value -s TYPE /run/pod/2", "ext4")
	n.refused("dd if=/dev/zero of=/run/pod/2 bs=4k count=1 conv=fsync,notrunc", "")
	n.node("Node/NodeUnpublishVolume", "{"+reader+"}")
	n.until("the end of the loop device", "[ $("+loops+") = 0 ]")
	unstage(clone, "pvc-2")

	// The node is cut off, and gets the volume back later.
	n.controller("ControllerUnpublishVolume", fmt.Sprintf(`{"volumeId":%q,"nodeId":"node-a"}`, id), &struct{}{})
	n.until("the end of the device", "! firn attach ls | grep -q "+id)
	n.refused("echo late > /run/pod/1/late && sync /run/pod/1/late", "")
	n.node("Node/NodeUnpublishVolume", fmt.Sprintf(`{"volumeId":%q,"targetPath":"/run/pod/1"}`, id))
	n.until("the volume's return", "csicall /run/csi.sock Node/NodeStageVolume '{"+stage+secret+"'")
	n.prints("ls /run/pvc-1", "f\ng\nlost+found")
	unstage(id, "pvc-1")
	n.prints("dmesg -c > /dev/null; "+leftovers, "[]")
}
