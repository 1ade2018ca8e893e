package node

import (
	"cmp"
	"slices"
	"time"

	"firn.io/firn/cluster/leaders"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/latency"
	"firn.io/firn/internal/loop"
)

const (
	// startingFor is how long a node gets no leaders after its start. Gateways connect again meanwhile.
	startingFor = 3 * time.Second
	// verdictLasts is how long a verdict counts if no coordinator repeats it.
	verdictLasts = 30 * time.Second
	// lagEvery is the mean interval at which the node measures how late a timer is.
	lagEvery = 200 * time.Millisecond
)

// leaderAgent is the node's part in placing leaders and finding slow disks. It measures and obeys; package leaders
// decides.
type leaderAgent struct {
	node    *Node
	started clock.Instant

	demands []leaders.Demand // since the last survey, oldest first
	items   int              // of demands
	lag     latency.Total    // since the last survey; changed on the network's loop
	lagging bool             // a timer for lag is set
	asked   clock.Instant    // when the last survey came

	slow   []leaders.Verdict
	slowAt clock.Instant
}

// diskLatency holds a disk's measurements, except for those of its log. It is changed on the disk's loop.
type diskLatency struct {
	reads     latency.Histogram
	readBytes uint64
	probes    latency.Total
	probing   bool
	reported  leaders.DiskReport // the totals at the last survey
}

func (l *diskLatency) read(took time.Duration, blocks int) {
	if blocks > 0 {
		l.reads.Add(took)
		l.readBytes += uint64(blocks) * block.Size
	}
}

// serve answers ReqDemand and ReqLeaders.
func (a *leaderAgent) serve(q *wire.Request) wire.Response {
	answer := a.takeOrder
	if q.Kind == wire.ReqDemand {
		answer = a.takeDemand
	}
	body, err := answer(q.Body)
	if err != nil {
		return wire.Response{Status: wire.StatusInvalid, Text: err.Error()}
	}
	return wire.Response{Status: wire.StatusOK, Health: body}
}

func (a *leaderAgent) takeDemand(body []byte) ([]byte, error) {
	d, err := leaders.Decode[leaders.Demand](body)
	if err != nil {
		return nil, err
	}
	if len(d.Volumes) > 0 {
		a.demands, a.items = append(a.demands, d), a.items+d.Items()
	}
	for a.items > leaders.MaxDemandItems {
		a.items -= a.demands[0].Items()
		a.demands = slices.Delete(a.demands, 0, 1)
	}
	n := a.node
	return leaders.Encode(leaders.Standing{Boot: n.cfg.Boot, Slow: a.allVerdicts(),
		Fetched: n.tier.Counters().Fetched, Findings: n.findings(d.Inquiry)}), nil
}

func (a *leaderAgent) takeOrder(body []byte) ([]byte, error) {
	n := a.node
	o, err := leaders.Decode[leaders.Order](body)
	switch {
	case err != nil:
		return nil, err
	case n.stopping:
		return leaders.Encode(leaders.Report{Stopping: true}), nil
	case o.Survey:
		return leaders.Encode(a.report()), nil
	}
	a.setVerdicts(o.Slow)
	for _, m := range o.Moves {
		if rep := n.replicas[m.Group]; rep != nil && rep.leading() && rep.group.Term() == m.Term &&
			rep.group.HandOver(m.To) {
			n.counters.Handovers++
		}
	}
	for _, d := range n.disks {
		if o.Probe && d.usable() {
			d.probe()
		}
	}
	return leaders.Encode(leaders.Report{}), nil
}

func (a *leaderAgent) verdicts() []leaders.Verdict {
	if len(a.slow) == 0 || a.node.loop.Now().Sub(a.slowAt) > verdictLasts {
		return nil
	}
	return a.slow
}

