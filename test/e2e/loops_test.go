//go:build e2e || system || long

package e2e

import (
	"fmt"
	"testing"

	"firn.io/firn/test/process"
	"firn.io/firn/test/stamp"
)

// TestVolumesOnSeveralLoops uses more volumes at once than a gateway has loops, and a node with a loop
// for each disk. Each way to leave a
// gateway (detach, detach --force under load, and the gateway's stop) must let the next gateway
// attach the volume and read what was written.
func TestVolumesOnSeveralLoops(t *testing.T) {
	t.Setenv("GOMAXPROCS", "4")
	dir := t.TempDir()
	_, etcd := process.Etcd(t, dir+"/etcd")
	node := process.Node(t, etcd, 1, "--disk", dir+"/a=20G", "--disk", dir+"/b=20G")
	// The cache is so small that the SSD takes part, too.
	first := process.Gateway(t, etcd, dir, "gw1", "--memory", "16M", "--ssd", dir+"/ssd", "--ssd-size", "64M")
	second := process.Gateway(t, etcd, dir, "gw2")

	type volume struct {
		name string
		load *stamp.Load
		dev  *nbdDevice
		stop func() error
	}
	var all []*volume
	for i := range 6 {
		v := &volume{name: fmt.Sprintf("v%d", i)}
		first.Command("volume", "create", v.name, "64M")
		v.load = stamp.NewLoad(stamp.Options{Seed: uint64(20 + i), Volume: [16]byte{byte(i)},
			Sectors: 24 << 20 / stamp.SectorBytes, Workers: 4, ReadPercent: 50, TrimPercent: 5})
		v.dev = dialVolume(t, first.NBD, v.name, 2)
		all = append(all, v)
	}
	var running []func(uint64)
	for _, v := range all {
		goOn, stop := background(t, v.load, v.dev)
		v.stop = stop
		running = append(running, goOn)
	}
	for _, goOn := range running {
		goOn(400)
	}
	for _, loop := range []string{"gateway", "gateway 2", "gateway 3", "gateway 4"} {
		if metric(t, first, fmt.Sprintf("firn_loop_busy_seconds_total{loop=%q}", loop)) == 0 {
			t.Errorf("%s did nothing", loop)
		}
	}
	for _, disk := range []string{"a", "b"} {
		if metric(t, node, fmt.Sprintf("firn_loop_busy_seconds_total{loop=%q}", "node 1 "+dir+"/"+disk)) == 0 {
			t.Errorf("the loop of disk %s did nothing", disk)
		}
	}
	end := func(v *volume) {
		t.Helper()
		if err := v.stop(); err != nil {
			t.Fatalf("%s: %v", v.name, err)
		}
		v.dev.abort()
	}
	moved := func(v *volume) {
		t.Helper()
		verify(t, v.load, dialVolume(t, second.NBD, v.name, 1))
	}

	end(all[0])
	process.Until(t, "v0 to be detached",
		func() bool { return process.Try(t, process.Firn, "detach", "v0", "--api", first.API).Exit == 0 })
	moved(all[0])

	second.Command("detach", "v1", "--force")
	end(all[1])
	moved(all[1])

	// The others did not notice.
	for i, goOn := range running[2:] {
		if err := all[2+i].dev.Flush(t.Context()); err != nil {
			t.Fatal(err)
		}
		goOn(100)
	}
	for _, v := range all[2:] {
		end(v)
	}
	if err := first.Stop(); err != nil {
		t.Fatalf("stop: %v\n%s", err, first.Stderr)
	}
	for _, v := range all[2:] {
		moved(v)
	}
}
