package coordinator

import (
	"context"
	"maps"
	"slices"
	"time"

	"firn.io/firn/cluster/leaders"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// The pause between two surveys of the leaders grows with the cluster, as their cost does.
const (
	shortestSurveyPause = time.Second
	longestSurveyPause  = 3 * time.Second
	surveyPausePerGroup = 500 * time.Microsecond
)

// Director carries orders about leaders to nodes.
type Director interface {
	// NodeLeaders is called on the coordinator's loop, and calls done there once, later.
	NodeLeaders(ctx context.Context, id block.NodeID, o leaders.Order, done func(leaders.Report, error))
}

// leaderPlacer surveys the nodes over and over, and tells them which leaders to move and what is slow (C8, C9).
type leaderPlacer struct {
	term     *leaderTerm
	planner  *leaders.Planner
	detector leaders.Detector
}

func (l *leaderTerm) placeLeaders() {
	if l.c.cfg.Director != nil {
		(&leaderPlacer{term: l, planner: leaders.NewPlanner()}).later()
	}
}

func (p *leaderPlacer) pause() time.Duration {
	return min(longestSurveyPause, max(shortestSurveyPause, time.Duration(len(p.term.view.groups))*surveyPausePerGroup))
}

func (p *leaderPlacer) later() { p.term.c.cfg.Loop.After(p.pause(), p.survey) }

func (p *leaderPlacer) survey() {
	l, disks := p.term, 0
	if l.over {
		return
	}
	for id := range l.view.live {
		disks += len(l.view.nodes[id].Disks)
	}
	if !l.ready() || disks < 2 {
		p.later()
		return
	}
	reports, waiting := map[block.NodeID]leaders.Report{}, len(l.view.live)
	for _, id := range slices.Sorted(maps.Keys(l.view.live)) {
		l.c.cfg.Director.NodeLeaders(l.ctx, id, leaders.Order{Survey: true}, func(r leaders.Report, err error) {
			if err == nil { // nodes that are silent, or of an older build, neither give leaders nor get any
				reports[id] = r
			}
			if waiting--; waiting == 0 && !l.over {
				p.decide(reports)
				p.later()
				if reports[l.c.cfg.Node].Links.Lasting {
					l.c.resign()
				}
			}
		})
	}
}

func (p *leaderPlacer) decide(reports map[block.NodeID]leaders.Report) {
	l, now, nodes := p.term, p.term.c.cfg.Loop.Now(), slices.Sorted(maps.Keys(reports))
	p.detector.Observe(now, p.pause(), reports)
	slow, led := p.detector.Verdicts(), map[block.GroupID]leaders.Group{}
	for _, id := range nodes {
		if bad := reports[id].Links.Lasting; bad != l.view.badLinks[id] {
			l.view.badLinks[id] = bad
			l.schedule()
		}
		for _, d := range reports[id].Demands {
			p.planner.Note(now, d)
		}
		for _, g := range reports[id].Led {
			if g.Term > led[g.Group].Term && l.view.load[g.Group] > 0 {
				led[g.Group] = p.describe(g, id, reports, slow[id])
			}
		}
	}
	var groups []leaders.Group
	for _, id := range slices.Sorted(maps.Keys(led)) {
		groups = append(groups, led[id])
	}
	moves := p.planner.Plan(now, groups, func(id block.VolumeID) []block.GroupID {
		v := l.view.volumes[id]
		return v.Groups()
	})
	for _, id := range nodes {
		o := leaders.Order{Moves: moves[id], Slow: slow[id], Probe: p.detector.WantsProbes(now)}
		if len(o.Moves)+len(o.Slow)+len(reports[id].Slow) > 0 || o.Probe {
			// The next survey shows what has come of it.
			l.c.cfg.Director.NodeLeaders(l.ctx, id, o, func(leaders.Report, error) {})
		}
	}
}

// describe completes a leader's report of its group with what the catalog and the other members say.
func (p *leaderPlacer) describe(led leaders.Led, leader block.NodeID, reports map[block.NodeID]leaders.Report,
	slow []leaders.Verdict) leaders.Group {
	view := p.term.view
	g, m := leaders.Group{Led: led, Leader: leader}, view.groups[led.Group]
	g.Successors, g.Occupied = nil, led.Occupied || m.Joining() || len(m.Surplus) > 0
	for _, r := range m.Replicas {
		report := reports[r.Node]
		g.Restarted = g.Restarted || report.Starting
		works := func(d leaders.DiskReport) bool { return d.Disk == r.Disk && !d.Blocked }
		parted := func(o meta.ReplicaMeta) bool { return slices.Contains(report.Links.Parted, o.Node) }
		switch {
		case r.Joining || r.Dead():
		case r.Node == leader:
			g.Slow = leaders.Covers(slow, r.Disk)
		case r.Leaving || slices.Contains(m.Surplus, r.Replica) || view.drains.Has(r.Node, r.Disk):
		case report.Starting || report.Stopping || p.detector.Suspects(r.Node, r.Disk):
		case report.Links.Impaired || slices.ContainsFunc(m.Replicas, parted):
		case slices.Contains(led.Successors, r.Node) && slices.ContainsFunc(report.Disks, works):
			g.Successors = append(g.Successors, r.Node)
		}
	}
	return g
}
