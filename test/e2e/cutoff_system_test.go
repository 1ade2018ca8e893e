//go:build system || long

package e2e

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"runtime"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"firn.io/firn/iscsi"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
	"firn.io/firn/test/process"
	"firn.io/firn/test/stamp"
)

// relayTo returns an address at which the test reaches addr from within the machine, whatever happens to its link.
func (m *labMachine) relayTo(addr string) string {
	ns, noNamespace := os.Open("/run/netns/" + m.ns)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err := errors.Join(noNamespace, err); err != nil {
		m.t.Fatal(err)
	}
	var tasks sync.WaitGroup
	m.t.Cleanup(func() { l.Close(); tasks.Wait(); ns.Close() })
	tasks.Go(func() {
		runtime.LockOSThread() // the thread ends with this goroutine
		if err := unix.Setns(int(ns.Fd()), unix.CLONE_NEWNET); err != nil {
			m.t.Error(err)
			return
		}
		for in, err := l.Accept(); err == nil; in, err = l.Accept() {
			out, err := net.Dial("tcp", addr)
			if err != nil {
				in.Close()
				continue
			}
			end := func() { in.Close(); out.Close() }
			context.AfterFunc(m.t.Context(), end)
			tasks.Go(func() { _, _ = io.Copy(in, out); end() })
			tasks.Go(func() { _, _ = io.Copy(out, in); end() })
		}
	})
	return l.Addr().String()
}

func TestClientsLeaveACutOffServer(t *testing.T) {
	clientsLeave(t, (*labMachine).cutOff, (*labMachine).reconnect)
}

func TestClientsLeaveAServerThatLosesLargePackets(t *testing.T) {
	mtu := func(bytes string) func(*labMachine) {
		return func(m *labMachine) { process.Run(t, "ip", "-n", m.hub, "link", "set", m.link, "mtu", bytes) }
	}
	clientsLeave(t, mtu("1400"), mtu("1500"))
}

// clientsLeave breaks the link of a server. A device and a host with multipath must go on elsewhere. Clients with one
// address must go on, without an error, once the link is mended.
func clientsLeave(t *testing.T, fault, mend func(*labMachine)) {
	t.Parallel()
	const portal, export = "127.0.0.1:3260", "127.0.0.1:10809"
	lab := newServerLab(t)
	good, third, bad := lab.machine(), lab.machine(), lab.machine()
	for _, m := range []*labMachine{good, third, bad} {
		m.run("ip", "link", "set", "eth0", "gso_max_segs", "1") // or large packets pass any MTU
		if m == good {
			m.up("--iscsi", portal)
		} else if m == bad {
			m.up("--join", good.firn("invite"), "--iscsi", portal)
		} else {
			m.up("--join", good.firn("invite"))
		}
	}
	good.awaitEtcd(3, 0)
	for _, name := range []string{"v", "device", "nbd", "qemu"} {
		good.firn("volume", "create", name, "8M")
	}
	good.eventually("health")

	badNBD := bad.relayTo(export)
	device, single := roam(t, "device", badNBD, good.relayTo(export)), bad.load("nbd")
	portals := [2]*process.Role{{ISCSI: good.relayTo(portal)}, {ISCSI: bad.relayTo(portal)}}
	active, standby := mustEnter(t, portals[1]), mustEnter(t, portals[0])
	load := stamp.NewLoad(stamp.Options{Seed: 4, Sectors: 2048, Workers: 1, MaxSectors: 64, ErrorsEnd: true})
	goOn, stop := background(t, load, device)
	goOn(10)
	qemu := process.Launch(t, "ip", bad.line("stdbuf", "-oL", "qemu-io", "-f", "raw", "-c", "write 0 4k",
		"-c", "sleep 2000", "-c", "write -P 7 4k 64k", "-c", "read -P 7 4k 64k",
		"iscsi://"+portal+"/"+iscsi.NamePrefix+"qemu/0")...)
	qemu.Await(qemu.Stdout, "wrote 4096")

	fault(bad)
	began, data := time.Now(), make([]byte, 32<<10)
	process.Until(t, "the path to fail", func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), process.Patience)
		defer cancel()
		return active.dev.WriteAt(ctx, data, 0, 0) != nil
	})
	process.Measured(t, "the iSCSI path has failed after %.1f s", time.Since(began).Seconds())
	if _, err := enterPath(t, portals[1]); err == nil {
		t.Error("the failed path takes a login")
	}
	var refused *client.OptionError
	if _, err := awaitInfo(t, badNBD, "device"); !errors.As(err, &refused) || refused.Reply != wire.RepErrCutOff {
		t.Fatalf("a device's query: %v", err)
	}
	device.mu.Lock()
	device.current.hush()
	device.mu.Unlock()
	goOn(1)
	process.Measured(t, "the device goes on after %.1f s (aim: at most 10 s)", time.Since(began).Seconds())
	process.Until(t, "the other path", func() bool { return standby.dev.WriteAt(t.Context(), data, 0, 0) == nil })
	process.Measured(t, "the other path works after %.1f s (aim: at most 10 s)", time.Since(began).Seconds())
	if err := stop(); err != nil {
		t.Errorf("the load: %v", err)
	}

	mend(bad)
	single.goesOn()
	qemu.Await(qemu.Stdout, "wrote 65536")
	qemu.Await(qemu.Stdout, "read 65536")
	verify(t, load, device)
	process.Until(t, "a login", func() bool { _, err := enterPath(t, portals[1]); return err == nil })
}
