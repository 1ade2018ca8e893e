package access

import (
	"context"
	"maps"
	"sync"
	"time"

	"firn.io/firn/internal/authz"
)

// reviewEvery is how soon an expiry or a rename is noticed. Changed rules are noticed at once.
const reviewEvery = time.Second

// heldPermits has the permits of open connections, each with the function that cuts its connection.
type heldPermits struct {
	reviewing sync.Once
	mu        sync.Mutex
	cuts      map[*Permit]func()
}

// Hold logs that a connection has begun to use a permit. If the permit lapses before release is called, the gate
// calls cut, which must not block.
func (g *Gate) Hold(p Permit, cut func()) (release func(), err error) {
	if err := g.guard.Check(p.request); err != nil { // the attach may have taken long
		return nil, err
	}
	g.guard.Audit(authz.Event{Request: p.request, Result: authz.Done, Detail: p.detail})
	g.held.reviewing.Do(func() { g.hosts.tasks.Go(func() { g.keepReviewing(g.hosts.ctx) }) })
	g.held.mu.Lock()
	defer g.held.mu.Unlock()
	g.held.cuts[&p] = cut
	return func() { g.held.drop(&p) }, nil
}

func (h *heldPermits) drop(p *Permit) {
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(h.cuts, p)
}

func (g *Gate) keepReviewing(ctx context.Context) {
	tick := time.NewTicker(reviewEvery)
	defer tick.Stop()
	for reported := false; ctx.Err() == nil; {
		changed, reports := g.guard.Changed(), g.guard.Policy().Rules().Mode == authz.Report
		g.review(ctx, reports && !reported)
		reported = reports
		select {
		case <-changed:
		case <-tick.C:
		case <-ctx.Done():
		}
	}
}

// review cuts the connections whose permits have lapsed. With report, it also logs those that the mode Enforce
// would cut: a device may stay connected for all the time of the mode Report.
func (g *Gate) review(ctx context.Context, report bool) {
	ctx, cancel := context.WithTimeout(ctx, recordTime)
	defer cancel()
	g.held.mu.Lock()
	all := maps.Clone(g.held.cuts)
	g.held.mu.Unlock()
	for p, cut := range all {
		if !report && g.guard.Allows(p.request.Who, p.request.Right, authz.Volume{}) {
			continue
		}
		p.request.Action, p.request.Volume = "stay", g.subjects.now(ctx, *p)
		if !report && g.allows(p.request) {
			continue
		}
		if err := g.guard.Check(p.request); err != nil {
			g.log.Warn("a client has lost its right to a volume, and is disconnected", "volume", p.request.Volume.Name,
				"addr", p.request.Who.From, "err", err)
			g.held.drop(p)
			cut()
		}
	}
}
