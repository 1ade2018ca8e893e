package coordinator

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/placement"
	"firn.io/firn/internal/block"
)

// yard is a catalog whose groups have data, without processes.
type yard struct {
	*catalogView
	t    *testing.T
	fill placement.Fill
	rand *rand.Rand
}

func newYard(t *testing.T, seed uint64) *yard {
	return &yard{catalogView: newView(1), t: t, fill: placement.NewFill(), rand: rand.New(rand.NewPCG(seed, 0))}
}

func (y *yard) addNode(zone string, tib ...int64) {
	n := meta.NodeMeta{ID: block.NodeID(len(y.nodes) + 1), Zone: zone}
	for i, size := range tib {
		d := meta.DiskMeta{ID: block.DiskID{byte(n.ID), byte(i)}, CapacityBytes: size << 40}
		n.Disks = append(n.Disks, d)
		y.fill.Disks[d.ID] = placement.Space{FreeBytes: d.CapacityBytes}
	}
	y.nodes[n.ID], y.live[n.ID] = n, true
}

// create creates a volume and fills its groups in part. It returns false if there is no room.
func (y *yard) create(bytes int64, replicas int) bool {
	id := len(y.volumes) + 1
	v := meta.VolumeMeta{ID: block.VolumeID{byte(id >> 8), byte(id)}, SizeBytes: bytes, Replicas: replicas,
		State: meta.Creating}
	for v.State == meta.Creating {
		p := y.plan(v, DefaultMaxGroupsPerDisk)
		for _, places := range p.create {
			g := meta.GroupMeta{ID: block.GroupID(len(y.groups) + 1), Era: 1}
			for i, at := range places {
				g.Replicas = append(g.Replicas, meta.ReplicaMeta{Node: at.Node, Disk: at.Disk,
					Replica: block.ReplicaID(i + 1), Created: true})
			}
			y.groups[g.ID] = g
			y.fill.Groups[g.ID] = 0
		}
		switch {
		case p.spans != nil:
			v.Spans, v.State = p.spans, meta.Ready
		case p.create == nil:
			return false
		}
	}
	y.putVolume(v)
	for _, g := range v.Groups() {
		y.fill.Groups[g] += bytes / int64(len(v.Spans)*len(v.Spans[0])) * y.rand.Int64N(100) / 100
	}
	return true
}

// held returns the data on each disk.
func (y *yard) held() map[block.DiskID]int64 {
	out := map[block.DiskID]int64{}
	for id, g := range y.groups {
		for _, r := range g.Replicas {
			out[r.Disk] += y.fill.Groups[id]
		}
	}
	return out
}

// gap returns the fill of the fullest and of the emptiest disk, in percent.
func (y *yard) gap() (most, least float64) {
	held := y.held()
	least = 1000
	for d, s := range y.fill.Disks {
		percent := 100 * float64(held[d]) / float64(s.FreeBytes)
		most, least = max(most, percent), min(least, percent)
	}
	return most, least
}

// pairs returns how many pairs of the group's replicas are in one zone.
func (y *yard) pairs(g meta.GroupMeta) (n int) {
	in := map[string]int{}
	for _, r := range g.Replicas {
		if zone := y.nodes[r.Node].Zone; !r.Leaving {
			n += in[zone]
			in[zone]++
		}
	}
	return n
}

// rest lets replicas move until none does, several at a time. It returns how many moved, and how many of
// them more than once.
func (y *yard) rest() (moves, again int) {
	arrived := map[string]bool{}
	var under []block.GroupID // with a move
	for {
		var disks []placement.Disk
		for held := y.held(); disks == nil; disks = y.disks(0, 2*DefaultMaxGroupsPerDisk, true) {
			for d, s := range y.fill.Disks {
				y.fill.Disks[d] = placement.Space{FreeBytes: s.FreeBytes, TakenBytes: held[d]}
			}
		}
		if g, r, at, ok := y.chooseMove(y.fill, disks, placement.Even); ok {
			pairs := y.pairs(g)
			g.Replicas = slices.Clone(g.Replicas)
			i := slices.Index(g.Replicas, r)
			g.Replicas[i].Leaving = true
			g.LastReplica = max(g.LastReplica, block.ReplicaID(len(g.Replicas))) + 1
			g.Replicas = append(g.Replicas, meta.ReplicaMeta{Node: at.Node, Disk: at.Disk, Replica: g.LastReplica,
				Joining: true})
			nodes := map[block.NodeID]bool{}
			for _, r := range g.Replicas {
				if nodes[r.Node] {
					y.t.Fatalf("two replicas on node %d: %+v", r.Node, g)
				}
				nodes[r.Node] = true
			}
			y.groups[g.ID] = g
			if now := y.pairs(g); now > pairs {
				y.t.Fatalf("group %d has %d pairs of replicas in one zone, and had %d", g.ID, now, pairs)
			}
			if held, room := y.held()[at.Disk], y.fill.Disks[at.Disk].FreeBytes; held*100 > room*90 {
				y.t.Fatalf("a disk is filled to %d %%", held*100/room)
			}
			if moves++; moves > 40*DefaultMaxGroupsPerDisk {
				y.t.Fatal("the moves do not end")
			}
			if arrived[fmt.Sprint(g.ID, r.Disk)] {
				again++
			}
			arrived[fmt.Sprint(g.ID, at.Disk)] = true
			under = append(under, g.ID)
			continue
		}
		if len(under) == 0 {
			return moves, again
		}
		i := y.rand.IntN(len(under))
		g := y.groups[under[i]]
		under = slices.Delete(under, i, i+1)
		g.Replicas = slices.DeleteFunc(slices.Clone(g.Replicas), func(r meta.ReplicaMeta) bool { return r.Leaving })
		g.Replicas[len(g.Replicas)-1].Joining, g.Replicas[len(g.Replicas)-1].Created = false, true
		y.groups[g.ID] = g
	}
}

