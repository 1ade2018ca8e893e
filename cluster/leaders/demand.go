package leaders

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

const (
	// halfLife is the age at which a request counts half.
	halfLife = 5 * time.Second
	// A volume is in use for useLasts after its requests, counted like that, were at least useFrom.
	useFrom  = 32
	useLasts = 10 * time.Minute
	// silenceLasts is how long it counts that a gateway did not hear a node. An idle gateway reports nothing.
	silenceLasts = 30 * time.Second
	// A gateway becomes a group's main user with gainShare of its requests, and stays so down to keepShare.
	gainShare, keepShare = 0.8, 0.6
)

type useKey struct {
	gateway string
	volume  block.VolumeID
}

// volumeUse is the use of one volume by one gateway.
type volumeUse struct {
	useKey
	requests  float64
	at        clock.Instant // of the last demand
	until     clock.Instant // the end of the use
	distances map[block.NodeID]Distance
	home      block.NodeID // in the last plan, or 0
	arrived   bool         // home led all groups then
}

func (u *volumeUse) weight(now clock.Instant) float64 {
	return u.requests * math.Exp2(-float64(now.Sub(u.at))/float64(halfLife))
}

// Note takes a gateway's demand.
func (p *Planner) Note(now clock.Instant, d Demand) {
	for _, v := range d.Volumes {
		key := useKey{d.Gateway, v.Volume}
		u := p.uses[key]
		if u == nil {
			u = &volumeUse{useKey: key, at: now}
			p.uses[key] = u
		}
		u.requests, u.at, u.distances = u.weight(now)+float64(v.Requests), now, d.Distances
		if u.requests >= useFrom {
			u.until = now.Add(useLasts)
		}
	}
}

// currentUses forgets what is outdated, and returns the uses in an order that does not depend on their load.
func (p *Planner) currentUses(now clock.Instant) (out []*volumeUse) {
	for key, u := range p.uses {
		quiet := now.Sub(u.at) > silenceLasts
		if quiet {
			maps.DeleteFunc(u.distances, func(_ block.NodeID, d Distance) bool { return d == Silent })
		}
		if now < u.until {
			out = append(out, u)
		} else if quiet {
			delete(p.uses, key)
		}
	}
	slices.SortFunc(out, func(a, b *volumeUse) int {
		return cmp.Or(slices.Compare(a.volume[:], b.volume[:]), cmp.Compare(a.gateway, b.gateway))
	})
	return out
}

// groupUser is a gateway that uses a group.
type groupUser struct {
	*volumeUse  // its busiest one
	most, total float64
}

func (g *groupPlan) addUse(u *volumeUse, weight float64) {
	i := slices.IndexFunc(g.users, func(o groupUser) bool { return o.gateway == u.gateway })
	if i < 0 {
		g.users = append(g.users, groupUser{u, weight, weight})
		return
	}
	user := &g.users[i]
	if user.total += weight; weight > user.most {
		user.volumeUse, user.most = u, weight
	}
}

// chooseMainUser drops the other users if one gateway sends most requests.
func (g *groupPlan) chooseMainUser() {
	was, all := g.mainUser, 0.0
	g.mainUser = ""
	for _, u := range g.users {
		all += u.total
	}
	for _, u := range g.users {
		if u.total >= gainShare*all || u.gateway == was && u.total >= keepShare*all {
			g.mainUser, g.users = u.gateway, []groupUser{u}
			return
		}
	}
}

// narrow keeps the choices that all users hear, and of those the ones that are nearest to any user.
func (g *groupPlan) narrow() {
	g.prefer(func(n block.NodeID) bool {
		return !slices.ContainsFunc(g.users, func(u groupUser) bool { return u.distances[n] == Silent })
	})
	g.prefer(func(n block.NodeID) bool {
		return slices.ContainsFunc(g.users, func(u groupUser) bool {
			return !slices.ContainsFunc(g.choices, func(o block.NodeID) bool { return u.distances[o] < u.distances[n] })
		})
	})
}

// prefer drops the choices that are not good, unless none is.
func (g *groupPlan) prefer(good func(block.NodeID) bool) {
	var kept []block.NodeID
	for _, n := range g.choices {
		if good(n) {
			kept = append(kept, n)
		}
	}
	if kept != nil {
		g.choices = kept
	}
}
