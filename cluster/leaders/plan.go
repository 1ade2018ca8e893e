package leaders

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

const (
	// After a move, a group rests. The rest doubles with each move, until there was none for restForgotten. The
	// longest one outlasts the tier's grace period, which begins anew with each leader.
	firstRest     = 2 * time.Second
	longestRest   = 20 * time.Minute
	restForgotten = 30 * time.Minute
	// evenAfter is how long a group must have had its leader before it moves just to even out the nodes.
	evenAfter = 10 * time.Second
	// maxMoves bounds the leaderships that a node hands over after one survey.
	maxMoves = 64
)

// Group is a group as a Planner needs it. Its Successors are only those that may get leaders.
type Group struct {
	Led
	Leader block.NodeID
	// Slow means that the leader's disk or node is.
	Slow bool
	// Restarted means that the node of a member has just started, which explains the moves before and after.
	Restarted bool
}

// groupHistory is what keeps a group from flapping.
type groupHistory struct {
	term               uint64
	since, seen, moved clock.Instant
	rest               time.Duration
	mainUser           string
}

// groupPlan is a group while a plan is made.
type groupPlan struct {
	Group
	*groupHistory
	users   []groupUser
	choices []block.NodeID
	target  block.NodeID
}

// Planner chooses the leaders. It plans from where they are, and prefers that among equals.
type Planner struct {
	uses    map[useKey]*volumeUse
	history map[block.GroupID]*groupHistory
}

// NewPlanner returns a planner that knows of no demand.
func NewPlanner() *Planner {
	return &Planner{uses: map[useKey]*volumeUse{}, history: map[block.GroupID]*groupHistory{}}
}

// Plan returns the moves that each node should make now, and counts them as made.
func (p *Planner) Plan(now clock.Instant, groups []Group,
	groupsOf func(block.VolumeID) []block.GroupID) map[block.NodeID][]Move {
	plans, byID := make([]*groupPlan, len(groups)), map[block.GroupID]*groupPlan{}
	for i, g := range groups {
		plans[i] = p.begin(now, g)
		byID[g.Group] = plans[i]
	}
	maps.DeleteFunc(p.history, func(_ block.GroupID, h *groupHistory) bool { return now.Sub(h.seen) > restForgotten })

	uses := p.currentUses(now)
	spans := make([][]*groupPlan, len(uses))
	for i, u := range uses {
		ids, weight := groupsOf(u.volume), u.weight(now)
		for _, id := range ids {
			if g := byID[id]; g != nil {
				g.addUse(u, weight/float64(len(ids)))
				spans[i] = append(spans[i], g)
			}
		}
	}
	var used, idle []*groupPlan
	for _, g := range plans {
		if g.chooseMainUser(); len(g.users) == 0 {
			idle = append(idle, g)
			continue
		}
		g.narrow()
		used = append(used, g)
	}
	var volumes []volumePlan
	for i, u := range uses {
		own := slices.DeleteFunc(spans[i], func(g *groupPlan) bool { return g.mainUser != u.gateway })
		if len(own) == 0 {
			u.home = 0
			continue
		}
		volumes = append(volumes, volumePlan{u, own})
	}
	gather(volumes)
	even(now, used)
	even(now, idle)

	moves := map[block.NodeID][]Move{}
	for _, g := range plans {
		if g.target != g.Leader && g.mayMove(now) && len(moves[g.Leader]) < maxMoves {
			moves[g.Leader] = append(moves[g.Leader], Move{Group: g.Led.Group, Term: g.Term, To: g.target})
			if g.moved = now; !g.Slow || g.rest == 0 {
				g.rest = min(longestRest, max(firstRest, 2*g.rest))
			}
		}
	}
	return moves
}

func (p *Planner) begin(now clock.Instant, g Group) *groupPlan {
	h := p.history[g.Group]
	if h == nil {
		h = &groupHistory{}
		p.history[g.Group] = h
	}
	if h.seen = now; h.term != g.Term {
		h.term, h.since = g.Term, now
	}
	if g.Restarted || now.Sub(h.moved) > restForgotten {
		h.rest = min(h.rest, firstRest)
	}
	plan := &groupPlan{Group: g, groupHistory: h, target: g.Leader, choices: slices.Clone(g.Successors)}
	if !g.Slow || len(plan.choices) == 0 {
		plan.choices = append(plan.choices, g.Leader)
	}
	return plan
}

func (g *groupPlan) mayMove(now clock.Instant) bool {
	if g.Slow {
		return now.Sub(g.moved) >= min(g.rest, firstRest)
	}
	return !g.Occupied && now.Sub(g.moved) >= g.rest
}

// even gives each group one of its choices. It moves a leader that could stay only to a node with at least two fewer,
// so such moves come to an end.
func even(now clock.Instant, groups []*groupPlan) {
	count := map[block.NodeID]int{}
	for _, g := range groups {
		count[g.target]++
	}
	for _, g := range groups {
		to := slices.MinFunc(g.choices,
			func(a, b block.NodeID) int { return cmp.Or(count[a]-count[b], cmp.Compare(a, b)) })
		if !slices.Contains(g.choices, g.target) ||
			count[g.target] >= count[to]+2 && now.Sub(g.since) >= evenAfter && g.mayMove(now) {
			count[g.target]--
			count[to]++
			g.target = to
		}
	}
}
