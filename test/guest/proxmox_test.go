//go:build suites

package guest

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestProxmox runs the installed plugin below Proxmox's own storage code.
func TestProxmox(t *testing.T) {
	l := newPVELab(t)
	for _, version := range pveVersions {
		t.Run("storage-"+version, func(t *testing.T) {
			l.shell(t).ok(becomePVE(version) + "; pvesm add firn tank")
			prefix := l.shell(t).ok("awk '/firn-prefix/ { print $2 }' /etc/pve/storage.cfg") + "."
			t.Run("disks", func(t *testing.T) { pveDisks(l.shell(t), prefix) })
			t.Run("snapshots", func(t *testing.T) { pveSnapshots(l.shell(t), prefix) })
			t.Run("templates", func(t *testing.T) { pveTemplates(l.shell(t), prefix) })
			t.Run("import", func(t *testing.T) { pveImport(l.shell(t), prefix) })
			t.Run("settings", func(t *testing.T) { pveSettings(l.shell(t), prefix) })
			t.Run("token", func(t *testing.T) { pveToken(l.shell(t), "team"+version) })
		})
	}
	t.Run("hosts", func(t *testing.T) {
		a, b := l.boot(t, "8"), l.boot(t, "9")
		for _, n := range []pveNode{a, b} {
			n.awaitDaemon()
			n.ok("pve pvesm add firn tank --firn-prefix lab")
		}
		t.Run("migration", func(t *testing.T) { l.migration(a.in(t), b.in(t)) })
		t.Run("fencing", func(t *testing.T) { l.fencing(a.in(t), b.in(t)) })
		t.Run("devices-9", func(t *testing.T) { pveDevices(b.in(t), a.in(t), "9") })
		t.Run("token", func(t *testing.T) { l.deviceByToken(b.in(t)) })
		t.Run("devices-8", func(t *testing.T) { pveDevices(a.in(t), b.in(t), "8") })
		t.Run("server", func(t *testing.T) {
			pveNotJoined(a.in(t))
			l.hostAsServer(a.in(t), b.in(t))
		})
		t.Run("shutdown", func(t *testing.T) { l.shutdown(b.in(t)) })
	})
}

func pveDisks(s pveShell, prefix string) {
	s.prints("pvecall vdisk_list tank", `{"tank":[]}`) // version 9 is another Proxmox cluster on the same Firn
	s.ok("pvesm alloc tank 100 '' 64M", "tank:vm-100-disk-0")
	s.prints("pvecall vdisk_alloc tank 100 raw - 528", "tank:vm-100-disk-1") // the size of an EFI disk
	s.ok("firn volume show --json "+prefix+"vm-100-disk-1", `"replicas": 3`, `"size_bytes": 540672`)
	s.refused("pvesm alloc tank 100 vm-100-disk-0 4M", "storage 'tank': there is a volume")
	s.refused("pvesm alloc tank 100 vm-101-disk-0 4M", "must begin with 'vm-100-'")
	s.refused("pvesm alloc tank 100 '' 4M --format qcow2", "choose the format raw")
	s.refused("pvecall vdisk_free 'tank:vm-100-*'", "no name of a disk")
	s.prints("pvesm path tank:vm-100-disk-0", "/dev/firn/"+prefix+"vm-100-disk-0")

	s.ok("pvecall volume_resize tank:vm-100-disk-0 134217728")
	s.refused("pvecall volume_resize tank:vm-100-disk-0 1048576", "shrink")
	s.prints("pvecall volume_size_info tank:vm-100-disk-0", "134217728")
	s.refused("pvecall rename_volume tank:vm-100-disk-0 100 vm-100-disk-1", "choose another name")
	s.prints("pvecall rename_volume tank:vm-100-disk-0 101", "tank:vm-101-disk-0")
	s.prints("pvesm list tank --vmid 101 | awk 'NR > 1 { print $1, $4 }'", "tank:vm-101-disk-0 134217728")

	s.ok("pvesm free tank:vm-101-disk-0")
	s.prints("pvecall vdisk_list tank 101", `{"tank":[]}`)
	s.ok("firn trash restore "+prefix+"vm-101-disk-0; pvesm list tank", "tank:vm-101-disk-0")

	var total, used, free int64
	status := s.ok("pvesm status --storage tank | tail -n 1")
	if _, err := fmt.Sscanf(status, "tank firn active %d %d %d", &total, &used, &free); err != nil ||
		free < 1<<20 || total > 4<<20 {
		s.t.Errorf("three replicas on three disks of 4G, in KiB: %s (%v)", status, err)
	}
}

