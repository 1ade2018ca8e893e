//go:build system || long

package e2e

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/test/process"
)

// Two of three nodes are lost with etcd's majority. They return after the rescue, and are then replaced.
func TestRescue(t *testing.T) {
	c := startCluster(t)
	fails := func(exit int, text string, args ...string) {
		t.Helper()
		if r := process.Try(t, process.Firn, args...); r.Exit != exit || !strings.Contains(r.Stderr, text) {
			t.Fatalf("firn %v: want status %d and %q, got %+v", args, exit, text, r)
		}
	}
	data := bytes.Repeat([]byte("the last copy..."), 1<<16)
	write := func() {
		t.Helper()
		dev := dialVolume(t, c.gateway.NBD, "v", 1)
		defer dev.abort()
		if err := dev.WriteAt(t.Context(), data, 0); err != nil {
			t.Fatal(err)
		}
	}
	compare := func(name string) {
		t.Helper()
		dev, got := dialVolume(t, c.gateway.NBD, name, 1), make([]byte, len(data))
		defer dev.abort()
		if err := dev.ReadAt(t.Context(), got, 0); err != nil || !bytes.Equal(got, data) {
			t.Fatalf("%s differs: %v", name, err)
		}
	}
	c.gateway.Command("volume", "create", "v", "64M")
	c.gateway.Command("volume", "create", "single", "64M", "--replicas", "1")
	fails(2, "nothing to rescue", "rescue", "-y", "--api", c.gateway.API)
	c.nodes[2].Kill() // so node 1 has all that is acknowledged
	write()
	c.nodes[1].Kill()
	c.etcd.Kill()
	fails(6, "--force-new-cluster", "rescue", "-y", "--api", c.gateway.API)
	theirs := filepath.Join(c.dir, "their-etcd")
	if err := os.CopyFS(theirs, os.DirFS(filepath.Join(c.dir, "etcd"))); err != nil {
		t.Fatal(err)
	}
	process.Launch(t, "etcd", append(c.etcd.Args(), "--force-new-cluster")...)
	process.Until(t, "the plan is shown", func() bool {
		r := process.Try(t, process.Firn, "rescue", "--dry-run", "--api", c.gateway.API)
		return r.Exit == 0 && strings.Contains(r.Stdout, api.RescueBehind)
	})
	fails(2, "STAY OFF", "rescue", "--api", c.gateway.API)

	var got api.RescuePlan
	out := c.gateway.Command("rescue", "-y", "--json")
	if err := json.Unmarshal([]byte(out), &got); err != nil || got.Era != 1 || len(got.Gone) != 2 ||
		len(got.Volumes) != 2 || got.Volumes[0].State != api.RescueLost || got.Volumes[1].State != api.RescueBehind {
		t.Fatalf("%v:\n%s", err, out)
	}
	compare("v")
	slices.Reverse(data)
	write()
	if r := process.Try(t, process.Firn, "health", "--api", c.gateway.API); !strings.Contains(r.Stdout, "1 of its 3") {
		t.Errorf("health does not miss the replicas: %+v", r)
	}
	c.gateway.Command("volume", "create", "new", "64M")
	c.gateway.Command("volume", "rm", "single", "--now", "--yes")

	// One learns of it from etcd. The other has the old etcd, and learns of it from the survivor.
	fails(12, "To join anew", c.nodes[1].Args()...)
	_, url := process.Etcd(t, theirs)
	args := slices.Clone(c.nodes[2].Args())
	args[slices.Index(args, c.etcdURL)] = url
	fails(12, "To join anew", args...)

	for id := 4; id <= 5; id++ {
		process.Node(t, c.etcdURL, id, "--disk", fmt.Sprintf("%s/node%d=20G", c.dir, id), "--zone", fmt.Sprint("z", id))
	}
	store, err := meta.OpenEtcd(t.Context(), meta.EtcdConfig{Endpoints: []string{c.etcdURL}})
	if err != nil {
		t.Fatal(err)
	}
	defer store.Close()
	process.Until(t, "the volume has three replicas", func() bool {
		v, err := meta.FindVolume(t.Context(), store, "v")
		return err == nil && !slices.ContainsFunc(v.Groups(), func(id block.GroupID) bool {
			g, err := meta.GetGroup(t.Context(), store, id)
			return err != nil || len(g.Replicas) < 3 || !g.Complete()
		})
	})
	c.nodes[0].Kill()
	compare("v")
}