// TestDisksEvenOut: nodes join, and all disks end with the same fill.
func TestDisksEvenOut(t *testing.T) {
	for _, x := range []struct {
		name        string
		before, new [][]int64 // the disks of each node in TiB
		replicas    int
	}{
		{"one node, then two", [][]int64{{4}}, [][]int64{{4}}, 1},
		{"three nodes, then six", [][]int64{{4}, {4}, {4}}, [][]int64{{4}, {4}, {4}}, 3},
		{"a fourth node", [][]int64{{4}, {4}, {4}}, [][]int64{{4}}, 3},
		{"larger disks", [][]int64{{4}, {4}, {4}}, [][]int64{{16}, {16}, {8, 8}}, 3},
		{"smaller disks", [][]int64{{8}, {8}, {8}, {8}}, [][]int64{{1}, {1, 1}, {2}}, 3},
	} {
		t.Run(x.name, func(t *testing.T) {
			y := newYard(t, 1)
			for _, disks := range x.before {
				y.addNode("", disks...)
			}
			for most, _ := y.gap(); most < 60; most, _ = y.gap() {
				if !y.create(200<<30, x.replicas) {
					t.Fatal("a volume waits")
				}
			}
			for _, disks := range x.new {
				y.addNode("", disks...)
			}
			moves, again := y.rest()
			most, least := y.gap()
			t.Logf("%d moves: the disks are %.0f to %.0f %% full", moves, least, most)
			if moves == 0 || again > 0 || most-least >= 10 {
				t.Errorf("%d moves, %d of them of the same data: the disks are %.0f to %.0f %% full", moves, again,
					least, most)
			}
		})
	}
}

// stuck checks that no two disks differ by 10 points or more if a move could change that.
func (y *yard) stuck() {
	held := y.held()
	for _, to := range y.disks(0, 2*DefaultMaxGroupsPerDisk, true) {
		room := float64(y.fill.Disks[to.Disk].FreeBytes)
		for id, g := range y.groups {
			bytes := float64(y.fill.Groups[id])
			if slices.ContainsFunc(g.Replicas, func(r meta.ReplicaMeta) bool { return r.Node == to.Node }) ||
				float64(held[to.Disk])+bytes > 0.9*room {
				continue
			}
			for i, r := range g.Replicas {
				had := float64(y.fill.Disks[r.Disk].FreeBytes)
				gap := float64(held[r.Disk])/had - float64(held[to.Disk])/room
				moved := g
				moved.Replicas = slices.Clone(g.Replicas)
				moved.Replicas[i].Node = to.Node
				step := bytes/had + bytes/room
				if gap >= 0.1 && step > 0.001 && step < gap && y.pairs(moved) <= y.pairs(g) {
					y.t.Fatalf("group %d could move from node %d to node %d, %.0f points emptier", id, r.Node, to.Node,
						100*gap)
				}
			}
		}
	}
}

func TestRandomClustersEvenOut(t *testing.T) {
	all, twice := 0, 0
	for seed := range uint64(15) {
		y := newYard(t, seed)
		r := y.rand
		zones, nodes := 1+r.IntN(5), 1+r.IntN(40)
		add := func() {
			var disks []int64
			for range 1 + r.IntN(3) {
				disks = append(disks, 1<<r.IntN(4))
			}
			y.addNode(fmt.Sprint("z", r.IntN(zones)), disks...)
		}
		for range 1 + r.IntN(nodes) {
			add()
		}
		limit := 20 + 60*r.Float64()
		for most, _ := y.gap(); most < limit; most, _ = y.gap() {
			replicas := []int{1, 3, 3, 5}[r.IntN(4)]
			if len(y.nodes) < replicas {
				replicas = 1
			}
			if !y.create(1<<(36+r.IntN(6)), replicas) {
				break
			}
		}
		for len(y.nodes) < nodes {
			add()
		}
		moves, again := y.rest()
		all, twice = all+moves, twice+again
		most, least := y.gap()
		t.Logf("seed %d: %d nodes in %d zones, %d groups: after %d moves, the disks are %.0f to %.0f %% full", seed,
			nodes, zones, len(y.groups), moves, least, most)
		y.stuck()
	}
	if all < 500 || twice*500 > all {
		t.Errorf("%d moves, %d of them of data that had moved before", all, twice)
	}
}
