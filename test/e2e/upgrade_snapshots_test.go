//go:build system || long

package e2e

import (
	"fmt"
	"path/filepath"
	"testing"

	"firn.io/firn/test/process"
)

// TestUpgradeWithSnapshots upgrades the nodes of a cluster that has snapshots, one after the other.
// Until the last one is upgraded, a node can go back. Afterwards the older build refuses its disk.
func TestUpgradeWithSnapshots(t *testing.T) {
	old, dir := process.Released(t, "25aaf92a"), t.TempDir()
	_, etcd := process.Etcd(t, filepath.Join(dir, "etcd"))
	var nodes [3]*process.Role
	for i := range nodes {
		nodes[i] = process.ServeBy(t, old,
			process.NodeArgs(t, etcd, i+1, "--disk", fmt.Sprintf("%s/node%d=1G", dir, i+1))...)
	}
	g := process.Gateway(t, etcd, dir, "gw", "--memory", "0")
	g.Command("volume", "create", "v", "16M", "--replicas", "3")

	// Round n writes n over the first (16 - n) x 60 KiB, so that extents are overwritten in part.
	rounds := 0
	round := func() {
		t.Helper()
		rounds++
		process.Run(t, "qemu-io", "-f", "raw", g.URI("v"),
			"-c", fmt.Sprintf("write -P %d 0 %dk", rounds, (16-rounds)*60))
		g.Command("snapshot", "create", fmt.Sprint("v@", rounds))
		for n := 1; n <= rounds; n++ {
			args := []string{"-r", "-f", "raw", g.URI(fmt.Sprint("v@", n)),
				"-c", fmt.Sprintf("read -P %d 0 %dk", n, (16-n)*60)}
			for older := 1; older < n; older++ {
				args = append(args, "-c", fmt.Sprintf("read -P %d %dk 60k", older, (15-older)*60))
			}
			process.Run(t, "qemu-io", args...)
		}
	}
	stop := func(i int) {
		t.Helper()
		if err := nodes[i].Stop(); err != nil {
			t.Fatal(err)
		}
	}
	round()
	round()
	for _, step := range []struct {
		node    int
		program string
	}{{0, process.Firn}, {1, process.Firn}, {0, old}, {0, process.Firn}, {2, process.Firn}} {
		stop(step.node)
		nodes[step.node] = nodes[step.node].As(step.program)
		round()
	}
	for i := range nodes { // each stop makes a checkpoint
		stop(i)
		nodes[i] = nodes[i].Again()
		round()
	}
	stop(0)
	refusing := process.Launch(t, old, nodes[0].Args()...)
	refusing.Await(refusing.Stderr, "this build knows versions up to 3")
}
