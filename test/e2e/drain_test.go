//go:build system || long

package e2e

import (
	"encoding/json"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"

	"firn.io/firn/test/process"
	"firn.io/firn/test/stamp"
)

// hall is a cluster whose nodes come and go, under a stamped load.
type hall struct {
	*cluster
	nodes map[int]*process.Role
	goOn  func(n uint64)
	kills map[string]int // by the part that the node had, and the state of the copy
}

// hallStatus is the part of `firn status --json` that tells what moves.
type hallStatus struct {
	Nodes []struct {
		ID       int
		Replicas int
		Retired  int `json:"retired_replicas"`
		Given    int `json:"given_replicas"`
	}
	Repairs []struct {
		Node  int
		From  int `json:"from_node"`
		Old   int `json:"replaces_node"`
		State string
	}
	Backlog  *struct{ Replicas int }
	Groups   int
	Problems []struct{ What string }
}

func (h *hall) status() (s hallStatus) {
	h.t.Helper()
	process.Until(h.t, "a status with nodes", func() bool { // it has none if etcd answers late
		s = hallStatus{}
		if err := json.Unmarshal([]byte(h.gateway.Command("status", "--json")), &s); err != nil {
			h.t.Fatal(err)
		}
		return len(s.Nodes) > 0
	})
	return s
}

func (h *hall) add(id int) {
	h.nodes[id] = process.Node(h.t, h.etcdURL, id, "--disk", fmt.Sprintf("%s/node%d=4G", h.dir, id))
}

var leading = regexp.MustCompile(`(?m)^firn_coordinator_leading\S* 1$`)

// coordinator returns the node that is elected, or 0.
func (h *hall) coordinator() int {
	for _, id := range slices.Sorted(maps.Keys(h.nodes)) {
		if leading.MatchString(page(h.t, h.nodes[id], "/metrics")) {
			return id
		}
	}
	return 0
}

// await waits for done. Meanwhile it kills the target of a copy, its source and the coordinator, each
// once per observed state of a copy. The short variant kills each of them only once.
func (h *hall) await(what string, done func(hallStatus) bool) {
	h.t.Helper()
	killed := map[string]bool{}
	for finished := false; !finished; { // each kill gets its own patience
		process.Until(h.t, what, func() bool {
			h.goOn(10)
			s := h.status()
			if finished = len(s.Repairs) == 0 && s.Backlog == nil && done(s); finished {
				return true
			}
			for _, r := range s.Repairs {
				for _, part := range []string{"coordinator", "target", "source"} {
					step := part + ", " + r.State
					if killed[step] || !long && h.kills[part] > 0 {
						continue
					}
					id := r.Node
					switch part {
					case "source":
						id = max(r.From, r.Old, 1)
					case "coordinator":
						id = h.coordinator()
					}
					if h.nodes[id] != nil {
						killed[step] = true
						h.kills[part]++
						h.t.Logf("%s: killing node %d: %s", what, id, step)
						h.nodes[id].Kill()
						h.nodes[id] = h.nodes[id].Again()
						return true
					}
				}
			}
			return false
		})
	}
}

// refused runs a command that must fail with a text.
func (h *hall) refused(text string, args ...string) {
	h.t.Helper()
	r := process.Try(h.t, process.Firn, append(args, "--api", h.gateway.API)...)
	if r.Exit == 0 || !strings.Contains(r.Stderr, text) {
		h.t.Errorf("%v: exit %d, %s%s; want %q", args, r.Exit, r.Stdout, r.Stderr, text)
	}
}

