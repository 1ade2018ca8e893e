package member

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/enroll"
	"firn.io/firn/internal/netprobe"
)

const (
	// linkEvery is the time between two tests of a link. The tests of a round begin linkStagger apart, so that they do
	// not crowd each other.
	linkEvery   = 4 * time.Second
	linkStagger = 30 * time.Millisecond
	// settledAfter is how long a server must have been running before all others are expected to have reached it.
	settledAfter = 3 * linkEvery
	// maxNamedLinks bounds the links that one problem lists.
	maxNamedLinks = 2
)

// linkReport is what a server knows about its links. Servers are given by their numbers.
type linkReport struct {
	// Bad has the lasting faults on the way to others.
	Bad map[uint32]netprobe.Result `json:"bad,omitempty"`
	// Hears lists those that it has heard for settledAfter. They run, even if others cannot reach them.
	Hears []uint32 `json:"hears,omitempty"`
	// Busy means that its interface carries much traffic.
	Busy bool `json:"busy,omitzero"`
}

// fresh reports whether the last hello is up to date. It may have come from a server that cannot be reached.
func (p peerState) fresh() bool { return p.up || time.Since(p.called) < helloTime+2*tickEvery }

// testLinks returns the task that tests the way to each other server.
func (m *Member) testLinks() func(context.Context) error {
	var tested time.Time
	var traffic netprobe.Traffic
	return func(ctx context.Context) error {
		if time.Since(tested) < linkEvery {
			return nil
		}
		tested = time.Now()
		if own, ok := m.Ports().listeners[enroll.PortMembership].Addr().(*net.TCPAddr); ok {
			m.linkBusy.Store(traffic.Busy(own.IP, tested))
		}
		var tests sync.WaitGroup
		for i, s := range m.servers() {
			if s.ID == m.Self().ID {
				continue
			}
			tests.Go(func() {
				select {
				case <-time.After(time.Duration(i) * linkStagger):
					r := netprobe.Test(ctx, string(s.Addr))
					m.peers.update(s.ID, func(p *peerState) { p.noteTest(r, m.linkBusy.Load()) })
				case <-ctx.Done():
				}
			})
		}
		tests.Wait()
		return nil
	}
}

func (p *peerState) noteTest(r netprobe.Result, busyHere bool) {
	p.link.Add(r, busyHere || p.fresh() && p.Links.Busy)
	p.accepts = !p.up && r.Fault == ""
	if !p.fresh() {
		p.heardSince = time.Time{}
	} else if p.heardSince.IsZero() {
		p.heardSince = time.Now()
	}
}

func (m *Member) linkReport() linkReport {
	r := linkReport{Bad: map[uint32]netprobe.Result{}, Busy: m.linkBusy.Load()}
	for _, s := range m.state().Roster.Servers {
		p := m.peers.update(s.ID, func(*peerState) {})
		if p.link.Verdict.Fault != "" {
			r.Bad[s.Number] = p.link.Verdict
		}
		if p.fresh() && !p.heardSince.IsZero() && time.Since(p.heardSince) > settledAfter {
			r.Hears = append(r.Hears, s.Number)
		}
	}
	return r
}

// badLink is a lasting fault on the way from one server to another.
type badLink struct {
	from, to enroll.Server
	found    netprobe.Result
}

func (l badLink) String() string {
	return fmt.Sprintf("from %s to %s, %s", l.from.Name(), l.to.Name(), l.found)
}

func (l badLink) touches(s enroll.Server) bool { return l.from.ID == s.ID || l.to.ID == s.ID }

type badLinks []badLink

// badLinksOf combines the reports of all servers. One that nobody hears or reaches is down, and has no links.
func badLinksOf(all []serverView) (out badLinks) {
	for _, from := range all {
		for _, to := range all {
			found, bad := from.heard.Links.Bad[to.Number]
			if bad && from.heard.fresh() && (found.Fault != netprobe.Unreachable || heardByAny(all, to)) {
				out = append(out, badLink{from.Server, to.Server, found})
			}
		}
	}
	return out
}

