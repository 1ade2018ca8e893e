package leaders

import (
	"cmp"
	"maps"
	"slices"

	"firn.io/firn/internal/block"
)

// volumePlan is the use of a volume, with the groups of which its gateway is the main user.
type volumePlan struct {
	*volumeUse
	groups []*groupPlan
}

// placement has the homes of a set of volumes, and of the groups that can be led there.
type placement struct {
	volumes []block.NodeID
	groups  map[*groupPlan]block.NodeID
}

// homeLoad counts the groups that have their home on each node.
type homeLoad map[block.NodeID]int

func (l homeLoad) add(p placement, sign int) {
	for _, n := range p.groups {
		l[n] += sign
	}
}

// spread is smaller the more even the nodes are.
func (l homeLoad) spread() (squares int) {
	for _, groups := range l {
		squares += groups * groups
	}
	return squares
}

// gather chooses a home for each volume: one node that leads as many of its groups as possible, so that their requests
// share frames and syncs. A home is left for an equally good one only if the spread shrinks, so such moves end.
func gather(volumes []volumePlan) {
	var fresh, settled [][]volumePlan
	for _, set := range connected(volumes) {
		if slices.ContainsFunc(set, func(v volumePlan) bool { return v.home != 0 }) {
			settled = append(settled, set)
		} else {
			fresh = append(fresh, set)
		}
	}
	sets, load := append(fresh, settled...), homeLoad{}
	present := make([]placement, len(sets))
	for i, set := range sets {
		present[i] = load.place(set, true)
	}
	for i, set := range sets {
		before := load.spread()
		load.add(present[i], -1)
		p := load.place(set, false)
		if load.spread() >= before || len(p.groups) < len(present[i].groups) {
			load.add(p, -1)
			p = present[i]
			load.add(p, 1)
		}
		for j, v := range set {
			v.home = p.volumes[j]
			v.arrived = !slices.ContainsFunc(v.groups, func(g *groupPlan) bool { return g.Leader != v.home })
		}
		for g, home := range p.groups {
			g.target, g.choices = home, []block.NodeID{home}
		}
	}
}

// place chooses homes, and adds them to l. Among equally good nodes it takes the present home if stay is set, and
// else the one with the least load.
func (l homeLoad) place(set []volumePlan, stay bool) placement {
	p := placement{groups: map[*groupPlan]block.NodeID{}}
	for _, v := range set {
		could, does := map[block.NodeID]int{}, map[block.NodeID]int{}
		for _, g := range v.groups {
			does[g.Leader]++
			for _, n := range g.choices {
				if home, taken := p.groups[g]; !taken || home == n {
					could[n]++
				}
			}
		}
		if !v.arrived { // after that, leaders that move by themselves take the home along
			does[v.home] = len(v.groups) + 1
		}
		home := slices.MinFunc(slices.Collect(maps.Keys(could)), func(a, b block.NodeID) int {
			first, second := l[a]-l[b], does[b]-does[a]
			if stay {
				first, second = second, first
			}
			return cmp.Or(could[b]-could[a], first, second, cmp.Compare(a, b))
		})
		p.volumes = append(p.volumes, home)
		for _, g := range v.groups {
			if _, taken := p.groups[g]; !taken && slices.Contains(g.choices, home) {
				p.groups[g] = home
				l[home]++
			}
		}
	}
	return p
}

// connected returns the sets of volumes that shared groups link. A set is weighed as one: otherwise a volume would
// forever flee from the load of another that follows it.
func connected(volumes []volumePlan) [][]volumePlan {
	parent, user := make([]int, len(volumes)), map[*groupPlan]int{}
	root := func(i int) int {
		for ; parent[i] != i; i = parent[i] {
			parent[i] = parent[parent[i]]
		}
		return i
	}
	for i, v := range volumes {
		parent[i] = i
		for _, g := range v.groups {
			if j, ok := user[g]; ok {
				parent[root(j)] = i
			}
			user[g] = i
		}
	}
	sets := make([][]volumePlan, len(volumes))
	for i, v := range volumes {
		r := root(i)
		sets[r] = append(sets[r], v)
	}
	return slices.DeleteFunc(sets, func(set []volumePlan) bool { return set == nil })
}
