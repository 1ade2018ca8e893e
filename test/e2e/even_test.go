//go:build system || long

package e2e

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"firn.io/firn/test/process"
	"firn.io/firn/test/stamp"
)

// TestNewNodesFillUp: three empty nodes join three that have data, and get their share of it while a
// client writes. The cluster stays healthy.
func TestNewNodesFillUp(t *testing.T) {
	dir := t.TempDir()
	disk := func(i int) []string { return []string{"--disk", fmt.Sprintf("%s/node%d=1G", dir, i+1)} }
	c := startClusterOf(t, dir, disk)
	c.gateway.Command("volume", "create", "v", "512M")
	load := stamp.NewLoad(stamp.Options{Seed: 5, Sectors: 512 << 20 / stamp.SectorBytes, Workers: 8,
		MaxSectors: 2048, AlignSectors: 8, ReadPercent: 20, ErrorsEnd: true})
	dev := dialVolume(t, c.gateway.NBD, "v", 2)
	goOn, stop := background(t, load, dev)
	type problem struct{ Severity, What string }
	type status struct {
		Nodes []struct {
			Disks []struct {
				Live int64 `json:"live_bytes"`
				Room int64 `json:"room_bytes"`
			}
		}
		Repairs []struct {
			Reason string
		}
		Problems []problem
	}
	look := func() (s status, least, most float64) {
		t.Helper()
		process.Until(t, "a status with nodes", func() bool { // it has none if etcd answers late
			s = status{}
			if err := json.Unmarshal([]byte(c.gateway.Command("status", "--json")), &s); err != nil {
				t.Fatal(err)
			}
			return len(s.Nodes) > 0
		})
		least = 100
		for _, n := range s.Nodes {
			for _, d := range n.Disks {
				fill := 100 * float64(d.Live) / float64(max(d.Room, 1))
				least, most = min(least, fill), max(most, fill)
			}
		}
		return s, least, most
	}
	process.Until(t, "the disks to have data", func() bool {
		goOn(100)
		_, least, _ := look()
		return least > 35
	})
	for i := 3; i < 6; i++ {
		process.Node(t, c.etcdURL, i+1, disk(i)...)
	}
	moves, bad := 0, 0
	process.Until(t, "the disks to have the same fill", func() bool {
		goOn(20)
		s, least, most := look()
		for _, r := range s.Repairs {
			switch r.Reason {
			case "balance":
				moves++
			case "lost":
				t.Fatalf("a move counts as a loss: %+v", s.Repairs)
			}
		}
		// The load may overwrite faster than so small a disk is collected, with or without a move.
		if bad++; !slices.ContainsFunc(s.Problems, func(p problem) bool {
			return p.Severity == "error" && !strings.Contains(p.What, "wait for a free segment")
		}) {
			bad = 0
		}
		if bad == 2 { // one may be an election on a busy machine
			t.Fatalf("not healthy during a move: %v\n%+v", s.Problems, s.Repairs)
		}
		return len(s.Nodes) == 6 && most-least < 11 && len(s.Repairs) == 0
	})
	if err := stop(); err != nil {
		t.Fatalf("the load: %v", err)
	}
	verify(t, load, dev)
	if moves == 0 {
		t.Error("no status showed a move")
	}
}
