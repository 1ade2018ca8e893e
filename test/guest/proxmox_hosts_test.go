//go:build suites

package guest

import (
	"strings"
	"time"

	"firn.io/firn/test/process"
)

// The calls here come in the order in which qemu-server and pve-container make them.

// pveDevices follows a container's disk on n until it is a template, which other reads too. Guest IDs begin with id.
func pveDevices(n, other pveNode, id string) {
	name := "vm-" + id + "00-disk-0"
	disk, device := n.ok("pve vdisk_alloc tank "+id+"00 raw - 8192"), "/dev/firn/lab."+name
	n.prints("touch /etc/pve/local/lxc/"+id+"00.conf; pve map_volume "+disk, device)
	n.ok("mkfs.ext4 -q " + device + "; mount " + device + " /mnt; echo first > /mnt/file")
	n.ok("fsfreeze -f /mnt; pve volume_snapshot " + disk + " one; fsfreeze -u /mnt; echo second > /mnt/file")
	n.ok("pve volume_resize "+disk+" 16777216; blockdev --getsize64 "+device, "16777216")
	n.prints("mount -o ro,noload $(pve map_volume "+disk+" one) /srv; cat /srv/file; umount /srv", "first")

	n.refused("pve vdisk_free "+disk, "mounted")
	other.refused("pve vdisk_free "+disk, "client")
	other.refused("pve rename_volume "+disk+" 999", "client")
	other.refused("pve volume_snapshot_rollback "+disk+" one", "client")

	n.ok("umount /mnt; pve volume_snapshot_rollback " + disk + " one; pve volume_snapshot_delete " + disk + " one")
	n.prints("mount $(pve map_volume "+disk+") /mnt; cat /mnt/file; umount /mnt", "first")
	sum := n.ok("md5sum < " + device)

	base := n.ok("pve vdisk_create_base " + disk)
	for _, host := range []pveNode{n, other} {
		host.prints("md5sum < $(pve map_volume "+base+")", sum)
	}
	// The device of a template stays while a copy reads it, and goes once it is forgotten.
	template := "/dev/firn/lab.base-" + id + "00-disk-0@base"
	const later = "touch -d yesterday /run/firn/proxmox/*.env; pve storage_info > /dev/null"
	other.prints("exec < "+template+"; pve activate_volumes "+base+", > /dev/null; "+later+"; md5sum", sum)
	other.ok(later + "; [ ! -e " + template + " ]")

	full := n.ok("pve vdisk_alloc tank " + id + "01 raw - 16384")
	n.prints("to=$(pve map_volume "+full+"); dd if="+template+" of=$to bs=64k conv=sparse,fsync status=none; md5sum < $to", sum)
	linked := n.ok("pve vdisk_clone " + base + " " + id + "02")
	n.ok("rm -f /export; pve pvesm export " + linked + " raw+size /export")
	imported := "tank:vm-" + id + "03-disk-0"
	n.ok("pve pvesm import " + imported + " raw+size /export")
	n.prints("md5sum < $(pve map_volume "+imported+")", sum)
	for _, volume := range []string{imported, linked, full, base} {
		n.ok("pve vdisk_free " + volume)
	}
	n.prints("firn attach ls --json; systemctl list-units --no-legend 'firn-proxmox@*'", "[]")
}

// deviceByToken uses a device on a host that has not joined.
func (l *pveLab) deviceByToken(n pveNode) {
	s := l.shell(n.t)
	s.ok("firn access grant far owner 'far.*'")
	n.ok("mv /etc/firn/cluster /joined; echo '" + s.ok("cat /var/lib/firn/member/ca.pem") + "' > /etc/pve/firn-ca.pem")
	defer n.ok("mv /joined /etc/firn/cluster")
	add := "pve pvesm add firn far --firn-prefix far --firn-api " + pveAPIs +
		" --password " + s.ok("firn token create far 2>/dev/null")
	n.refused(add, "firn-ca")
	n.ok(add + " --firn-ca /etc/pve/firn-ca.pem")
	disk := n.ok("pve vdisk_alloc far 100 raw - 1024")
	device := n.ok("pve map_volume " + disk)
	n.ok("dd if=/writer oflag=direct of=" + device)
	restart := l.killGateway(n)
	n.ok("dd iflag=direct count=1 if=" + device + " | cmp - /writer")
	restart()
	n.ok("pve vdisk_free " + disk + "; pve pvesm remove far")
}

// killGateway kills the server that the only device of n is connected to.
func (l *pveLab) killGateway(n pveNode) (restart func()) {
	addr := n.ok("firn attach ls | awk 'NR == 2 { print $4 }'")
	server := l.servers[addr]
	if server == nil {
		n.t.Fatalf("no server at %q", addr)
	}
	server.Kill()
	return func() {
		l.servers[addr] = server.Again()
		l.awaitServers(n.t)
	}
}

