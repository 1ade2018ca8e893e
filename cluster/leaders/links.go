package leaders

import (
	"maps"
	"slices"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// Waits are counted in rounds, so that a node which was paused does not blame its network.
const (
	// LinkRound is the time between two calls of Links.Round.
	LinkRound = 500 * time.Millisecond
	// linksEachWay bounds the nodes that a node tests: so many before it, and so many after it, by id.
	linksEachWay = 4

	// trialBytes is more than a jumbo frame. A suspect link gets LongTrialBytes: without leaders it carries little,
	// and a short trial would pass in one burst.
	trialBytes     = 10 << 10
	LongTrialBytes = 64 << 10
	// A trial that has no echo after stuckRounds counts as Stuck. It is sent again every resendRounds.
	stuckRounds, resendRounds = 2, 4
	Stuck                     = 2 * time.Second
	// keptTrips is many, since loss delays only some trials. The spikeTrips longest of them do not count.
	keptTrips, spikeTrips = 32, 2
	// silentRounds is how long a node's news count. It outlasts several retransmissions.
	silentRounds = 12
	// News that are lateRounds old show that the way here is stuck.
	lateRounds = 4

	// Loss ruins a connection's throughput while most trials stay quick. So each percent adds percentCosts to their
	// time, from one percent and leastLost packets on. The counts fade by an eighth in a round with fadePackets or more.
	percentCosts           = 50 * time.Millisecond
	leastLost, fadePackets = 5, 256

	// A link is poor if it takes slowFactor times as long as those between other nodes, or linkMargin longer; but
	// never below linkFloor. A single link, which is weaker evidence, needs the factor and pairFloor.
	linkFloor, pairFloor = 10 * time.Millisecond, 50 * time.Millisecond
	linkMargin           = 80 * time.Millisecond
	// busyBytes in a round are more than 100 Mbit/s carry. A node that moves so much has queues, which are no fault.
	busyBytes = 7 << 20

	// The poor rounds after which a node is impaired, two nodes are parted, and the operator is told.
	impairRounds, partRounds, tellRounds = 3, 8, 48
	// Poor rounds need not follow each other, but forgetRounds good ones in a row cancel them.
	forgetRounds = 6
	// A verdict ends after so many good rounds. They double with each relapse within longestHold.
	firstHold, longestHold = 30, 1200
)

// LinkNews is what a node tells the nodes that it tests, in each round.
type LinkNews struct {
	// Takes is how long its trials take to each node, and Shortest is the quickest of them.
	Takes    map[block.NodeID]time.Duration `json:"takes,omitempty"`
	Shortest time.Duration                  `json:"shortest,omitempty"`
	// Lossy marks the times that include a cost for lost packets.
	Lossy map[block.NodeID]bool `json:"lossy,omitempty"`
	// Received counts the bytes from each node in the last round.
	Received map[block.NodeID]int64 `json:"received,omitempty"`
	LinkState
}

// LinkState is a node's verdict on its own network (C11).
type LinkState struct {
	// Impaired means that most of its links are poor, while those between other nodes are not.
	Impaired bool `json:"impaired,omitempty"`
	// Lasting means that it has stayed so without leaders, and that distance does not explain it.
	Lasting bool `json:"lasting,omitempty"`
	// Parted lists the nodes to which its link is poor or cut, while a third one has good links to both.
	Parted []block.NodeID `json:"parted,omitempty"`
}

// Trial is a message that travels with the data, and that its receiver sends back.
type Trial struct {
	To     block.NodeID
	Number uint64
	Bytes  int
}

// heldVerdict turns poor and good rounds into a verdict that does not flap.
type heldVerdict struct {
	on         bool
	poor, good int // rounds; good ones in a row
	calm       int // rounds since it was last on
	hold       int
}

func (v *heldVerdict) note(poor bool, needed int) {
	if poor {
		if v.poor++; !v.on && v.poor >= needed {
			v.on, v.hold = true, min(longestHold, max(firstHold, 2*v.hold))
		}
		v.good = 0
	} else if v.good++; v.on && v.good >= v.hold || !v.on && v.good >= forgetRounds {
		v.on, v.poor = false, 0
	}
	if v.calm++; v.on {
		v.calm = 0
	} else if v.calm > longestHold {
		v.hold = 0
	}
}

type packetCount struct{ sent, lost uint64 }

func (p packetCount) cost() time.Duration {
	if p.lost < leastLost {
		return 0
	}
	return min(Stuck/2, percentCosts*time.Duration(100*p.lost/max(1, p.sent)))
}

// link is the way to one node and back.
type link struct {
	news     LinkNews
	heard    int // rounds for which the news still count
	received int64

	trial uint64 // the one on its way, or 0
	sent  clock.Instant
	waits int // rounds since then

	trips []time.Duration // newest last
	best  time.Duration   // of all trips so far
	// total is the last count of the connection, and recent has the fading sums.
	total, recent packetCount
	parted        heldVerdict
}

// takes returns 0 if nothing is known.
func (k *link) takes() time.Duration {
	n := len(k.trips)
	switch {
	case k.waits >= stuckRounds:
		return Stuck
	case n == 0:
		return 0
	}
	var sum time.Duration
	for _, t := range slices.Sorted(slices.Values(k.trips))[:max(0, n-spikeTrips)] {
		sum += t
	}
	return max(sum/keptTrips, slices.Min(k.trips[max(0, n-spikeTrips-1):])) + k.recent.cost()
}

// Links compares a node's links with those between other nodes. Each node judges itself, since a coordinator's orders
// may not get through to it, and the coordinator may be that very node.
type Links struct {
	self     block.NodeID
	links    map[block.NodeID]*link
	trials   uint64
	received int64 // in this round, from all nodes
	// excused is for how many rounds the trips that others keep may be from a time when this node was busy.
	excused int

	impaired heldVerdict
	// usual and shortest are the last known times between other nodes.
	usual, shortest time.Duration
	verdict         Verdict
}

// NewLinks returns the links of a node, none of them known.
func NewLinks(self block.NodeID) *Links {
	return &Links{self: self, links: map[block.NodeID]*link{}, verdict: Verdict{Symptom: Link}}
}

// Choose takes the other nodes of the cluster, sorted, and returns those that are tested. They choose this one too.
func (l *Links) Choose(others []block.NodeID) []block.NodeID {
	if n := len(others); n > 2*linksEachWay {
		at, _ := slices.BinarySearch(others, l.self)
		others = slices.Repeat(others, 3)[n+at-linksEachWay : n+at+linksEachWay]
	}
	maps.DeleteFunc(l.links, func(id block.NodeID, _ *link) bool { return !slices.Contains(others, id) })
	for _, id := range others {
		if l.links[id] == nil {
			l.links[id] = new(link)
		}
	}
	return others
}

// Hear takes a node's news. Older builds send none, and so get no trials.
func (l *Links) Hear(from block.NodeID, news LinkNews) {
	if k := l.links[from]; k != nil {
		if k.news.Takes[l.self] > 0 && news.Takes[l.self] == 0 { // it has restarted, and the trial is lost
			k.trial, k.waits = 0, 0
		}
		k.news, k.heard = news, silentRounds
	}
}

// Count notes data that have come from a node.
func (l *Links) Count(from block.NodeID, bytes int) {
	l.received += int64(bytes)
	if k := l.links[from]; k != nil {
		k.received += int64(bytes)
	}
}

// CountPackets takes the totals of the data connection to a node, once in a round.
func (l *Links) CountPackets(to block.NodeID, sent, lost uint64) {
	k := l.links[to]
	if p := &k.recent; sent >= k.total.sent && k.total.sent > 0 { // the same connection
		if p.sent >= fadePackets {
			p.sent, p.lost = p.sent*7/8, p.lost*7/8
		}
		// A loss is taken back when the packet turns out to have arrived.
		p.sent, p.lost = p.sent+sent-k.total.sent, max(p.lost+lost, k.total.lost)-k.total.lost
	}
	k.total = packetCount{sent, lost}
}

// Echoed notes that a trial has come back.
func (l *Links) Echoed(now clock.Instant, number uint64) {
	for _, k := range l.links {
		if k.trial != number || number == 0 {
			continue
		}
		k.heard = max(k.heard, silentRounds-lateRounds)
		took := min(Stuck, max(1, now.Sub(k.sent)))
		k.trial, k.waits, k.trips = 0, 0, append(k.trips[max(0, len(k.trips)+1-keptTrips):], took)
		if k.best == 0 || took < k.best {
			k.best = took
		}
	}
}

// Round judges the links, and returns what to send.
func (l *Links) Round(now clock.Instant) (news LinkNews, trials []Trial) {
	ids, busy := slices.Sorted(maps.Keys(l.links)), l.busy()
	news.Takes, news.Received = map[block.NodeID]time.Duration{}, map[block.NodeID]int64{}
	news.Lossy = map[block.NodeID]bool{}
	for id, k := range l.links {
		if k.heard = max(0, k.heard-1); k.heard == 0 {
			*k = link{best: k.best, parted: k.parted}
		} else if k.trial != 0 {
			k.waits++
		}
		if busy && len(k.trips) > 0 {
			k.trips[len(k.trips)-1] = k.best
		}
		if t := k.takes(); t > 0 {
			news.Takes[id], news.Lossy[id] = t, k.recent.cost() > 0
		}
		if k.best > 0 && (news.Shortest == 0 || k.best < news.Shortest) {
			news.Shortest = k.best
		}
		news.Received[id], k.received = k.received, 0
	}
	l.received = 0
	if l.excused = max(0, l.excused-1); busy {
		l.excused = keptTrips
	}
	takes := l.bothWays(news.Takes)
	l.judge(takes, busy)
	for _, id := range ids {
		k := l.links[id]
		k.parted.note(l.bypassed(id, takes), partRounds)
		if k.heard == 0 || k.waits%resendRounds != 0 {
			continue
		}
		if k.trial == 0 {
			l.trials++
			k.trial, k.sent = l.trials, now
		}
		t := Trial{To: id, Number: k.trial, Bytes: trialBytes}
		if (l.impaired.on || k.parted.on) && k.waits == 0 {
			t.Bytes = LongTrialBytes
		}
		trials = append(trials, t)
	}
	news.LinkState = l.State()
	return news, trials
}

// bothWays returns for each link the worse of the times that its two ends measure. Each sends on a connection of its
// own, and loss in one direction may hold up only one of them.
func (l *Links) bothWays(own map[block.NodeID]time.Duration) map[block.NodeID]time.Duration {
	both := maps.Clone(own)
	for id, t := range own {
		k := l.links[id]
		if k.heard <= silentRounds-lateRounds {
			both[id] = Stuck
		} else if theirs := k.news.Takes[l.self]; l.excused == 0 || theirs >= Stuck || k.news.Lossy[l.self] {
			both[id] = max(t, theirs)
		}
	}
	return both
}

func (l *Links) busy() bool {
	var sent int64
	for _, k := range l.links {
		if k.heard > silentRounds-stuckRounds {
			sent += k.news.Received[l.self]
		}
	}
	return max(sent, l.received) >= busyBytes
}

// compareOthers updates usual and shortest. It reports whether two other nodes could do without this one.
func (l *Links) compareOthers() (alternative bool) {
	var takes, shortest []time.Duration
	for _, k := range l.links {
		for id, t := range k.news.Takes {
			if o := l.links[id]; o != nil && o.heard > 0 {
				takes, shortest = append(takes, t), append(shortest, k.news.Shortest)
				alternative = alternative || !k.news.Impaired && !o.news.Impaired
			}
		}
	}
	if len(takes) > 0 {
		slices.Sort(takes)
		l.usual, l.shortest = takes[len(takes)/2], slices.Min(shortest)
	}
	return alternative
}

func (l *Links) judge(takes map[block.NodeID]time.Duration, busy bool) {
	alternative := l.compareOthers()
	if len(takes) == 0 && len(l.links) > 0 {
		return
	}
	limit := max(linkFloor, min(slowFactor*l.usual, l.usual+linkMargin))
	if l.impaired.on {
		limit += LongTrialBytes / trialBytes * l.shortest
	}
	var slow []time.Duration
	distant := true
	for id, t := range takes {
		if k := l.links[id]; t > limit && (!busy || k.recent.cost() > 0 || k.news.Lossy[l.self]) {
			slow, distant = append(slow, t), distant && t <= limit+3*k.best
		}
	}
	poor := 2*len(slow) > len(takes) && (l.impaired.on || alternative && len(slow) > 1)
	l.impaired.note(poor, impairRounds)
	switch v := &l.verdict; {
	case poor:
		v.Takes, v.Peers = slices.Min(slow), l.usual
		v.Confirmed = v.Confirmed || l.impaired.poor >= tellRounds && !distant
	case l.impaired.good >= firstHold/3:
		v.Confirmed = false
	}
}

// bypassed reports whether the way to a node through a third one is much better than the link to it.
func (l *Links) bypassed(to block.NodeID, takes map[block.NodeID]time.Duration) bool {
	direct := takes[to]
	if k := l.links[to]; l.impaired.on || k.news.Impaired {
		return false
	} else if k.heard == 0 {
		direct = Stuck
	}
	for id, first := range takes {
		if second := l.links[id].news.Takes[to]; second > 0 && direct > max(pairFloor, slowFactor*max(first, second)) {
			return true
		}
	}
	return false
}

// State returns the verdict of the last round.
func (l *Links) State() LinkState {
	return LinkState{Impaired: l.impaired.on, Lasting: l.verdict.Confirmed,
		Parted: l.nodes(func(k *link) bool { return k.parted.on })}
}

// Shunned returns the nodes to which this one should not hand leaders.
func (l *Links) Shunned() []block.NodeID {
	return l.nodes(func(k *link) bool { return k.parted.on || k.news.Impaired || len(k.news.Parted) > 0 })
}

// Verdict returns the figures, and whether the node is impaired.
func (l *Links) Verdict() (Verdict, bool) { return l.verdict, l.impaired.on }

func (l *Links) nodes(with func(*link) bool) (out []block.NodeID) {
	for id, k := range l.links {
		if with(k) {
			out = append(out, id)
		}
	}
	slices.Sort(out)
	return out
}