func pveSnapshots(s pveShell, prefix string) {
	disk := s.ok("pvecall vdisk_alloc tank 110 raw - 4096")
	for _, name := range []string{"daily-", strings.Repeat("n", 40)} {
		state := s.ok("pvecall vdisk_alloc tank 999999999 raw vm-999999999-state-" + name + " 4096")
		s.ok("pvecall volume_snapshot " + disk + " " + name)
		s.ok("pvecall volume_snapshot_rollback " + disk + " " + name)
		s.ok("pvecall volume_snapshot_delete " + disk + " " + name + "; pvecall vdisk_free " + state)
	}
	s.ok("pvecall volume_snapshot_delete " + disk + " daily-") // as after an interrupted removal
	s.refused("pvecall volume_snapshot_delete "+disk+" '*'", "use letters")
	s.refused("pvecall volume_rollback_is_possible "+disk+" daily-", "has no snapshot")
	s.refused("firn snapshot ls --json " + prefix + "vm-110-disk-0 | grep ready")

	s.ok("pvecall volume_snapshot " + disk + " last; firn quota set '" + prefix + "vm-110-*' 30M")
	s.refused("pvecall volume_rollback_is_possible "+disk+" last", "firn quota set")
	s.ok("firn quota set '" + prefix + "vm-110-*' 1G; pvecall volume_rollback_is_possible " + disk + " last")
	// What is gone already can still leave a guest's configuration.
	s.ok("pvecall vdisk_free " + disk)
	s.ok("pvecall volume_snapshot_delete " + disk + " last; pvecall vdisk_free " + disk)
}

func pveTemplates(s pveShell, prefix string) {
	const base = "tank:base-120-disk-0"
	disk := s.ok("pvecall vdisk_alloc tank 120 raw - 33554432")
	s.refused("pvecall vdisk_clone "+disk+" 121", "full clone")
	s.prints("pvecall vdisk_create_base "+disk, base)
	s.prints("pvecall volume_has_feature clone "+base, "1")
	s.refused("pvecall volume_resize "+base+" 68719476736", "cannot grow")
	var times []string
	for i := range 5 {
		out := s.ok("pvecall timed vdisk_clone "+base+" 121", fmt.Sprint(base, "/vm-121-disk-", i))
		times = append(times, strings.Fields(out)[0])
	}
	slices.Sort(times)
	process.Measured(s.t, "linked clones of 32 GiB on three replicas take %s s", strings.Join(times, ", "))
	s.prints("pvecall rename_volume "+base+"/vm-121-disk-0 122", base+"/vm-122-disk-0")
	s.prints("pvecall vdisk_create_base "+base+"/vm-122-disk-0", base+"/base-122-disk-0")
	s.prints("pvecall vdisk_clone "+base+"/base-122-disk-0 123", "tank:base-122-disk-0/vm-123-disk-0")
	s.refused("pvecall vdisk_free "+base, "still in use by linked clones")
	s.ok("pvecall vdisk_free tank:base-122-disk-0/vm-123-disk-0; pvecall vdisk_free " + base + "/base-122-disk-0")

	s.ok("firn volume create " + prefix + "base-124-disk-0 4M") // as after a kill just after the rename
	s.prints("pvecall vdisk_clone tank:base-124-disk-0 125", "tank:base-124-disk-0/vm-125-disk-0")
	s.ok("firn volume show --json "+prefix+"base-124-disk-0", `"read_only": true`)
}

// pveStream writes a disk of 1 MiB to /stream, in the format raw+size.
const pveStream = `{ printf '\0\0\20\0\0\0\0\0'; head -c 1M /dev/urandom; } > /stream`