// pveMachine is a QEMU inside a host, which runs writer.s.
type pveMachine struct{ disk, volume, config string }

func (n pveNode) create(id string) pveMachine {
	m := pveMachine{n.ok("pve vdisk_alloc tank " + id + " raw - 4096"), "lab.vm-" + id + "-disk-0",
		"/etc/pve/local/qemu-server/" + id + ".conf"}
	n.ok("touch " + m.config + "; dd if=/writer oflag=direct of=$(pve map_volume " + m.disk + ")")
	return m
}

func (n pveNode) launch(m pveMachine, from, args string) {
	n.t.Helper()
	n.ok("pve " + from + " activate_volumes " + m.disk + ",; machine /dev/firn/" + m.volume + " " + args)
	n.guest.until("QEMU", monitor("info status")+" | grep 'VM status'")
}

func (n pveNode) start(m pveMachine) {
	n.t.Helper()
	n.launch(m, "", "")
	n.writes("after its start")
}

func (n pveNode) stop(m pveMachine) {
	n.t.Helper()
	n.ok("systemctl stop --no-block machine; pve deactivate_volumes " + m.disk + ",")
	n.guest.until("the end of QEMU", "[ ! -e /run/systemd/transient/machine.service ]")
}

func monitor(command string) string {
	return "echo '" + command + "' | socat -t 100 - UNIX-CONNECT:/run/monitor"
}

// writes waits until the machine has checked and rewritten all its sectors.
func (n pveNode) writes(when string) {
	n.t.Helper()
	n.guest.until("writes "+when, "grep '[EX]' /run/machine.out || [ $(wc -c < /run/machine.out) -gt $(("+
		n.ok("wc -c < /run/machine.out")+" + 10)) ]")
	if fault := n.ok("tr -d . < /run/machine.out"); fault != "" {
		n.t.Fatalf("the machine on %s reports %s %s", n.name, fault, when)
	}
	n.t.Log("the machine writes on", n.name, when)
}

func (n pveNode) send(to string) {
	n.t.Helper()
	n.ok(monitor(`migrate -d "` + to + `"`))
	n.guest.until("the migration", monitor("info migrate")+" | grep -E 'status: (completed|failed)'")
	n.ok(monitor("info migrate"), "status: completed")
}

func (n pveNode) expectMachine(m pveMachine, from pveNode) {
	n.t.Helper()
	n.launch(m, "from="+from.name, "-S -incoming tcp:"+n.addr+":60000")
}

func (n pveNode) handOver(m pveMachine, to pveNode) {
	n.t.Helper()
	n.send("tcp:" + to.addr + ":60000")
	n.prints("rm "+m.config+"; tr -d . < /run/machine.out", "")
	to.ok("touch " + m.config + "; " + monitor("cont"))
	n.stop(m)
	to.writes("after a live migration")
}

// awaitHolder waits until n alone is admitted to the disk.
func (l *pveLab) awaitHolder(m pveMachine, n pveNode) {
	process.Until(n.t, n.name+" as the only host", func() bool {
		out, _ := l.shell(n.t).try("firn volume show --json " + m.volume + " | tr -d ' \\n'")
		return strings.Contains(out, `"exclusive_to":["`+n.name+`"]`)
	})
}

func (l *pveLab) migration(a, b pveNode) {
	m := a.create("200")
	a.start(m)
	b.expectMachine(m, a)
	b.stop(m)
	a.writes("after an aborted migration")
	l.awaitHolder(m, a)

	// The disk of a TPM is activated twice.
	pid := "systemctl show -p MainPID firn-proxmox@" + m.volume
	first := b.ok("pve from=" + a.name + " map_volume " + m.disk + " > /dev/null; " + pid)
	b.expectMachine(m, a)
	b.prints(pid, first)
	a.handOver(m, b)
	l.awaitHolder(m, b)

	a.expectMachine(m, b)
	restart := l.killGateway(b)
	b.writes("after the gateway of both hosts has died")
	b.handOver(m, a)
	restart()
	b.expectMachine(m, a) // its first choice is the gateway that is back, which no longer has the disk
	b.stop(m)

	a.ok("systemctl stop pvedaemon; rm /run/pvecall; systemctl kill -s KILL firn-proxmox@" + m.volume)
	a.writes("without pvedaemon, and after a kill of the device's process")

	// The machine would notice if its memory and its disk came back from different times.
	a.ok(monitor("stop") + "; systemctl start pvedaemon")
	a.awaitDaemon()
	state := a.ok("pve vdisk_alloc tank 200 raw vm-200-state-one 16384")
	device := a.ok("pve map_volume " + state)
	a.send("exec:cat > " + device)
	a.ok("pve volume_snapshot " + m.disk + " one; pve deactivate_volumes " + state + ",; " + monitor("cont"))
	a.writes("after a snapshot")
	a.stop(m)
	a.ok("rm " + m.config)
	b.ok("touch " + m.config + "; pve volume_snapshot_rollback " + m.disk + " one; pve activate_volumes " + state + ",")
	b.launch(m, "", "-incoming 'exec:cat "+device+"'")
	b.guest.until("the memory", monitor("info status")+" | grep 'VM status' | grep -v inmigrate")
	b.ok(monitor("cont"))
	b.writes("after a rollback with its memory")
	b.stop(m)
	b.ok("pve vdisk_free " + state)
}

