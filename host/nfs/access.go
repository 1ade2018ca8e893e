package nfs

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/peercred"
)

const (
	// rulesTime is how long a host that lacks a right waits for the next rules, which may have its new grant. It
	// lies between announceEvery and greetTime.
	rulesTime = 3 * time.Second
	// closedFile exists, beside the list of clients, while the cluster's rules keep anybody out.
	closedFile = "closed"
	// These are actions in the audit log.
	showAction, mountAction = "show", "mount"
)

// hostGate decides which hosts may use a file system. It has the rules from the answer to the server's last report,
// and collects events for the next one.
type hostGate struct {
	guard  *authz.Guard
	volume authz.Volume
	// rulesTime equals the constant, except in tests.
	rulesTime time.Duration
	// strictUsers is api.FileRules.StrictUsers.
	strictUsers atomic.Bool

	mu sync.Mutex
	// informed is set once the cluster has sent its rules.
	informed bool
	events   []*api.FileEvent
}

func newHostGate(volume string) *hostGate {
	g := &hostGate{volume: authz.Volume{Name: volume}, rulesTime: rulesTime}
	g.guard = authz.NewGuard(authz.Rules{Mode: authz.Open}, time.Now, g.record)
	return g
}

// learn takes the rules of an answer. An older gateway sends none, which does not prove that there are none.
func (g *hostGate) learn(sent *api.FileRules) {
	if sent == nil {
		return
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	rules := authz.Rules{Mode: authz.Mode(sent.Mode), Revoked: sent.Revoked}
	for _, one := range sent.GetGrants() {
		rules.Grants = append(rules.Grants, authz.Grant{Who: one.Who, Role: authz.Role(one.Role), Pattern: authz.All})
	}
	g.informed = true
	g.strictUsers.Store(sent.GetStrictUsers())
	g.guard.Set(rules)
}

// shut drops all grants. The cluster refuses this server, which would therefore hear of no revocation.
func (g *hostGate) shut() {
	g.learn(&api.FileRules{Mode: string(authz.Enforce), Revoked: g.guard.Policy().Rules().Revoked})
}

// recall keeps a file system that was closed from opening on a server that cannot reach the admin API.
func (g *hostGate) recall(dir string) {
	_, err := os.Stat(filepath.Join(dir, closedFile))
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.informed && !errors.Is(err, fs.ErrNotExist) {
		g.guard.Set(authz.Rules{Mode: authz.Enforce})
	}
}

// remember is the counterpart of recall. The mount option wsync makes it durable.
func (g *hostGate) remember(dir string) error {
	g.mu.Lock()
	informed, p := g.informed, g.guard.Policy()
	g.mu.Unlock()
	path, closed := filepath.Join(dir, closedFile), p.Enforces(authz.Principal{}) || len(p.Rules().Revoked) > 0
	if _, err := os.Stat(path); !informed || closed == (err == nil) {
		return nil
	}
	if closed {
		return os.WriteFile(path, nil, 0o600)
	}
	return os.Remove(path)
}

// record keeps an event until it is reported, unless a like one waits already.
func (g *hostGate) record(e authz.Event) {
	one := &api.FileEvent{Who: fmt.Sprintf("%.*s", authz.MaxWhoBytes, e.Who), Fingerprint: e.Who.Fingerprint,
		From: e.Who.From, Action: e.Action, Right: string(e.Right), Result: string(e.Result)}
	if e.Err != nil {
		one.Error = fmt.Sprintf("%.*s", 2*authz.MaxWhoBytes, e.Err)
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if len(g.events) < api.MaxFileEvents && !slices.ContainsFunc(g.events, func(o *api.FileEvent) bool {
		return o.Who == one.Who && o.Action == one.Action && o.Right == one.Right && o.Result == one.Result
	}) {
		g.events = append(g.events, one)
	}
}

// pending returns the events for a report, and a function that drops them once that has succeeded.
func (g *hostGate) pending() (events []*api.FileEvent, reported func()) {
	g.mu.Lock()
	defer g.mu.Unlock()
	events = slices.Clone(g.events)
	return events, func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		g.events = slices.Delete(g.events, 0, len(events))
	}
}

// hostPass is what a connection was admitted for.
type hostPass struct {
	authz.Request
	writable bool
}

func (g *hostGate) mayWrite(who authz.Principal) bool {
	return g.guard.Allows(who, authz.Write, g.volume)
}

// question returns what a request needs.
func (g *hostGate) question(conn net.Conn, req controlRequest) authz.Request {
	r := authz.Request{Action: showAction, Right: authz.See, Volume: g.volume}
	switch {
	case req.Make != "":
		r.Action, r.Right = fmt.Sprintf("make folder %.64q", req.Make), authz.Write
	case req.Remove != "":
		r.Action, r.Right = fmt.Sprintf("remove folder %.64q", req.Remove), authz.Write
	case req.Run != 0 && req.ReadOnly:
		r.Action, r.Right = mountAction, authz.Read
	case req.Run != 0:
		r.Action, r.Right = mountAction, authz.Write
	case req.WillMount:
		r.Right = authz.Read
	}
	if secured, ok := conn.(tlsConn); ok {
		state := secured.ConnectionState()
		r.Who = g.guard.OfTLS(&state, conn.RemoteAddr().String())
	} else {
		r.Who = peercred.Users{}.Of(conn)
		r.Who.Strict = r.Right != authz.See && g.strictUsers.Load() && peercred.Local(conn)
	}
	return r
}

// admit checks the request of a new connection. A host that may only read gets a mount that refuses changes.
func (g *hostGate) admit(ctx context.Context, conn net.Conn, req controlRequest) (hostPass, error) {
	r, next := g.question(conn, req), g.guard.Changed()
	if !g.guard.Allows(r.Who, r.Right, g.volume) {
		select {
		case <-next:
		case <-time.After(g.rulesTime):
		case <-ctx.Done():
		}
	}
	pass := hostPass{r, g.mayWrite(r.Who)}
	if r.Action == showAction && g.guard.Allows(r.Who, r.Right, g.volume) {
		return pass, nil // relays ask all the time, which is not worth an entry
	}
	if r.Action == mountAction && !pass.writable && g.guard.Allows(r.Who, authz.Read, g.volume) {
		pass.Right = authz.Read
	}
	err := g.guard.Check(pass.Request)
	if err == nil {
		g.record(authz.Event{Request: pass.Request, Result: authz.Done})
	}
	return pass, err
}

// hold returns when ctx ends, or when the host has other rights than its pass says. Its relay then connects again.
func (g *hostGate) hold(ctx context.Context, pass hostPass) {
	g.guard.Hold(ctx, pass.Request, func() bool { return g.mayWrite(pass.Who) != pass.writable })
}