func pveImport(s pveShell, prefix string) {
	s.ok(pveStream)
	s.refused("head -c 5000 /stream | pvesm import tank:vm-130-disk-0 raw+size -", "storage 'tank'")
	s.refused("firn volume ls | grep " + prefix + "vm-130")
	s.ok("pvesm import tank:vm-130-disk-0 raw+size - < /stream", "tank:vm-130-disk-0")
	s.refused("pvesm import tank:vm-130-disk-0 raw+size /stream", "exists already")
	s.ok("pvesm import tank:vm-130-disk-0 raw+size /stream --allow-rename 1", "tank:vm-130-disk-1")
	s.refused("pvesm import tank:vm-131-disk-0 zfs /stream", "raw+size")
	s.ok("pvesm import tank:base-132-disk-0 raw+size /stream; pvecall vdisk_clone tank:base-132-disk-0 133")
}

func pveSettings(s pveShell, prefix string) {
	s.ok("pvesm set tank --delete shared; pvecall storage_config tank", `"shared":1`)
	s.ok("pvesm add firn Second_one --firn-replicas 1")
	s.prints("pvecall vdisk_list Second_one", `{"Second_one":[]}`)
	s.ok("firn volume show --json $(basename $(pvesm path $(pvecall vdisk_alloc Second_one 140 raw - 1024)))",
		`"replicas": 1`)
	s.ok("pvesm remove Second_one; pvesm add firn Second_one; pvesm list Second_one", "vm-140-disk-0")
	s.refused("pvesm add firn twin --firn-prefix "+strings.TrimSuffix(prefix, "."), "another --firn-prefix")
	s.refused("pvesm add firn wrong --firn-api 127.0.0.1:9", "127.0.0.1:9", "Check the storage's firn-api")
	s.ok("pvesm set Second_one --firn-api 127.0.0.1:9; pvesm status --storage Second_one", "inactive", "firn-api")
	s.ok("pvesm set Second_one --delete firn-api --firn-cluster 00000000-0000-0000-0000-000000000000")
	s.refused("pvesm alloc Second_one 140 '' 1M", "`firn join` here")
	s.ok("pvesm remove Second_one")
	for version, advice := range map[string]string{"9": "Proxmox VE 8 or newer", "99": "upgrade the package firn"} {
		s.ok("mkdir -p /other/PVE; sed 's/APIVER => .*/APIVER => "+version+";/' /usr/local/lib/site_perl/PVE/Storage.pm"+
			" > /other/PVE/Storage.pm; PERL5LIB=/other pvesm apiinfo", advice)
	}
}

func pveToken(s pveShell, team string) {
	token := "$(firn token create " + team + " 2>/dev/null)"
	s.ok("cp /var/lib/firn/member/ca.pem /etc/pve/firn-ca.pem; firn access grant " + team + " owner '" + team + ".*'")
	add := "pvesm add firn far --firn-api " + pveAPIs + " --firn-prefix " + team + " --firn-ca /etc/pve/firn-ca.pem"
	s.refused(add+" --password mistyped", "token")
	s.ok(add + " --password " + token)
	s.refused("grep firn_token /etc/pve/storage.cfg")
	s.prints("stat -c %a /etc/pve/priv/storage/far.pw", "600")
	s.ok(pveStream + "; pvesm import far:vm-100-disk-0 raw+size /stream")

	s.ok("firn token create " + team + " --expires 1s > /expired")
	process.Until(s.t, "the token's end", func() bool {
		_, exit := s.try("firn volume ls --token-file /expired")
		return exit != 0
	})
	s.refused("pvesm set far --password $(cat /expired)", "expired")
	s.ok("pvesm list far", "far:vm-100-disk-0")
	s.ok("cp /expired /etc/pve/priv/storage/far.pw; pvesm status --storage far", "inactive", "expired")
	s.refused("pvesm list far", "expired", "pvesm set far --password")
	s.ok("pvesm set far --password " + token + "; pvecall vdisk_free far:vm-100-disk-0")
	s.ok("pvesm remove far; [ ! -e /etc/pve/priv/storage/far.pw ]")
}
