//go:build system || long

package e2e

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
	"firn.io/firn/test/stamp"
)

// TestRollingUpgrade upgrades a cluster of the first release under load: first its nodes, one after
// the other, then its gateways. After that, a node and a gateway go back to the first release. As
// long as that node runs it, nothing may become cold, although the other nodes have an object store
// and an order.
func TestRollingUpgrade(t *testing.T) {
	f := startReleased(t, process.Released(t, "e341eb7"))
	old, store := f.nodes[0].Program(), filepath.Join(f.dir, "cold")
	tier := []string{"--tier", "file://" + store, "--tier-after", "never"}
	objects := func() int {
		t.Helper()
		names, err := filepath.Glob(store + "/*/*/*-*")
		if err != nil {
			t.Fatal(err)
		}
		return len(names)
	}
	for i := range f.nodes {
		f.upgrade(&f.nodes[i], process.Firn)
	}
	for i := range f.gateways {
		f.upgrade(&f.gateways[i], process.Firn)
	}

	f.upgrade(&f.nodes[2], old)
	f.upgrade(&f.gateways[0], old)
	for i := range 2 {
		f.upgrade(&f.nodes[i], process.Firn, tier...)
	}
	order := func() {
		t.Helper()
		r := process.Try(t, process.Firn, "tier", "now", "quiet", "--api", f.gateways[1].API)
		if r.Exit == 0 || !strings.Contains(r.Stderr, "node 3 runs an older build") {
			t.Errorf("tier now: exit %d, %s%s", r.Exit, r.Stdout, r.Stderr)
		}
	}
	order()
	process.Until(t, "the other nodes to wait for node 3", func() bool {
		r := process.Try(t, process.Firn, "health", "--api", f.gateways[1].API)
		return strings.Contains(r.Stdout, "nothing becomes cold until it is upgraded")
	})
	order() // the other nodes keep it for some seconds
	f.upgrade(&f.gateways[0], process.Firn)
	if n := objects(); n > 0 {
		t.Fatalf("there are %d objects, and node 3 cannot read them", n)
	}

	f.upgrade(&f.nodes[2], process.Firn, tier...)
	f.gateways[0].Command("tier", "now", "quiet")
	if objects() == 0 {
		t.Error("the volume is cold, and there are no objects")
	}
	process.Run(t, "nbdcopy", f.gateways[0].URI("quiet"), f.dir+"/out.img")
	process.Run(t, "cmp", f.dir+"/quiet.img", f.dir+"/out.img")
	f.settle()
	f.finish()
}

// TestUpgradeToSnapshots upgrades a cluster of 0ab793a under load. Snapshots are refused until all
// nodes know them. A gateway of 0ab793a then writes and changes a volume without harm to its snapshot.
func TestUpgradeToSnapshots(t *testing.T) {
	f := startReleased(t, process.Released(t, "0ab793a"))
	f.upgrade(&f.gateways[1], process.Firn)
	old, upgraded := f.gateways[0], f.gateways[1]
	refused := func(text string, names ...string) {
		t.Helper()
		process.Until(t, "a refusal with "+text, func() bool { // gw1 may still have the volume "quiet"
			r := process.Try(t, process.Firn,
				append([]string{"snapshot", "create", "--api", upgraded.API}, names...)...)
			if r.Exit == 0 {
				t.Fatalf("%v: %s", names, r.Stdout)
			}
			return strings.Contains(r.Stderr, text)
		})
	}
	for i := range f.nodes {
		refused(fmt.Sprintf("node %d runs an older build, which does not know snapshots", i+1), "quiet@a")
		f.upgrade(&f.nodes[i], process.Firn)
	}
	f.settle()
	refused("gateway gw1, whose older build", "v@a")
	held := dialVolume(t, upgraded.NBD, "quiet", 1)
	refused("gateway gw1, whose older build", "quiet@a", "v@a")
	held.abort()
	upgraded.Command("snapshot", "create", "quiet@a")

	image(t, f.dir+"/later.img", 32<<20, 10)
	process.Until(t, "gw1 to write the volume", func() bool {
		return process.Try(t, "nbdcopy", f.dir+"/later.img", old.URI("quiet")).Exit == 0
	})
	process.Run(t, old.Program(), "volume", "resize", "quiet", "64M", "--api", old.API)
	f.upgrade(&f.gateways[0], process.Firn)
	f.gateways[0].Command("snapshot", "create", "quiet@b", "v@b")
	for name, want := range map[string]string{"quiet@a": "/quiet.img", "quiet@b": "/later.img"} {
		process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", f.dir+want, f.gateways[0].URI(name))
	}
	f.settle()
	f.finish()
}

