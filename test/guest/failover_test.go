//go:build system || long

package guest

import (
	"fmt"
	"syscall"
	"testing"

	"firn.io/firn/test/process"
)

// TestGatewayKilled kills the gateway in use while a mounted file system is being written. The
// device must move to the other gateway, and back when that one is stopped.
func TestGatewayKilled(t *testing.T) {
	both := gateways(t, scale(1, 3), func(int) []string { return nil })
	both[0].Command("volume", "create", "vol", "1G")
	g := storageGuest(t, Config{})
	g.Run("firn attach vol --gateway " + inGuest(both[0].NBD) + "," + inGuest(both[1].NBD))
	g.Run("mkfs.ext4 -q /dev/firn/vol; mount /dev/firn/vol /mnt")
	var jobs []*job
	for round := range scale(1, 2) {
		if a := g.theAttached(); a.Gateway != inGuest(both[0].NBD) {
			t.Fatalf("before the kill: %+v", a)
		}
		j := g.fio(fmt.Sprint("killed", round), fmt.Sprint("/mnt/killed", round), mib(scale(8, 48)), "")
		j.awaitIO()
		both[0].Kill()
		longest := j.done()
		a := g.connectedTo(both[1], 1)
		process.Measured(t,
			"gateway killed under load: longest write %.2f s, device without a connection %.2f s (aim: at most 5 s)",
			longest.Seconds(), float64(a.Longest)/1000)
		if a.Moves != 1+2*round {
			t.Errorf("after the kill: %+v", a)
		}
		jobs = append(jobs, j)

		// An orderly stop hands the volume over.
		both[0] = both[0].Again()
		j = g.fio(fmt.Sprint("stopped", round), fmt.Sprint("/mnt/stopped", round), mib(scale(16, 48)), "")
		j.awaitIO()
		both[1].Signal(syscall.SIGTERM)
		longest = j.done()
		a = g.connectedTo(both[0], 1)
		process.Measured(t,
			"gateway stopped under load: longest write %.2f s, longest time without a connection of both %.2f s (aim: under 1 s)",
			longest.Seconds(), float64(a.Longest)/1000)
		if a.Moves != 2+2*round {
			t.Errorf("after the stop: %+v", a)
		}
		jobs = append(jobs, j)
		<-both[1].Ended()
		both[1] = both[1].Again()
	}
	jobs = append(jobs, moveAlive(t, g, both))
	g.Run("umount /mnt; e2fsck -fn /dev/firn/vol > /tmp/check 2>&1 || { cat /tmp/check; exit 1; }; mount /dev/firn/vol /mnt")
	for _, j := range jobs {
		j.again()
	}
	g.Run("umount /mnt; firn detach vol")
	if long {
		wakeUp(t, g, both)
	}
	stopSeveral(t, g, both)
	g.cleanLog()
}

// connectedTo waits until the only device has n connections to that gateway. Leaving a gateway that
// stops takes some seconds, so a job may end earlier.
func (g *Guest) connectedTo(gateway *process.Role, n int) attached {
	g.t.Helper()
	g.until(fmt.Sprint(n, " connections to ", gateway.NBD),
		fmt.Sprintf(`firn attach ls --json > /tmp/attached; grep -q '"gateway": "%s"' /tmp/attached && grep -q '"live": %d,' /tmp/attached`,
			inGuest(gateway.NBD), n))
	return g.theAttached()
}

// stopSeveral stops the gateway of a device with several connections. If the device does not leave
// in time, its requests are repeated only after 30 s.
func stopSeveral(t *testing.T, g *Guest, both [2]*process.Role) {
	g.Run("firn attach vol --connections 4 --gateway " + inGuest(both[0].NBD) + "," + inGuest(both[1].NBD))
	j := g.fio("several", "/dev/firn/vol", mib(scale(16, 48)), "--iodepth=64")
	j.awaitIO()
	both[0].Signal(syscall.SIGTERM)
	longest := j.done()
	j.again()
	process.Measured(t, "gateway of four connections stopped under load: longest write %.2f s", longest.Seconds())
	g.connectedTo(both[1], 4)
	g.Run("firn detach vol")
}

// moveAlive moves a device under load away from a gateway that is alive and still has the kernel's
// connection. To do that, it starts a new process for the device, with the other gateway's address.
func moveAlive(t *testing.T, g *Guest, both [2]*process.Role) *job {
	before := g.theAttached()
	j := g.fio("moved", "/mnt/moved", mib(scale(8, 48)), "")
	j.awaitIO()
	g.Run(fmt.Sprint("kill -9 ", before.PID))
	if at := g.Run("firn attach vol --gateway " + inGuest(both[1].NBD)); at != before.Device {
		t.Errorf("attached again as %s, was %s", at, before.Device)
	}
	longest := j.done()
	process.Measured(t, "moved away from a gateway that lives: longest write %.2f s", longest.Seconds())
	g.connectedTo(both[1], 1)
	if before.Gateway != inGuest(both[0].NBD) {
		t.Errorf("before the move: %+v", before)
	}
	return j
}

// wakeUp pauses the gateway in use, which keeps its connection and unfinished writes. It resumes
// the gateway after the device has moved and written more.
func wakeUp(t *testing.T, g *Guest, both [2]*process.Role) {
	g.Run("firn attach vol --gateway " + inGuest(both[0].NBD) + "," + inGuest(both[1].NBD))
	j := g.fio("paused", "/dev/firn/vol", mib(scale(8, 48)), "")
	j.awaitIO()
	both[0].Signal(syscall.SIGSTOP)
	longest := j.done()
	process.Measured(t, "gateway paused under load: longest write %.2f s", longest.Seconds())
	both[0].Signal(syscall.SIGCONT)
	both[0].Await(both[0].Stderr, "another gateway has taken the volume")
	j.again()
	if a := g.connectedTo(both[1], 1); a.Moves != 1 {
		t.Errorf("after the pause: %+v", a)
	}
	g.Run("firn detach vol")
}