// TestHardwareIsReplaced: one server becomes three, and then two of these are replaced by others. A
// client writes all the while, and nodes are killed in the middle of the moves.
func TestHardwareIsReplaced(t *testing.T) {
	t.Parallel()
	h := &hall{cluster: &cluster{t: t, dir: t.TempDir()}, nodes: map[int]*process.Role{}, kills: map[string]int{}}
	h.etcd, h.etcdURL = process.Etcd(t, h.dir+"/etcd")
	h.add(1)
	h.gateway = process.Gateway(t, h.etcdURL, h.dir, "gw1", "--memory", "0")
	h.gateway.Command("volume", "create", "v", "1G", "--replicas", "1")
	if long { // so that copies last long enough to be seen
		process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 7 128M 640M", h.gateway.URI("v"))
	}
	load := stamp.NewLoad(stamp.Options{Seed: 31, Sectors: 128 << 20 / stamp.SectorBytes, Workers: 2,
		MaxSectors: 512, ReadPercent: 30, TrimPercent: 2, ErrorsEnd: true})
	dev := dialVolume(t, h.gateway.NBD, "v", 2)
	var stop func() error
	h.goOn, stop = background(t, load, dev)
	h.goOn(1000)
	h.refused("add a node first", "node", "drain", "1")
	h.refused("node", "volume", "set", "v", "replicas=3")

	h.add(2)
	h.add(3)
	awaitOutput(t, h.gateway, "health", 0, "firn volume set v replicas=3")
	h.gateway.Command("volume", "set", "v", "replicas=3")
	h.await("three replicas", func(s hallStatus) bool {
		return s.Nodes[1].Given == s.Groups && s.Nodes[2].Given == s.Groups
	})
	h.refused("add a node first", "node", "drain", "1")
	h.refused("there is no node 9", "node", "drain", "9")

	h.add(4)
	h.gateway.Command("node", "drain", "1")
	if s := h.status(); s.Backlog == nil || s.Backlog.Replicas == 0 {
		t.Errorf("the status does not sum up the drain: %+v", s)
	}
	h.gateway.Command("node", "drain", "1") // again, while replicas move
	h.refused("add a node first", "node", "drain", "2")
	h.add(5)
	h.gateway.Command("node", "drain", "2")
	h.refused("is running", "node", "rm", "1")
	h.await("nodes 1 and 2 to be empty", func(s hallStatus) bool {
		return s.Nodes[0].Replicas+s.Nodes[0].Retired+s.Nodes[1].Replicas+s.Nodes[1].Retired == 0
	})
	for id := 1; id <= 2; id++ {
		if err := h.nodes[id].Stop(); err != nil {
			t.Errorf("stop of node %d: %v", id, err)
		}
		h.gateway.Command("node", "rm", fmt.Sprint(id))
	}
	process.Until(t, "a cluster of three nodes without problems", func() bool {
		s := h.status()
		return len(s.Nodes) == 3 && !slices.ContainsFunc(s.Problems,
			func(p struct{ What string }) bool { return !strings.Contains(p.What, "etcd is version") })
	})
	if len(h.kills) < 3 {
		t.Errorf("not every part was killed: %v", h.kills)
	}

	h.nodes[3].Kill() // only the new nodes are left
	h.goOn(50)
	if err := stop(); err != nil {
		t.Fatalf("the load: %v", err)
	}
	verify(t, load, dev)
	if long {
		process.Run(t, "qemu-io", "-f", "raw", "-c", "read -P 7 128M 640M", h.gateway.URI("v"))
	}
}

func TestClusterMovesToDevices(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	onDevice := func() []string { return []string{"--disk", newRawDisk(t, 4096).name, "--notes", dir + "/notes"} }
	disks := [][]string{{"--disk", dir + "/1=1G"}, append(onDevice(), "--disk", dir+"/2=1G"), onDevice(), onDevice()}
	c := startClusterOf(t, dir, func(i int) []string { return disks[i] })
	c.gateway.Command("volume", "create", "v", "32M")
	load := stamp.NewLoad(stamp.Options{Seed: 3, Sectors: 32 << 20 / stamp.SectorBytes, Workers: 2, MaxSectors: 32,
		ReadPercent: 40, TrimPercent: 5, ErrorsEnd: true})
	dev := dialVolume(t, c.gateway.NBD, "v", 1)
	goOn, stop := background(t, load, dev)
	goOn(500)
	for _, n := range c.nodes {
		n.Kill()
	}
	for i := range c.nodes {
		c.startNode(i)
	}
	goOn(500)
	if err := stop(); err != nil {
		t.Fatal(err)
	}
	process.Node(t, c.etcdURL, 4, disks[3]...)
	awaitOutput(t, c.gateway, "node drain 1", 0)
	h := hall{cluster: c}
	process.Until(t, "the drain", func() bool {
		s := h.status()
		return len(s.Repairs) == 0 && s.Nodes[0].Given == 0 && s.Nodes[0].Replicas == 0
	})
	c.nodes[0].Kill()
	c.nodes[1].Kill()
	c.gateway.Kill() // with its cache
	c.gateway = c.gateway.Again()
	verify(t, load, dialVolume(t, c.gateway.NBD, "v", 1))
}