// allVerdicts adds the node's own verdict to the coordinator's. A process that runs late also measures its links as
// slow.
func (a *leaderAgent) allVerdicts() []leaders.Verdict {
	all := a.verdicts()
	lags := slices.ContainsFunc(all, func(v leaders.Verdict) bool { return v.Symptom == leaders.Lag })
	if v, impaired := a.node.links.Verdict(); impaired && !lags {
		return append(slices.Clip(all), v)
	}
	return all
}

func (a *leaderAgent) setVerdicts(slow []leaders.Verdict) {
	for _, d := range a.node.disks {
		switch was, is := leaders.Covers(a.slow, d.id), leaders.Covers(slow, d.id); {
		case is && !was:
			d.logger().Info("the disk or its node is much slower than its peers; leaders and reads go elsewhere")
		case was && !is:
			d.logger().Info("the disk no longer counts as slow")
		}
	}
	a.slow, a.slowAt = slow, a.node.loop.Now()
}

func (a *leaderAgent) report() leaders.Report {
	n := a.node
	a.asked = n.loop.Now()
	r := leaders.Report{Starting: a.asked.Sub(a.started) < startingFor, Lag: a.lag, Demands: a.demands,
		Slow: a.verdicts(), Links: n.links.State()}
	a.lag, a.demands, a.items = latency.Total{}, nil, 0
	if !a.lagging {
		a.measureLag()
	}
	for _, d := range n.disks {
		if d.failed == nil {
			r.Disks = append(r.Disks, d.reportLatency())
		}
	}
	occupied := n.tier.Occupied()
	for _, rep := range n.sorted() {
		if !rep.leading() || len(rep.group.Conf().Members) == 1 || len(r.Led) == leaders.MaxGroups {
			continue
		}
		led := leaders.Led{Group: rep.key.Group, Term: rep.group.Term(), Occupied: occupied[rep.key.Group]}
		for _, m := range rep.group.Successors() {
			led.Successors = append(led.Successors, m.Node)
		}
		r.Led = append(r.Led, led)
	}
	return r
}

// measureLag sets timers for as long as surveys come. Their intervals are random, since a fixed one would fall into
// step with a process that is throttled in cycles.
func (a *leaderAgent) measureLag() {
	l := cmp.Or(a.node.cfg.Wire, a.node.loop)
	if a.lagging = !a.node.stopping && l.Now().Sub(a.asked) < verdictLasts; !a.lagging {
		return
	}
	wait := lagEvery/2 + time.Duration(l.Rand().Int64N(int64(lagEvery)))
	due := l.Now().Add(wait)
	l.After(wait, func() {
		a.lag.Add(max(0, l.Now().Sub(due)))
		a.measureLag()
	})
}

func (d *disk) reportLatency() leaders.DiskReport {
	l, stats := &d.latency, d.log.Stats()
	was, is := l.reported, leaders.DiskReport{Writes: stats.Latency.Total, Reads: l.reads.Total, Probes: l.probes,
		WrittenBytes: stats.BatchBlocks * block.Size, ReadBytes: l.readBytes + d.log.BackgroundReadBytes()}
	l.reported = is
	return leaders.DiskReport{
		Disk:         d.id,
		Writes:       is.Writes.Since(was.Writes),
		Reads:        is.Reads.Since(was.Reads),
		Probes:       is.Probes.Since(was.Probes),
		WrittenBytes: is.WrittenBytes - was.WrittenBytes,
		ReadBytes:    is.ReadBytes - was.ReadBytes,
		Copying:      d.node.sender.Uses(d) || d.scrubber.Fast(),
		Blocked:      d.hang.turns > 0 || d.health().State >= wire.DiskFull,
	}
}

// probe times a trial read.
func (d *disk) probe() {
	l := &d.latency
	if l.probing {
		return
	}
	l.probing = true
	read, began := d.log.TrialRead(), d.loop.Now()
	var ok bool
	d.serve(loop.DiskRead, func() { ok = read() }, func() {
		if l.probing = false; ok {
			l.probes.Add(d.loop.Now().Sub(began))
		}
	})
}