// lost waits until the machine gets an I/O error, and checks that its host does not attach the disk again.
func (n pveNode) lost(m pveMachine) {
	n.t.Helper()
	n.guest.until("an I/O error", "grep '[EX]' /run/machine.out")
	n.prints("tr -d . < /run/machine.out", "E")
	n.guest.until("the end of the unit", "systemctl is-active firn-proxmox@"+m.volume+" | grep inactive")
	n.prints("firn attach ls --json", "[]")
	n.stop(m)
}

// cutOff starts the machine of a on b, while a is off the network and goes on running it.
func (l *pveLab) cutOff(m pveMachine, a, b pveNode) {
	l.net.ip("link set " + a.tap + " nomaster")
	b.ok("touch " + m.config)
	b.start(m)
	l.net.ip("link set " + a.tap + " master hub")
	a.lost(m)
	a.ok("rm " + m.config)
	b.writes("after the old host has come back")
}

func (l *pveLab) fencing(a, b pveNode) {
	m := a.create("300")
	a.start(m)
	activate := "pve activate_volumes " + m.disk + ","
	b.refused(activate, "exclusively by host "+a.name)
	// A failed migration has left an invitation, and b has an old configuration, but no quorum.
	l.shell(a.t).ok("firn volume admit " + m.volume + " " + b.name)
	b.refused("touch "+m.config+"; mv /etc/pve/local /etc/pve/away; "+activate, "is used by "+a.name)
	b.ok("mv /etc/pve/away /etc/pve/local")
	a.writes("after another host was refused")
	l.cutOff(m, a, b)

	// In the middle of a migration, b loses Proxmox's cluster, but still reaches Firn.
	a.ok("pve from=" + b.name + " activate_volumes " + m.disk + ",; touch " + m.config)
	a.start(m)
	b.lost(m)
	a.writes("after the old host was fenced")

	// A device that does not know yet that it is fenced does not count as active.
	signal := "systemctl kill firn-proxmox@" + m.volume + " -s "
	a.ok(signal + "STOP")
	l.shell(a.t).ok("firn volume release --yes " + m.volume)
	a.refused(activate, "has it open")
	a.ok(signal + "CONT")
	a.lost(m)
}

// pveNotJoined checks that a host keeps no disks on the single server that the package starts.
func pveNotJoined(n pveNode) {
	n.ok("firn leave --yes; printf 'capacity: 2G\\nssd-size: 0\\n' > /etc/firn/up.yaml; systemctl start firn")
	n.guest.until("the package's server", "firn health")
	n.refused("pve vdisk_alloc tank 400 raw - 4096", "`firn join` here")
}

// hostAsServer joins the server that pveNotJoined has left on a. The gateway of a is then cut off together with it.
func (l *pveLab) hostAsServer(a, b pveNode) {
	a.ok("firn join --timeout 3m " + l.run("firn invite"))
	a.guest.until("the joined server", "firn volume ls")
	m := a.create("400")
	a.start(m)
	b.expectMachine(m, a)
	b.ok("firn attach ls", a.addr)
	a.handOver(m, b)
	a.expectMachine(m, b)
	b.handOver(m, a)
	l.cutOff(m, a, b)
	b.stop(m)
}

// shutdown checks that a guest can write until it has stopped, and that deactivating its disk then returns.
func (l *pveLab) shutdown(n pveNode) {
	n.ok("systemctl start pve-guests")
	m := n.create("500")
	n.ok("systemctl show -p After pve-guests", "firn-proxmox@"+m.volume)
	n.ok("echo 'dd if=/writer oflag=direct conv=nocreat seek=100 of=/dev/firn/" + m.volume + "' > /last-words")
	n.ok("echo 'pvecall deactivate_volumes " + m.disk + ",' >> /last-words")
	n.guest.Start("systemctl poweroff") // powerOff would object to the I/O errors of fenced devices
	select {
	case <-n.guest.qemu.Ended():
	case <-time.After(process.Patience):
		n.t.Fatalf("the host does not end:\n%s", n.guest.Console(60))
	}
	l.shell(n.t).ok("firn snapshot create " + m.volume + "@off")
	process.Run(n.t, "ip", "netns", "exec", l.name, "sh", "-ec",
		`nbdcopy "nbd://127.0.0.1/$1@off" "$2/copy"; cmp -n 512 -i 51200:0 "$2/copy" "$2/writer"`,
		"-", m.volume, l.root)
}