func heardByAny(all []serverView, s serverView) bool {
	return slices.ContainsFunc(all,
		func(o serverView) bool { return o.heard.fresh() && slices.Contains(o.heard.Links.Hears, s.Number) })
}

// count returns the number of servers with which s has a bad link, in either direction.
func (all badLinks) count(s enroll.Server) int {
	ends := map[string]bool{s.ID: true}
	for _, l := range all {
		if l.touches(s) {
			ends[l.from.ID], ends[l.to.ID] = true, true
		}
	}
	return len(ends) - 1
}

func (all badLinks) between(a, b enroll.Server) bool {
	return a.ID != b.ID && slices.ContainsFunc(all, func(l badLink) bool { return l.touches(a) && l.touches(b) })
}

// culprit returns the end of a link that has more bad links than the other, or zero.
func (all badLinks) culprit(l badLink) enroll.Server {
	switch from, to := all.count(l.from), all.count(l.to); {
	case from > to:
		return l.from
	case to > from:
		return l.to
	}
	return enroll.Server{}
}

func (all badLinks) blames(s enroll.Server) bool {
	return slices.ContainsFunc(all, func(l badLink) bool { return l.touches(s) && all.culprit(l).ID == s.ID })
}

// problems returns one for each culprit, and one for the links that have none.
func (all badLinks) problems() (out []*api.Problem) {
	var culprits []enroll.Server
	of := map[string]badLinks{}
	for _, l := range all {
		s := all.culprit(l)
		if of[s.ID] = append(of[s.ID], l); len(of[s.ID]) == 1 {
			culprits = append(culprits, s)
		}
	}
	for _, s := range culprits {
		links := of[s.ID]
		p := &api.Problem{Code: api.ProblemServerLinkSlow, Severity: api.SeverityWarning,
			What: "the network between servers that run is faulty: ", Remedy: links[0].found.Fault.Remedy()}
		if s.ID != "" {
			p.What = fmt.Sprintf("the network of %s is faulty: ", s)
		}
		var texts []string
		for _, l := range links {
			if texts = append(texts, l.String()); l.found.Fault.Blocks() {
				p.Code, p.Severity, p.Remedy = api.ProblemServerLinkBroken, api.SeverityError, l.found.Fault.Remedy()
			}
		}
		if more := len(texts) - maxNamedLinks; more > 0 {
			texts = append(texts[:maxNamedLinks], fmt.Sprintf("and %d more like these", more))
		}
		p.What += strings.Join(texts, "; ")
		p.Remedy += "; stop no other server meanwhile"
		out = append(out, p)
	}
	return out
}

// checkStop fails with kind Busy if the stop of s would leave the work to servers with worse links. So the worst one
// may always stop, and a network that is poor everywhere prevents no upgrade. No number of poor links outweighs a broken one.
func (all badLinks) checkStop(s enroll.Server) error {
	broken := slices.DeleteFunc(slices.Clone(all), func(l badLink) bool { return !l.found.Fault.Blocks() })
	if len(broken) > 0 {
		all = broken
	}
	for _, l := range all {
		if !l.touches(s) && max(all.count(l.from), all.count(l.to)) > all.count(s) {
			return block.Errorf(block.Busy, "without %s, the cluster would depend on a faulty link: %s; first %s", s, l,
				l.found.Fault.Remedy())
		}
	}
	return nil
}

// checkLink refuses a join over a link that loses large packets. A slow one is only logged: its cluster may be
// overloaded, and need the new server.
func (m *Member) checkLink(ctx context.Context, from string, to enroll.Address) error {
	switch r := netprobe.Confirm(ctx, string(to)); r.Fault {
	case netprobe.LargePackets:
		return block.Errorf(block.Unavailable, "from %s to %s, %s: %s, and join again", from, to.Host(), r,
			r.Fault.Remedy())
	case netprobe.Slow, netprobe.Lossy:
		m.log.Warn("a server joins over a poor link", "addr", to, "err", r.String(), "remedy", r.Fault.Remedy())
	}
	return nil
}
