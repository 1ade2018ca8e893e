//go:build system || long

package e2e

import (
	"bytes"
	"strings"
	"syscall"
	"testing"
	"time"

	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
	"firn.io/firn/test/process"
)

// TestReconnectWithoutEtcd checks that a device that loses its connection while etcd hangs can
// reconnect at once (F4).
func TestReconnectWithoutEtcd(t *testing.T) {
	t.Parallel()
	c := startCluster(t)
	c.gateway.Command("volume", "create", "v", "64M")
	conn, err := enterAs(t, c.gateway.NBD, "v", 1)
	if err != nil {
		t.Fatal(err)
	}
	data := bytes.Repeat([]byte("firn"), 1024)
	if err := conn.Do(t.Context(), &client.Call{Command: wire.CmdWrite, Data: data}); err != nil {
		t.Fatal(err)
	}
	c.etcd.Signal(syscall.SIGSTOP)
	for i := range uint64(3) {
		conn.Abort()
		begin := time.Now()
		if conn, err = enterAs(t, c.gateway.NBD, "v", 2+i); err != nil {
			t.Fatalf("the device does not come back without etcd: %v", err)
		}
		got := make([]byte, len(data))
		if err := conn.Do(t.Context(), &client.Call{Command: wire.CmdRead, Data: got}); err != nil ||
			!bytes.Equal(got, data) {
			t.Fatalf("read back: %v", err)
		}
		process.Measured(t, "connected again without etcd in %.2f s", time.Since(begin).Seconds())
	}
	// Retries during an outage of etcd must not keep a processor busy, whether etcd hangs or
	// refuses connections.
	for _, how := range []string{"hangs", "is dead"} {
		before, begin := processorTime(t, c.gateway), time.Now()
		lasting(4 * time.Second)
		share := 100 * (processorTime(t, c.gateway) - before).Seconds() / time.Since(begin).Seconds()
		process.Measured(t, "an idle gateway whose etcd %s takes %.1f %% of a processor", how, share)
		if share > 8 {
			t.Errorf("an idle gateway whose etcd %s takes %.1f %% of a processor", how, share)
		}
		c.etcd.Kill()
	}
}

// TestVolumeOfALostGateway checks that a volume is neither removed nor shrunk while its gateway is
// cut off from etcd. That gateway may have clients that no other gateway can see. Before that, it
// takes snapshots, which need two gateways too.
func TestVolumeOfALostGateway(t *testing.T) {
	t.Parallel()
	c := startCluster(t)
	first, second := c.gateway, process.Gateway(t, c.etcdURL, c.dir, "gw2")
	first.Command("volume", "create", "v", "64M")
	checkSnapshots(t, "v", first, second)
	both := [2]*process.Role{first, second}
	checkSnapshotSets(t, [2]string{"one", "two"}, [2]*process.Role{first, first}, both)
	checkSnapshotSets(t, [2]string{"left", "right"}, both, both)
	checkChanges(t, first, second)
	checkClones(t, first, second)
	checkRevert(t, first, second)
	dev := dialVolume(t, first.NBD, "v", 1)
	first.Signal(syscall.SIGSTOP)
	process.Until(t, "the end of its lease", func() bool {
		return strings.Contains(second.Command("volume", "ls"), "not given back by gw1")
	})
	for _, args := range [][]string{{"volume", "rm", "v", "--yes"}, {"volume", "resize", "v", "32M", "--shrink"},
		{"detach", "v"}} {
		if r := process.Try(t, process.Firn, append(args, "--api", second.API)...); r.Exit != 5 ||
			!strings.Contains(r.Stderr, "firn detach v --force") {
			t.Errorf("%v: exit %d, %s", args, r.Exit, r.Stderr)
		}
	}
	first.Signal(syscall.SIGCONT)
	if err := dev.WriteAt(t.Context(), make([]byte, 4096), 63<<20); err != nil {
		t.Errorf("its client: %v", err)
	}

	// After a kill and a restart, the gateway gives the volume back without help.
	first.Kill()
	first.Again()
	process.Until(t, "the return of the volume", func() bool {
		return process.Try(t, process.Firn, "volume", "rm", "v", "--yes", "--api", second.API).Exit == 0
	})
}
