package leaders

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/latency"
)

const (
	// A measurement is bad if its mean is above slowFloor, and slowFactor times that of the peers. It is good
	// below half of that limit.
	slowFloor  = 20 * time.Millisecond
	slowFactor = 5
	// perMiB is how much longer a write may take for each MiB.
	perMiB = 5 * time.Millisecond
	// lightWork is the rate, in bytes a second, that excuses nothing. Above it, a disk that moves n times as much
	// as its peers may take n times as long.
	lightWork = 4 << 20

	// A score rises by the time that was measured as bad, and falls by twice the time that was good. From
	// suspectAt, no leaders come. From slowAt, they leave, until the score is 0 again. At confirmAt, which is
	// also the highest score, the operator is told.
	suspectAt = 2 * time.Second
	slowAt    = 6 * time.Second
	confirmAt = 18 * time.Second
	// maxStep bounds what one measurement adds, so that a single long stall is no verdict.
	maxStep = 3 * time.Second
	// evidenceLasts is how long a score stays without a measurement that is not good.
	evidenceLasts = time.Minute
)

// subject is something that can be slow.
type subject struct {
	node    block.NodeID
	disk    block.DiskID
	symptom Symptom
}

type suspicion struct {
	Verdict
	score time.Duration
	slow  bool
	at    clock.Instant // of the last evidence
}

type measurement struct {
	subject
	latency.Total
	allowed time.Duration // the part of the mean that the size of the operations explains
	bytes   uint64
	excused bool
}

// Detector compares disks and nodes with their peers. The zero value is ready for use.
type Detector struct {
	suspicions map[subject]*suspicion
	known      map[block.NodeID]bool
	probeUntil clock.Instant
}

// Observe takes the reports of a survey. They cover about the given period.
func (d *Detector) Observe(now clock.Instant, period time.Duration, reports map[block.NodeID]Report) {
	if d.known == nil {
		d.known, d.suspicions = map[block.NodeID]bool{}, map[subject]*suspicion{}
	}
	var lags, writes, reads []measurement
	for id, r := range reports {
		if !d.known[id] {
			d.known[id] = true
			d.adopt(now, id, r.Slow)
		}
		lags = append(lags, measurement{subject: subject{node: id, symptom: Lag}, Total: r.Lag})
		for _, k := range r.Disks {
			m := measurement{subject: subject{id, k.Disk, Reads}, Total: k.Probes,
				bytes: k.WrittenBytes + k.ReadBytes, excused: k.Copying}
			reads = append(reads, m)
			// Clients' reads cannot be compared: they go to few disks, and some end in the page cache.
			if k.Reads.Mean() > slowFloor || d.suspicions[m.subject] != nil {
				d.probeUntil = now.Add(slowAt)
			}
			m.symptom, m.Total = Writes, k.Writes
			m.allowed = perMiB * time.Duration(k.WrittenBytes/max(1, k.Writes.Count)) >> 20
			writes = append(writes, m)
		}
	}
	for _, all := range [][]measurement{lags, writes, reads} {
		d.compare(now, period, slices.DeleteFunc(all, func(m measurement) bool { return m.Count == 0 }))
	}
	maps.DeleteFunc(d.suspicions, func(_ subject, s *suspicion) bool {
		return s.score <= 0 || now.Sub(s.at) > evidenceLasts
	})
}

// adopt takes over the verdicts of an earlier coordinator.
func (d *Detector) adopt(now clock.Instant, node block.NodeID, verdicts []Verdict) {
	for _, v := range verdicts {
		s := &suspicion{Verdict: v, score: slowAt, slow: true, at: now}
		if v.Confirmed {
			s.score = confirmAt
		}
		d.suspicions[subject{node, v.Disk, v.Symptom}] = s
	}
}

func (d *Detector) compare(now clock.Instant, period time.Duration, all []measurement) {
	if len(all) < 2 {
		return
	}
	usual := median(all, measurement.Mean)
	work := max(float64(median(all, func(m measurement) uint64 { return m.bytes })), lightWork*period.Seconds())
	for _, m := range all {
		limit := max(float64(slowFloor), slowFactor*float64(usual)*max(1, float64(m.bytes)/work))
		s := d.suspicions[m.subject]
		switch takes := float64(m.Mean() - m.allowed); {
		case takes > limit && !m.excused:
			if s == nil {
				s = &suspicion{Verdict: Verdict{Disk: m.disk, Symptom: m.symptom}}
				d.suspicions[m.subject] = s
			}
			s.score = min(confirmAt, s.score+min(maxStep, max(period, m.Mean())))
			s.slow, s.Confirmed = s.slow || s.score >= slowAt, s.Confirmed || s.score == confirmAt
			s.Takes, s.Peers, s.at = m.Mean(), usual, now
		case s == nil:
		case takes < limit/2 || !s.slow:
			s.score -= 2 * period
		default:
			s.at = now
		}
	}
}

// median returns the lower one, so that one of two can stand out.
func median[T cmp.Ordered](all []measurement, of func(measurement) T) T {
	values := make([]T, len(all))
	for i, m := range all {
		values[i] = of(m)
	}
	slices.Sort(values)
	return values[(len(values)-1)/2]
}

// WantsProbes reports whether all disks should make a trial read.
func (d *Detector) WantsProbes(now clock.Instant) bool { return now < d.probeUntil }

// Suspects reports whether a disk or its node is slow, or may soon turn out to be.
func (d *Detector) Suspects(node block.NodeID, disk block.DiskID) bool {
	for _, k := range [...]subject{{node: node, symptom: Lag}, {node, disk, Writes}, {node, disk, Reads}} {
		if s := d.suspicions[k]; s != nil && (s.slow || s.score >= suspectAt) {
			return true
		}
	}
	return false
}

// Verdicts returns what is slow at each node.
func (d *Detector) Verdicts() map[block.NodeID][]Verdict {
	out := map[block.NodeID][]Verdict{}
	for k, s := range d.suspicions {
		// A process that runs late also measures its disks as slow.
		if lag := d.suspicions[subject{node: k.node, symptom: Lag}]; s.slow && (lag == nil || !lag.slow || lag == s) {
			out[k.node] = append(out[k.node], s.Verdict)
		}
	}
	for _, list := range out {
		slices.SortFunc(list, func(a, b Verdict) int {
			return cmp.Or(slices.Compare(a.Disk[:], b.Disk[:]), cmp.Compare(a.Symptom, b.Symptom))
		})
	}
	return out
}