// TestUpgradeWithColdData upgrades the nodes of a cluster of de1e032 that has cold data, and takes one
// of them back. Old and new nodes must read the same objects.
func TestUpgradeWithColdData(t *testing.T) {
	old := process.Released(t, "de1e032")
	f := startReleased(t, old, "--tier", "file://"+t.TempDir(), "--tier-after", "never")
	g := f.gateways[0]
	g.Command("tier", "now", "quiet")
	upgrade := func(i int, program string) {
		t.Helper()
		f.upgrade(&f.nodes[i], program)
		g.Command("cache", "drop")
		process.Run(t, "nbdcopy", g.URI("quiet"), f.dir+"/out.img")
		process.Run(t, "cmp", f.dir+"/quiet.img", f.dir+"/out.img")
	}
	for i := range f.nodes {
		upgrade(i, process.Firn)
	}
	upgrade(0, old)
	f.settle()
	f.finish()
}

// TestUpgradeWithBackups upgrades a cluster of 53edff99 under load. It has a clone, a volume in the trash and a
// backup. Each build restores what the other has backed up.
func TestUpgradeWithBackups(t *testing.T) {
	old := process.Released(t, "53edff99")
	f := startReleased(t, old)
	store := "file://" + t.TempDir()
	run := func(program string, args ...string) {
		t.Helper()
		process.Run(t, program, append(args, "--api", f.gateways[0].API)...)
	}
	restores := func(program, to string) {
		t.Helper()
		run(program, "restore", store, "quiet", "--to", filepath.Join(f.dir, to))
		process.Run(t, "cmp", f.dir+"/quiet.img", filepath.Join(f.dir, to))
	}
	run(old, "snapshot", "create", "quiet@a")
	run(old, "volume", "clone", "quiet@a", "clone")
	run(old, "volume", "rm", "clone", "--yes")
	run(old, "backup", "quiet", store)
	restores(process.Firn, "first.raw")
	for i := range f.nodes {
		f.upgrade(&f.nodes[i], process.Firn)
	}
	run(process.Firn, "backup", "quiet", store) // through a gateway of the release
	for i := range f.gateways {
		f.upgrade(&f.gateways[i], process.Firn)
	}
	run(process.Firn, "trash", "restore", "clone")
	process.Run(t, "nbdcopy", f.gateways[0].URI("clone"), f.dir+"/clone.img")
	process.Run(t, "cmp", f.dir+"/quiet.img", f.dir+"/clone.img")
	image(t, f.dir+"/quiet.img", 32<<20, 11)
	process.Run(t, "nbdcopy", f.dir+"/quiet.img", f.gateways[0].URI("quiet"))
	run(process.Firn, "backup", "quiet", store)
	withoutCluster(t, "backup", "verify", store)
	restores(process.Firn, "second.raw")
	restores(old, "third.raw")
	f.settle()
	f.finish()
}

// startReleased is like startField, with another build of firn, and without proxies. The volume
// "quiet" has the content of quiet.img in the cluster's folder, and is not in use. more has further
// arguments for the nodes.
func startReleased(t *testing.T, program string, more ...string) *field {
	t.Helper()
	dir := t.TempDir()
	f := &field{cluster: &cluster{t: t, dir: dir}}
	f.etcd, f.etcdURL = process.Etcd(t, filepath.Join(dir, "etcd"))
	for i := range f.nodes {
		args := append([]string{"--disk", fmt.Sprintf("%s/node%d=20G", dir, i+1), "--zone", fmt.Sprintf("z%d", i+1)},
			more...)
		f.nodes[i] = process.ServeBy(t, program, process.NodeArgs(t, f.etcdURL, i+1, args...)...)
	}
	for i := range f.gateways {
		f.gateways[i] = process.ServeBy(t, program, process.GatewayArgs(t, f.etcdURL, dir, fmt.Sprintf("gw%d", i+1))...)
	}
	for _, volume := range []string{"v", "quiet"} {
		process.Run(t, program, "volume", "create", volume, "32M", "--api", f.gateways[0].API)
	}
	image(t, dir+"/quiet.img", 32<<20, 9)
	process.Run(t, "nbdcopy", dir+"/quiet.img", f.gateways[0].URI("quiet"))
	f.dev = roam(t, "v", f.gateways[0].NBD, f.gateways[1].NBD)
	f.load = stamp.NewLoad(stamp.Options{Seed: 10, Sectors: 32 << 20 / stamp.SectorBytes, Workers: 8, MaxSectors: 64,
		ReadPercent: 40, TrimPercent: 5, ErrorsEnd: true})
	f.goOn, f.stop = background(t, f.load, f.dev)
	f.goOn(100)
	return f
}

// upgrade restarts a process with another build and further arguments, as an operator does: once the
// cluster is healthy.
func (f *field) upgrade(r **process.Role, program string, more ...string) {
	f.t.Helper()
	f.settle()
	if err := (*r).Stop(); err != nil {
		f.t.Errorf("stop: %v", err)
	}
	f.goOn(50)
	*r = (*r).As(program, more...)
	f.goOn(50)
}
