//go:build system || long

package guest

import (
	"fmt"
	"strings"

	"firn.io/firn/test/process"
)

// usage is what a process takes. Memory is in KiB: own is private, and program is shared with all other
// processes of firn.
type usage struct{ own, program, threads, files int }

func (g *Guest) usageOf(pid any) (u usage) {
	g.t.Helper()
	// The root file system is in memory, so the program counts as RssShmem or as RssFile.
	out := g.Run(fmt.Sprintf(`cd /proc/%v
		awk '{v[$1] = $2} END {print v["RssAnon:"], v["RssFile:"] + v["RssShmem:"], v["Threads:"]}' status
		ls fd 2> /dev/null | wc -l`, pid))
	if _, err := fmt.Sscan(out, &u.own, &u.program, &u.threads, &u.files); err != nil {
		g.t.Fatalf("%q: %v", out, err)
	}
	return u
}

// theKeeper waits until the keeper has count devices, all connected, and returns its id.
func (n *csiNode) theKeeper(count int) int {
	n.t.Helper()
	n.until(fmt.Sprint("a keeper with ", count, " connected devices"), fmt.Sprintf(
		`[ $(firn attach ls --json | grep -c -E '"(kept|keeper)": true|"live": 1') = %d ]`, 3*count))
	all := n.attached()
	for _, a := range all {
		if len(all) != count || !a.Kept || !a.Keeper || a.PID != all[0].PID {
			n.t.Fatalf("one keeper should have %d devices: %+v", count, all)
		}
	}
	return all[0].PID
}

// each runs a script for each volume, whose name is in $v.
func (g *Guest) each(volumes []string, script string) {
	g.t.Helper()
	g.Run("for v in " + strings.Join(volumes, " ") + "; do echo $v; " + script + "; done")
}

const (
	stageEach = `csicall /run/csi.sock Node/NodeStageVolume ` +
		`'{"volumeId":"'$v'","stagingTargetPath":"/run/raw",` + rawUse + `}'`
	unstageEach = `csicall /run/csi.sock Node/NodeUnstageVolume '{"volumeId":"'$v'","stagingTargetPath":"/run/raw"}'`
	// useEach moves enough data to fill all buffers on the way. Closing the device empties its page cache.
	useEach = `yes $v | head -c 524288 > /tmp/data; dd if=/tmp/data of=/dev/firn/$v bs=512k conv=fsync 2> /dev/null
		cmp -n 524288 /tmp/data /dev/firn/$v`
)

// add stages count new volumes, uses them, and checks what they cost. had is the number of devices before.
func (n *csiNode) add(server *process.Role, kind string, had, count int) (volumes []string) {
	n.t.Helper()
	for i := range count {
		volumes = append(volumes, fmt.Sprint(kind, i))
		server.Command("volume", "create", volumes[i], "8M")
	}
	keeper := n.theKeeper(had)
	before := n.usageOf(keeper)
	n.each(volumes, stageEach+"; "+useEach)
	if now := n.theKeeper(had + count); now != keeper {
		n.t.Fatalf("the keeper was process %d, and is %d", keeper, now)
	}
	after := n.usageOf(keeper)
	process.Measured(n.t,
		"%d more devices (%s): the keeper goes from %.1f to %.1f MiB of its own, %d KiB for each; it has %d threads and %d open files",
		count, kind, float64(before.own)/1024, float64(after.own)/1024, (after.own-before.own)/count, after.threads,
		after.files)
	// Whatever the number of devices, the heap swings by some MiB between collections, and calls that are
	// slow on a busy machine add threads.
	const swingKiB, deviceKiB, spareThreads = 8 << 10, 300, 40
	if after.own-before.own > swingKiB+count*deviceKiB || after.threads-before.threads > spareThreads {
		n.t.Errorf("%d more devices (%s): from %+v to %+v", count, kind, before, after)
	}
	return volumes
}

// manyDevices checks that one process keeps all devices, and that they do not depend on each other or on
// the driver.
func (n *csiNode) manyDevices() {
	// Older drivers ran `firn attach` for each volume. Such a device stays with its process while that lives.
	old := []string{"old0", "old1"}
	for _, volume := range old {
		n.server.Command("volume", "create", volume, "8M")
	}
	n.each(old, "firn attach $v --exclusive --gateway "+inGuest(n.server.NBD)+"; "+stageEach)
	n.each(old[1:], unstageEach)
	if a := n.theAttached(); a.Volume != old[0] || !a.Kept || a.Keeper {
		n.t.Errorf("the device of an older driver: %+v", a)
	}
	n.kill("$(cat /tmp/csi.pid) $(pidof firn)")
	n.startNode("")
	plain := append(n.add(n.server, "plain", 1, scale(3, 48)), old[0])

	// The driver replaces a keeper that has died.
	dead := n.theKeeper(len(plain))
	n.kill(fmt.Sprint(dead))
	n.until("another keeper", fmt.Sprintf(`! firn attach ls --json | grep -q '"pid": %d,'`, dead))
	keeper := n.theKeeper(len(plain))

	// A driver with other settings gives them to new devices only. Their data passes through the keeper.
	server := securedServer(n.t, n.Guest)
	first := n.server
	n.kill("$(cat /tmp/csi.pid)")
	n.server = server
	n.startNode(" --nbd-tls-ca /etc/cert.pem --nbd-tls-cert /etc/cert.pem --nbd-tls-key /etc/key.pem")
	n.server = first
	secured := n.add(server, "tls", len(plain), scale(3, 24)) // more handshakes would take all of the guest's time
	driver := n.usageOf("$(cat /tmp/csi.pid)")
	process.Measured(n.t, "with %d devices, the driver has %.1f MiB of its own; the program takes %.1f MiB",
		len(plain)+len(secured), float64(driver.own)/1024, float64(n.usageOf(keeper).program)/1024)
	n.kill("$(cat /tmp/csi.pid)")

	// Without a driver, and while some devices wait for their gateway, others are detached, cut off and used.
	server.Kill()
	waiting := n.Start("set -e; v=" + secured[0] + "; echo $v | dd of=/dev/firn/$v bs=4k conv=sync,fsync")
	n.Run("firn detach " + plain[0] + "; firn detach " + secured[1])
	n.server.Command("volume", "release", plain[1], "--yes")
	n.until("the end of a device", "! firn attach ls | grep -q '^"+plain[1]+" '")
	n.each(plain[2:], useEach)
	server = server.Again()
	left := append(append(plain[2:], secured[0]), secured[2:]...)
	now := n.theKeeper(len(left))
	waiting.OK()
	n.each(left, useEach)
	if now != keeper {
		n.t.Errorf("the keeper was process %d, and is %d", keeper, now)
	}
	after := n.usageOf(now)
	process.Measured(n.t, "after %d of its %d devices have connected again, the keeper has %.1f MiB and %d threads",
		len(secured)-1, len(left), float64(after.own)/1024, after.threads)

	n.startNode("")
	n.each(left, unstageEach)
	n.prints("firn attach ls --json", "[]")
	server.Kill()
}
