//go:build system || long

package guest

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// chapNode returns a script that sets the account in the guest's record of a target, and the secret
// by which the target must prove itself.
func chapNode(target, user, secret, targetSecret string) string {
	set := "iscsiadm -m node -T " + target + " -o update -n node.session.auth."
	return strings.Join([]string{
		set + "authmethod -v CHAP", set + "username -v " + user, set + "password -v " + secret,
		set + "username_in -v firn", set + "password_in -v " + targetSecret,
	}, "; ")
}

// TestKernelLogsIn uses a target that was created by command from a kernel's initiator. It covers
// mutual CHAP, a separate account for discovery, every algorithm, and digests. While the initiator
// is logged in, a LUN is added and a secret changes. Logins with a wrong secret of either side must
// fail.
func TestKernelLogsIn(t *testing.T) {
	const target, alice, changed, mutual, scan = "iqn.2026-11.io.firn:vms", "secret-of-alice", "another-of-alice",
		"secret-of-target", "secret-of-scanner"
	listen := process.Addr(t)
	portal := inGuest(listen)
	server := process.Up(t, t.TempDir(), "--volume", "vol=512M", "--volume", "logs=512M", "--iscsi", listen,
		"--advertise-iscsi", portal, "--iscsi-auto=false")
	secret := func(s string) string {
		name := filepath.Join(t.TempDir(), "secret")
		if err := os.WriteFile(name, []byte(s+"\n"), 0o600); err != nil {
			t.Fatal(err)
		}
		return name
	}
	server.Command("iscsi", "target", "create", "vms", "--initiator", guestInitiator)
	server.Command("iscsi", "lun", "add", "vms", "vol")
	server.Command("iscsi", "account", "create", "alice", "--secret-file", secret(alice))
	server.Command("iscsi", "account", "create", "scanner", "--secret-file", secret(scan))
	server.Command("iscsi", "account", "create", "firn", "--mutual", "--secret-file", secret(mutual))
	server.Command("iscsi", "account", "assign", "alice", "vms")
	server.Command("iscsi", "account", "assign", "firn", "vms")
	server.Command("iscsi", "account", "assign", "scanner", "discovery")

	g := iscsiGuest(t, Config{})
	discover := "iscsiadm -m discovery -t st -p " + portal
	g.Run("if " + discover + "; then echo discovered without an account; exit 1; fi")
	g.Run(`sed -i '/discovery\.sendtargets\.auth/d' /etc/iscsi/iscsid.conf
for v in "authmethod = CHAP" "username = scanner" "password = ` + scan +
		`"; do echo "discovery.sendtargets.auth.$v" >> /etc/iscsi/iscsid.conf; done`)
	if out := g.Run(discover); !strings.Contains(out, target) {
		t.Fatalf("discovery tells %q", out)
	}
	login, logout := "iscsiadm -m node -T "+target+" -l", "iscsiadm -m node -T "+target+" -u"
	refused := func(what string) {
		t.Helper()
		g.Run("if " + login + "; then echo entered " + what + "; exit 1; fi")
	}
	refused("without an account")
	g.Run(chapNode(target, "alice", scan, mutual))
	refused("with a wrong secret")
	g.Run(chapNode(target, "alice", alice, scan))
	refused("a target with a wrong secret")
	g.Run(chapNode(target, "alice", alice, mutual))
	for _, algorithm := range []string{"MD5", "SHA1", "SHA256", "SHA3-256"} {
		g.Run("iscsiadm -m node -T " + target + " -o update -n node.session.auth.chap_algs -v " + algorithm + "; " +
			login + "; udevadm settle; " + logout) // wait until udev has read the disk
	}

	g.Run(login + "; udevadm settle; iscsiadm -m session -P 2 | grep -c CRC32C | grep -qx 2")
	first := g.Run(`set -- $(ls -d /sys/bus/scsi/devices/[0-9]*/block/sd*); echo /dev/${1##*/}`)
	server.Command("iscsi", "lun", "add", "vms", "logs")
	second := strings.Fields(
		g.Run(`iscsiadm -m session -R > /dev/null; udevadm settle; for d in /sys/bus/scsi/devices/[0-9]*/block/sd*; do [ /dev/${d##*/} = ` + first + ` ] || echo /dev/${d##*/}; done`))
	if len(second) != 1 {
		t.Fatalf("beside %s the guest has %v", first, second)
	}
	server.Command("iscsi", "account", "set-secret", "alice", "--secret-file", secret(changed))
	g.Run("mkfs.xfs -q " + first + "; mkdir -p /mnt/a /mnt/b; mount " + first + " /mnt/a; mkfs.ext4 -q " + second[0] +
		"; mount " + second[0] + " /mnt/b")
	for _, j := range []*job{g.fio("xfs", "/mnt/a/f", mib(scale(4, 48)), ""),
		g.fio("ext4", "/mnt/b/f", mib(scale(4, 48)), "")} {
		j.done()
		j.again()
	}
	g.Run("fstrim -v /mnt/a; fstrim -v /mnt/b; umount /mnt/a; umount /mnt/b; xfs_repair -n " + first +
		" > /tmp/check 2>&1 || { cat /tmp/check; exit 1; }; e2fsck -fn " + second[0] +
		" > /tmp/check 2>&1 || { cat /tmp/check; exit 1; }; " + logout)
	refused("with a secret that was changed")
	g.Run(chapNode(target, "alice", changed, mutual) + "; " + login + "; udevadm settle; " + logout)
	if out, _ := g.Try(`dmesg | grep -iE "EXT4-fs error|XFS.*(error|corrupt)|Buffer I/O|digest error"`); out != "" {
		t.Errorf("the kernel complains:\n%s", out)
	}
}
