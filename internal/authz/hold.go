package authz

import "context"

// Hold watches a connection that Check has admitted. It returns false when ctx ends. It returns true once the
// connection must end, because new rules refuse r or make outdated, which may be nil, return true.
func (g *Guard) Hold(ctx context.Context, r Request, outdated func() bool) bool {
	// A connection may last for months, so the mode Report must also hear of those that are open already.
	for reported := g.wouldRefuse(r); ; {
		changed, report := g.Changed(), g.wouldRefuse(r)
		if (report && !reported || !g.Allows(r.Who, r.Right, r.Volume)) && g.Check(r) != nil ||
			outdated != nil && outdated() {
			return true
		}
		reported = report
		select {
		case <-changed:
		case <-ctx.Done():
			return false
		}
	}
}

func (g *Guard) wouldRefuse(r Request) bool {
	p := g.Policy()
	_, granted := p.Find(r.Who, r.Right, r.Volume)
	return !granted && p.rules.Mode == Report
}
