package authz

import (
	"cmp"
	"sync/atomic"
	"time"

	"firn.io/firn/internal/block"
)

// Request is a door's question.
type Request struct {
	Who Principal
	// Door is "api", "nbd", "iscsi", "files", "page" or "node". Action is what is done there, such as a method.
	Door, Action string
	Right        Right
	Volume       Volume
}

// Suggestion returns the weakest grant that would allow the request.
func (r Request) Suggestion() Grant {
	g := Grant{Who: r.Who.String(), Role: r.Right.Weakest(), Pattern: cmp.Or(Pattern(r.Volume.Name), All)}
	if r.Right.OfCluster() {
		g.Pattern = All
	}
	return g
}

// Result is how a request has ended. The names appear in the audit log.
type Result string

// The results.
const (
	Done        Result = "ok"
	Failed      Result = "failed"
	Refused     Result = "refused"
	WouldRefuse Result = "would-refuse" // allowed only by the mode Report
)

// Event is an entry for the audit log.
type Event struct {
	Request
	Result Result
	// Detail describes the request, and Err its failure. Neither may contain a secret.
	Detail string
	Err    error
}

// Guard answers the doors of one server from the latest policy. It is safe for concurrent use, and never blocks.
type Guard struct {
	now     func() time.Time
	audit   func(Event)
	current atomic.Pointer[guardState]

	recognizer atomic.Pointer[Recognizer]
}

type guardState struct {
	policy   *Policy
	replaced chan struct{}
}

// NewGuard returns a guard that begins with rules. audit must not block.
func NewGuard(rules Rules, now func() time.Time, audit func(Event)) *Guard {
	g := &Guard{now: now, audit: audit}
	g.current.Store(&guardState{NewPolicy(rules), make(chan struct{})})
	return g
}

// Unguarded returns a guard in the mode Open, without an audit log.
func Unguarded() *Guard { return NewGuard(Rules{Mode: Open}, time.Now, func(Event) {}) }

// Set replaces the rules.
func (g *Guard) Set(rules Rules) {
	close(g.current.Swap(&guardState{NewPolicy(rules), make(chan struct{})}).replaced)
}

// Policy returns the latest policy.
func (g *Guard) Policy() *Policy { return g.current.Load().policy }

// Changed returns a channel that the next Set closes. A door takes it before it reviews its open connections.
func (g *Guard) Changed() <-chan struct{} { return g.current.Load().replaced }

// Audit adds an event to the audit log.
func (g *Guard) Audit(e Event) {
	if !e.Who.Own {
		g.audit(e)
	}
}

// Allows is Check without the audit log, for lists and for reviews of open connections.
func (g *Guard) Allows(who Principal, right Right, v Volume) bool {
	return g.Policy().Allows(who, right, v, g.now())
}

// Allows reports whether a request would be served at the time now.
func (p *Policy) Allows(who Principal, right Right, v Volume, now time.Time) bool {
	if p.Valid(who, now) != nil || who.Exceeds(right) {
		return false
	}
	_, granted := p.Find(who, right, v)
	return granted || !p.Enforces(who)
}

// Check returns an error of kind Denied if the request is refused. It logs refusals, and what would be refused.
func (g *Guard) Check(r Request) error {
	p := g.Policy()
	err := p.Valid(r.Who, g.now())
	if _, granted := p.Find(r.Who, r.Right, r.Volume); err == nil && !granted {
		switch s := r.Suggestion(); {
		case r.Who.Exceeds(r.Right):
			err = block.Errorf(block.Denied,
				"this session of %q is limited to the role %s, and that needs the role %s: sign in with a new link of `firn console`",
				s.Who, r.Who.Limit, s.Role)
		case p.Enforces(r.Who):
			err = block.Errorf(block.Denied, "%q lacks the role %s for %q: ask an admin of the cluster to grant it",
				s.Who, s.Role, s.Pattern)
		case p.rules.Mode == Report:
			g.audit(Event{Request: r, Result: WouldRefuse})
		}
	}
	if err != nil {
		g.audit(Event{Request: r, Result: Refused, Err: err})
	}
	return err
}
